"""Computes the results of /health, which reports whether a node needs a restart, and /ready, which reports whether it can serve clients."""

from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import BUILT_IN_GROUPS, DEFAULT_GROUP

STOPPED_GROUPS_SHOWN = 10
"""The maximum number of stopped groups that /health lists. A faulty state machine can stop thousands of groups."""


def health(node: WiredNode) -> tuple[bool, str]:
    """Returns a pair: True if the node is healthy, and a message that describes any failure and lists the stopped groups.

    A node is unhealthy if its log has failed, if the others continue without its stalled disk, or if all groups other than service groups
    have stopped. A stall of all disks leaves all nodes healthy, because restarting them would only prolong the outage.
    """
    if node.opened.journal.failed is not None:
        return False, f"the log failed: {node.opened.journal.failed}"
    if node.opened.stalls.has_withdrawn:
        return False, node.opened.stalls.problem
    stopped = [f"{name}: stopped: {replica.failure}" for name, replica in node.groups.items() if replica.failure]
    # A restart does not repair a diverged replica, and would interrupt its rebuild.
    running = [name for name, replica in node.groups.items() if replica.state is not ReplicaState.FAILED]
    works = not node.groups or any(name not in node.service_groups for name in running)
    return works, "; ".join(stopped[:STOPPED_GROUPS_SHOWN])


def ready(node: WiredNode) -> tuple[bool, str]:
    """Returns a pair: True if the node is ready, and the reason if it is not ready.

    A node is ready if it has caught up with the leader of every group and is not shutting down.
    """
    if node.stopping.is_set():
        return False, "stopping"
    if node.opened.journal.failed is not None:
        return False, f"the log failed: {node.opened.journal.failed}"
    if stall := node.opened.stalls.problem:
        return False, stall
    if not node.groups:
        return False, node.waiting_reason
    for name, replica in node.groups.items():
        if not is_ignored(node, replica) and (reason := unready_reason(node, name, replica)):
            return False, reason
    if absent := node.opened.hosting.absent:
        return False, f"{absent[0]}: the group is not hosted here yet"
    return True, ""


def is_ignored(node: WiredNode, replica: Replica) -> bool:
    """Returns True if the readiness check should ignore the replica's group.

    A third-party service group is ignored if it has stopped, or if it cannot elect a leader because too few nodes host it yet. If such
    groups were not ignored, a faulty service would make all nodes unready, and a rolling restart that installs a new service could not
    continue. For the same reason, a restarted initial member ignores a configured group until its first election, if one is possible.
    """
    if replica.group == DEFAULT_GROUP or replica.group in BUILT_IN_GROUPS:
        return False
    directory, is_new = node.opened.directory, replica.core.leader is None and not replica.core.status.last
    if replica.group in node.service_groups:
        return replica.state is not ReplicaState.RUNNING or is_new
    return is_new and directory.incarnation > 1 and not (directory.repair_reason or replica.failure or _new_group_problem(node, replica))


def _new_group_problem(node: WiredNode, replica: Replica) -> str:
    """Explains what the operator must do about a group that was configured after the members changed, or returns an empty string."""
    initial, current = replica.core.configuration, node.replica(DEFAULT_GROUP).core.configuration
    if initial.index or replica.group in node.service_groups or node.opened.directory.repair_reason:
        return ""
    kept = {(each.name, each.storage) for each in initial.members} & {(each.name, each.storage) for each in current.members}
    if 2 * len(kept) > len(initial.members) or not node.opened.network.identity.member:
        return ""
    remedy = "remove the group from `groups`, or add it by restoring a backup"
    if initial.members:
        return f"a new group needs a majority of the initial members ({', '.join(initial.names)}) with their original disks: {remedy}"
    return (
        f"this node is not in the group: once the initial members host it, run `quorate member add {node.name}`, or `member replace` "
        f"if the node's disk was replaced; if no majority of them is left, {remedy}"
    )


def unready_reason(node: WiredNode, group: str, replica: Replica) -> str:
    """Returns the reason why this group is not ready, or an empty string if it is ready."""
    status = replica.core.status
    if replica.failure:
        return f"{group}: stopped: {replica.failure}"
    if problem := _new_group_problem(node, replica):
        return f"{group}: {problem}"
    mine = status.configuration.get(node.config.node)
    if mine is None or mine.storage != node.opened.directory.storage:
        return f"{group}: {'waiting for its leader to add this node' if group in node.service_groups else node.waiting_reason}"
    if status.leader is None:
        return f"{group}: no leader is known"
    if not node.readiness.is_caught_up(group):
        return f"{group}: catching up with the leader {status.leader}, applied up to index {replica.applier.index}"
    if mine.promote and not mine.voter:
        return f"{group}: waiting to be promoted to a voter"
    return ""
