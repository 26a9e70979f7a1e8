"""Shows how a consistent store and an available store respond during a network partition (Brewer's CAP theorem, and BASE).

The leader is isolated from the other nodes. One client on each side of the partition sends the same requests:

    REQUEST               IN THE MAJORITY (n2, n3)  IN THE MINORITY (n1)
    write                 done                      failed: Unavailable
    linearizable read     "new"                     failed: NotLeader
    local read            "new"                     "old" (stale)

The isolated node fails a request rather than return a wrong result. Only a local read, which accepts stale data, succeeds there. A gossip
node runs next to each cluster node and is subject to the same partition (see gossip_replicas.py):

    GOSSIP                IN THE MAJORITY (n2)      IN THE MINORITY (n1)      PROPERTY
    write                 done                      done                      basically available
    read                  "majority", visits: 1     "minority", visits: 1     soft state
    read after healing    "minority", visits: 2     "minority", visits: 2     eventually consistent

Exit code: 0 if the results are as above and linearizable, 1 if the minority served a write or a linearizable read, 2 if inconclusive.
"""

import argparse
from dataclasses import replace

from gossip_replicas import GossipReplicas
from laboratory import Laboratory, explain, run, table

from quorate import Client, QuorateError
from quorate.cluster.replicated_log import Consistency
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.verdict import Validity, Verdict

KEY, TIMEOUT_S = "who-was-here", 3.0


async def cap(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    old_leader = await lab.leader()
    others = [name for name in lab.cluster.names if name != old_leader]
    explain(f'A key holds "old". The leader {old_leader} is then isolated, and a client on each side writes "new" and reads the key.')
    async with Client(lab.cluster.endpoints) as anywhere:
        await RecordedClient(anywhere, lab.recorder).put(lab.keys + KEY, "old")
    # The clients connect before the partition starts, because each client must already have discovered its node.
    async with side(lab, *others) as majority, side(lab, old_leader) as minority, GossipReplicas(lab.cluster.names) as replicas:
        fault = await lab.injector.begin(parse(f"isolate {old_leader}"), ttl_s=60)
        replicas.cut_off(old_leader)
        await lab.leader(other_than=old_leader)
        inside = await send_requests(lab, majority)
        outside = await send_requests(lab, minority)
        both = others[0], old_leader
        gossip = [("write", replicas.write(both[0], "majority"), replicas.write(both[1], "minority"), "basically available")]
        gossip.append(("read", *map(replicas.read, both), "soft state"))
        await lab.injector.end(fault)
        took_s = await replicas.wait_converged()
        gossip.append(("read after healing", *map(replicas.read, both), "eventually consistent"))
        healed = await read(lab, minority, Consistency.LINEARIZABLE)
    rows = [(what, inside[what], outside[what]) for what in inside]
    table(("REQUEST", f"IN THE MAJORITY ({', '.join(others)})", f"IN THE MINORITY ({old_leader})"), *rows)
    explain(
        "The cluster chooses consistency (CP): without a majority, a node must fail a request rather than risk a wrong answer. Only a "
        f"local read accepts stale data. After the partition heals, a linearizable read on {old_leader} returns {healed}."
    )
    explain("In the same partition, a gossip replica on each side wrote the name of its side to a register, and counted one visit:")
    table(("GOSSIP", f"IN THE MAJORITY ({both[0]})", f"IN THE MINORITY ({both[1]})", "PROPERTY"), *gossip)
    explain(
        f"Gossip chooses availability (AP): both sides answer, but they disagree until they converge, here {took_s:.1f} s after the "
        "partition healed. The counter keeps both visits, whereas the register keeps only the last write and silently discards the other."
    )
    explain("Last, a checker verifies that the cluster's writes and linearizable reads were consistent.")
    return final_verdict(lab.verdict(), inside, outside)


def side(lab: Laboratory, *names: str) -> Client:
    """Returns a client that connects only to the given nodes."""
    return Client(lab.address(*names), only_given=True, spread_reads=True, timeout=TIMEOUT_S)


async def send_requests(lab: Laboratory, client: Client) -> dict[str, str]:
    return {
        "write": await write(lab, client),
        "linearizable read": await read(lab, client, Consistency.LINEARIZABLE),
        "local read": await read(lab, client, Consistency.LOCAL),
    }


async def write(lab: Laboratory, client: Client) -> str:
    try:
        await RecordedClient(client, lab.recorder).put(lab.keys + KEY, "new")
    except QuorateError as error:
        return f"failed: {error.code}"
    return "done"


async def read(lab: Laboratory, client: Client, consistency: Consistency) -> str:
    """Reads the key. Only linearizable reads are recorded in the history, because the checker would report other reads as stale."""
    reader = RecordedClient(client, lab.recorder) if consistency is Consistency.LINEARIZABLE else client
    try:
        found = await reader.get(lab.keys + KEY, consistency=consistency)
    except QuorateError as error:
        return f"failed: {error.code}"
    value = "nothing" if found is None else f'"{found.value.decode()}"'
    return f"{value} (stale)" if value == '"old"' else value


def final_verdict(verdict: Verdict, inside: dict[str, str], outside: dict[str, str]) -> Verdict:
    wrong = [what for what in ("write", "linearizable read") if not outside[what].startswith("failed")]
    if wrong:
        return replace(verdict, answer=Validity.INVALID, reason=f"The minority served these requests: {', '.join(wrong)}.")
    if verdict.answer is Validity.VALID and (inside["write"], inside["linearizable read"]) != ("done", '"new"'):
        return replace(verdict, answer=Validity.UNKNOWN, reason="The majority did not serve its requests, so the run is inconclusive.")
    return verdict


if __name__ == "__main__":
    run(__doc__, cap, faults=["isolate leader"])
