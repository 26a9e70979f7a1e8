"""The client side of `quorate replicas`, which chaos runs and the node simulator use too. See node/divergence."""

from dataclasses import dataclass, field, fields

from quorate.cluster.client.client import Client
from quorate.errors import ChangeRefused, ProtocolError


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """The outcome of comparing the replicas of one group."""

    group: str
    result: str
    """One of "equal", "diverged" and "incomplete"."""
    index: int = 0
    hashes: dict[str, str] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    """The reason why each member without a hash could not be compared."""
    majority: list[str] = field(default_factory=list)
    """The voters that agree, if they are a majority."""
    diverged: list[str] = field(default_factory=list)
    """The members that differ from the majority, or that an earlier check took out of service."""

    @property
    def detail(self) -> str:
        notes = [f"{name}: {problem}" for name, problem in self.problems.items()]
        if outvoted := [name for name in self.diverged if name in self.hashes]:
            notes.insert(0, f"{', '.join(outvoted)}: the state differs from that of {', '.join(self.majority)}")
        elif len(set(self.hashes.values())) > 1:
            notes.insert(0, "no majority agrees: " + ", ".join(f"{name} has {each:.12}" for name, each in self.hashes.items()))
        return "; ".join(notes)


async def check_replicas(client: Client, group: str, *, timeout: float | None = None) -> ReplicaReport:
    """Makes the leader of a group compare its replicas now. A replica that a majority contradicts stops serving."""
    reply = await client.group(group).call("replicas_check", group, timeout=timeout, repeatable=True)
    if not isinstance(reply, dict):
        raise ProtocolError(f"expected a report on the replicas of group {group}, got {reply!r:.100}")
    return ReplicaReport(**{each.name: reply[each.name] for each in fields(ReplicaReport)})


async def rebuild_replica(client: Client, group: str, node: str, *, source: str | None = None, timeout: float | None = None) -> str:
    """Rebuilds a node's replica from `source` or from a replica of the majority, and returns the name of the source."""
    if source is None:
        report = await check_replicas(client, group, timeout=timeout)
        source = next((name for name in report.majority if name != node), None)
        if source is None:
            raise ChangeRefused(
                f"no other replica of group {group} is confirmed by a majority ({report.detail or 'there is none'}); choose one with --from"
            )
    await client.ask(node, "replica_rebuild", group, source, timeout=timeout, keep_connection=True)
    return source
