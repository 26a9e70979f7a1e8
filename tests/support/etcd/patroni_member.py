"""A program that runs Patroni's etcd3 layer for one member: `patroni_member.py NAME TTL_S ETCD3_SECTION_AS_JSON`.

It reads the name of a step from each line of its input, and prints the step's result as JSON. It is a process of its own because Patroni's
watch thread cannot be stopped.
"""

import json
import sys

from patroni.dcs import get_dcs


def main(name: str, ttl_s: str, section: str) -> None:
    settings = {"scope": "orders", "name": name, "ttl": int(ttl_s), "loop_wait": 1, "retry_timeout": 20}
    dcs = get_dcs(settings | {"etcd3": json.loads(section)})

    def renew_with_a_new_lease() -> bool:
        """A Patroni that has restarted has a new lease, and moves the leader key to it by a nested transaction."""
        dcs._lease = None
        return dcs.update_leader(before, None)

    steps = {
        "join": lambda: dcs.touch_member({"conn_url": f"postgres://{name}/postgres"}),
        "acquire": dcs.attempt_to_acquire_leader,
        "renew": lambda: dcs.update_leader(dcs.get_cluster(), None),
        "renew_with_a_new_lease": renew_with_a_new_lease,
        "release": lambda: dcs.delete_leader(dcs.get_cluster().leader),
        "leader": lambda: getattr(dcs.get_cluster().leader, "name", None),
        "members": lambda: sorted(member.name for member in dcs.get_cluster().members),
    }
    for line in map(str.strip, sys.stdin):
        if line == "remember":
            before = dcs.get_cluster()
        print(json.dumps(line == "remember" or steps[line]()), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
