"""The rules that must hold after each action of an operator.

- No last copy of an acknowledged write is deleted. After each action, all files of all members are searched for each value.
- The cluster serves whenever an intact majority is connected. A write succeeds, a read returns all earlier writes, and damaged members are
  rebuilt.
- `recover` succeeds otherwise. The new cluster has every write that precedes the damage on any disk, and higher revisions. A loss is
  reported, and the inputs are unchanged.
- The stated fault tolerance is real. After `cut`, `stall` and `trust-status`, as many nodes as the status allows are killed, and a write
  must succeed.
- An accident creates no second cluster. After `wipe`, the node with the empty disk waits to be replaced.
- A client stays with its cluster. It writes nothing to a neighbour while its tunnel is down, but follows a restore at its own endpoints.
"""

from io import BytesIO
from itertools import combinations
from random import Random

from quorate.cluster.backup.copies import Source
from quorate.cluster.backup.rescue import rescue
from quorate.cluster.backup.restoring import restore
from quorate.cluster.config.settings import MemberConfig
from quorate.cluster.overview.diagnosis import describe_state, spare
from quorate.cluster.peers.bootstrap import LISTEN_S
from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.operations.deployment import (
    LAST_COPY,
    NO_ERROR,
    ONE_CLUSTER,
    PREFIX,
    RECOVERY,
    SERVICE,
    TOLERANCE,
    Copy,
    Deployment,
    Machine,
    Violation,
    names,
)
from quorate.testkit.node_simulator.operations.files import DATA, value_of, writes_in

NOTICE_S = 8
"""The time that nodes get to notice a fault before their status must show it."""
UNATTENDED_NS = 3 * SECOND
"""How long nodes without a quorum are left running, so that they have the opportunity to do harm."""
LISTEN_NS = round(LISTEN_S * SECOND)


def check(deployment: Deployment) -> None:
    """Checks what the cluster owes in its present state, and recovers it if no intact majority is left."""
    has_quorum = deployment.has_quorum()
    if has_quorum:
        check_service(deployment)
    else:
        deployment.cluster.run_for(UNATTENDED_NS)
    check_errors(deployment)
    if gone := deployment.acknowledged - stored_writes(deployment):
        raise Violation(LAST_COPY, f"writes {sorted(gone)} are no longer in any file of any member")
    if sum(machine.is_intact for machine in deployment.members) < deployment.majority_count:
        check_recovery(deployment)


def stored_writes(deployment: Deployment) -> set[int]:
    return {write for machine in deployment.members for write in writes_in(machine.host.disk.durable)}


def check_errors(deployment: Deployment) -> None:
    exits = [machine.host.failure for machine in deployment.members if machine.is_intact and machine.host.failure]
    for problem in (*deployment.cluster.loop.problems, *exits):
        raise Violation(NO_ERROR, str(problem))


def check_no_cluster(wiped: Machine) -> None:
    if wiped.host.node is not None and wiped.host.node.cluster_id:
        raise Violation(ONE_CLUSTER, f"{wiped.name} has founded the cluster {wiped.host.node.cluster_id}")


def check_service(deployment: Deployment, rule: str = SERVICE) -> None:
    """Checks that the cluster accepts a write, returns all earlier ones, and rebuilds its running members if no link is cut."""
    deployment.write(rule=rule)
    items = deployment.request("a read", lambda: deployment.client.range(prefix=PREFIX), rule=rule).items
    values = {item.value for item in items}
    if lost := [write for write in sorted(deployment.acknowledged) if value_of(write) not in values]:
        raise Violation(LAST_COPY if rule == SERVICE else rule, f"the cluster serves without writes {lost}")
    running = [machine for machine in deployment.members if machine.host.is_up and not machine.host.disk.is_stalled]
    if deployment.are_connected(deployment.members):
        deployment.await_members(running, rule=rule)


def check_tolerance(deployment: Deployment, rng: Random) -> None:
    """Kills as many nodes as the status allows, choosing those that the cluster needs most, and checks that writes continue."""
    running = [machine for machine in deployment.members if machine.host.is_up]
    rng.shuffle(running)
    if not deployment.is_healthy:
        deployment.cluster.run_for(NOTICE_S * SECOND)
    view = deployment.view()
    if (count := spare(view)) is None or count < 0:
        return
    victims = min(combinations(running, count), key=deployment.has_quorum)
    deployment.tell(f'kill {names(victims) or "no node"} for one write, because the status is "{describe_state(view)}"')
    for machine in victims:
        machine.host.crash(power_loss=False)
    deployment.write(rule=TOLERANCE)
    for machine in victims:
        machine.start()


def check_recovery(deployment: Deployment) -> None:
    """Runs `recover` on the directories of all members, and checks that a cluster with everything that they hold comes of it."""
    members, backup = deployment.members, BytesIO()
    deployment.tell(f"stop all nodes, and recover from the directories of {names(members)}")
    deployment.stop(members)
    before = [machine.copy() for machine in members]
    sources = [Source(DATA, machine.host.disk.durable, machine.name) for machine in members]
    try:
        found = rescue(sources, backup.write, members[0].host.config, taken_unix_ms=members[0].host.unix_ms())
    except QuorateError as error:
        raise Violation(RECOVERY, str(error)) from None
    if before != [machine.copy() for machine in members]:
        raise Violation(RECOVERY, "it has changed a directory that it read")
    deployment.tell(f"accept these losses: {' '.join(found.losses)}" if found.losses else "recover reports no loss")
    owed = {write for machine in members for write in (machine.held if found.losses else machine.held | machine.damaged)}
    check_restore(deployment, backup.getvalue(), owed)


def check_restore(deployment: Deployment, backup: bytes, writes: set[int]) -> None:
    """Restores a backup on all members, which must be stopped, and checks that the new cluster has these writes and higher revisions."""
    listed = {
        machine.name: MemberConfig(number=number, peer=machine.host.config.peer.listen, client=machine.host.address)
        for number, machine in enumerate(deployment.members, 1)
    }
    for machine in deployment.members:
        host = machine.host
        host.config = host.config.model_copy(update={"members": listed, "join": False})
        machine.install(Copy({}, frozenset()))
        machine.copies.clear()
        restore(BytesIO(backup).read, "backup", host.config, files=host.disk.durable, rng=host.rng)
    deployment.acknowledged = writes
    deployment.heal()
    check_service(deployment, RECOVERY)
