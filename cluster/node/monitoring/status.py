"""The status of a group, for clients."""

from quorate.cluster.replica.replica import Replica


def group_status(replica: Replica) -> dict[str, object]:
    """One group, as the `status` method gives it: plain types only."""
    status = replica.core.status
    leader = status.configuration.get(status.leader) if status.leader else None
    members: list[dict[str, object]] = []
    for member in status.configuration.members:
        row: dict[str, object] = {
            "name": member.name,
            "number": member.number,
            "voter": member.voter,
            "promote": member.promote,
            "storage": member.storage,
            "peer_address": member.peer_address,
            "client_address": member.client_address,
        }
        progress = status.progress.get(member.name)
        if progress is not None:
            row |= {"match": progress.match, "state": progress.state, "active": progress.recently_active, "caught_up": progress.caught_up}
        members.append(row)
    return {
        "role": "failed" if replica.failure else status.role,
        "failure": replica.failure,
        "term": status.term,
        "leader": status.leader,
        "leader_address": leader.client_address if leader else "",
        "leadership_ms": replica.leadership_ms,
        "refuses_writes": replica.is_restricted,
        "commit": status.commit,
        "applied": replica.applier.index,
        "first": status.first,
        "last": status.last,
        "durable": status.durable,
        "snapshot_index": replica.snapshots.index,
        "members": members,
        "free_number": status.configuration.free_number,
    }
