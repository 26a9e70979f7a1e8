"""The invariants of log shipping. They replace the consensus invariants, which are much stronger.

The pair (index, generation) identifies an entry and, by log matching, the entire history before that entry. Each generation therefore has a
single history, which is the log of its primary. Each node is compared with the history of its own generation.

The histories of two generations can conflict, and acknowledged writes can be lost. This checker counts such losses but does not treat them
as violations. `InvariantChecker`, which checks all other engines, would report them as violations (see
tests/deterministic/testkit/checkers/test_logship_losses.py).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from quorate.protocols.core import Configuration, Core, Effects, Entry, Kind, Member, Message, NodeId
from quorate.protocols.logship import Logship
from quorate.protocols.logship.messages import Ship, Shipped
from quorate.protocols.logship.roles import PendingPrimary, Primary
from quorate.protocols.shared.log import unpack
from quorate.testkit.engine_simulator.engines.traits import EngineTraits
from quorate.testkit.engine_simulator.invariants.committed_log import COMMITTED_PREFIXES, CommittedLog, Violation
from quorate.testkit.engine_simulator.invariants.consensus import (
    ANSWER_TRUE,
    COMMIT_GROWS,
    FRESH_READ,
    FROZEN_DURABLE,
    LOG_MATCHING,
    REAL_TIME,
    SNAPSHOT_STATE,
    TERM_GROWS,
    InvariantChecker,
)
from quorate.testkit.engine_simulator.workload import Operation
from quorate.testkit.engine_simulator.world.disk import LogContents
from quorate.testkit.engine_simulator.world.machine import Image, chain
from quorate.testkit.engine_simulator.world.observed import ObservedNode
from quorate.testkit.engine_simulator.world.policy import mix

ONE_PRIMARY = "each generation has at most one primary"
PREFIX = "a replica's log is a prefix of its primary's"
PRIMARY_HOLDS = "every committed entry is durable on the primary"
ACKNOWLEDGED = "a semi-synchronous commit is acknowledged by the configured number of replicas"
LOSSLESS_SWITCHOVER = "a planned switchover loses no writes"

Position = tuple[int, int]
"""A position in the log: (index, generation)."""


def _base(log: LogContents) -> Position:
    """Returns the position at which the log's snapshot ends and its entries begin."""
    return (0, 0) if log.snapshot is None else (log.snapshot.index, log.snapshot.term)


@dataclass(slots=True)
class WrittenEntry:
    """The entry at one log position, with a digest of the history up to it."""

    entry: Entry
    before: int
    """The generation of the previous entry."""
    digest: int


@dataclass(slots=True)
class History:
    """The history of one generation, as written by its primary."""

    primary: str
    """The ID of the primary's disk."""
    terms: dict[int, int]
    """The generation of each entry, by index. The first index is the one at which the primary's initial snapshot ends."""
    committed: int = 0
    """The highest index that any node has committed in this generation."""
    floor: int = 0
    """The highest index whose effect a client has observed."""
    succeeded: bool = False
    """True once the primary has completed a switchover. After that, no more entries are allowed to commit in this generation."""
    acked: dict[str, int] = field(default_factory=dict)
    """The highest index that each node has acknowledged, by the node's disk ID."""


class RewrittenLog(CommittedLog):
    """The committed log, as defined by the newest primary that has committed an entry.

    When a newer history diverges from the recorded one, the recorded entries after the point of divergence are discarded.
    """

    def __init__(self, bootstrap: Configuration) -> None:
        super().__init__(bootstrap)
        self._bootstrap = bootstrap

    def cut(self, index: int) -> None:
        """Discards all entries above `index`."""
        for origin, _, _ in self._entries[index + 1 :]:
            self._origins.pop(origin, None)
        for of_each in (self.terms, self.decided_in, self.digests, self._entries):
            del of_each[index + 1 :]
        self._earlier = []
        configurations = (
            Configuration.decode(data, at) for at, (_, kind, data) in enumerate(self._entries) if at and kind == Kind.CONFIGURATION
        )
        self.configuration = max(configurations, key=lambda one: one.index, default=self._bootstrap)


class LogshipChecker(InvariantChecker):
    """Checks every action of the log shipping nodes in one simulated cluster, and raises `Violation` if an invariant is broken."""

    def __init__(self, engine: EngineTraits, bootstrap: Configuration, nodes: Mapping[NodeId, ObservedNode]) -> None:
        super().__init__(engine, bootstrap, nodes)
        self.committed_log: RewrittenLog = RewrittenLog(bootstrap)
        self._positions: dict[Position, WrittenEntry] = {}
        self._histories: dict[int, History] = {}
        self._switchovers: dict[int, int] = {}
        """Maps each generation that began with a planned switchover to the generation before it."""
        self._acknowledged_writes: dict[Position, int] = {}
        """The proposal IDs of the acknowledged writes, by log position."""
        self.lost: set[Position] = set()
        """The positions of acknowledged writes that are missing from the newest primary's history."""

    # --- hooks ---

    def started(self, node: ObservedNode, core: Core) -> None:
        super().started(node, core)
        # A primary never ships entries that are not durable, so its next incarnation may write different entries in their place.
        generation, last = node.term, node.disk.durable.last
        history = self._histories.get(generation)
        if history is not None and history.primary == node.storage:
            for index in [index for index in history.terms if index > last]:
                del history.terms[index]
                self._positions.pop((index, generation), None)
                self._identities.pop((index, generation), None)

    def floor(self, node: ObservedNode) -> int:
        history = self._histories.get(node.term)
        return 0 if history is None else history.floor

    def _observe(self, node: ObservedNode, index: int) -> None:
        """Records that a client has observed the effect of `index` on this node."""
        history = self._histories.get(node.leads)
        if history is not None:
            history.floor = max(history.floor, index)

    def _primary(self) -> ObservedNode | None:
        leading = [node for node in self._nodes.values() if node.core is not None and node.leads]
        return max(leading, key=lambda node: node.leads, default=None)

    def goal(self) -> int:
        primary = self._primary()
        return self.committed_log.end + 1 if primary is None else primary.commit

    def members(self) -> list[Member]:
        primary = self._primary()
        return [] if primary is None or primary.core is None else list(primary.core.configuration.members)

    def agreed(self, node: ObservedNode) -> int:
        primary, applied, term = self._primary(), node.machine.applied, node.machine.term
        return 0 if primary is None or not self._is_in_history(primary.term, (applied, term)) else applied

    def took(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        term, leads, commit, last = self._view.summary(core)
        self.fingerprint = mix(self.fingerprint ^ (((term << 20) ^ commit) << 24) ^ (last << 4) ^ node.number, effects.serial)
        if term < node.term:
            raise Violation(TERM_GROWS, f"{node} goes back from generation {node.term} to generation {term}")
        if effects.rollback:
            assert effects.snapshot is not None
            node.commit = node.taken = effects.snapshot.index
        elif effects.snapshot is not None:
            node.taken = max(node.taken, effects.snapshot.index)
        if commit < node.commit or commit > last:
            raise Violation(
                COMMIT_GROWS,
                f"{node} moves its commit index from {node.commit} to {commit}, but the commit index must neither decrease nor "
                f"exceed the last log index ({last})",
            )
        if effects.truncate is not None:
            self._truncates(node, effects, leads and term == node.leads)
        for refused in effects.refused:
            self.committed_log.refused(refused.token, str(node))
        before, node.term, node.commit = node.term, term, commit
        begins = isinstance(core, Logship) and isinstance(core.state.role, PendingPrimary | Primary) and before < term
        if begins and all(note.kind != "promoted_by_hand" for note in effects.notes):
            self._switchovers[term] = before
        if leads:
            self._begins(node, core, term)
        if effects.committed:
            self._commits(node, core, effects.committed, leads, before)

    def sends(self, node: ObservedNode, to: NodeId, message: Message) -> None:
        match message:
            case Ship(generation, index, term):
                if message.entries:
                    last = unpack(message.entries)[-1]
                    index, term = last.index, last.term
                if node.term == generation and not node.disk.durable.holds(index, term):
                    raise Violation(PREFIX, f"{node} sends index {index} of generation {term} to a replica before that entry is durable")
            case Shipped(generation, match):
                history = self._histories.get(generation)
                if history is None:
                    return
                at = history.terms.get(match)
                if at is not None and node.term == generation and not node.disk.durable.holds(match, at):
                    raise Violation(PREFIX, f"{node} acknowledges index {match} of generation {at} to {to} before that entry is durable")
                history.acked[node.storage] = max(history.acked.get(node.storage, 0), match)

    def applied(self, node: ObservedNode, entry: Entry, result: bytes) -> None:
        written = self._positions.get((entry.index, entry.term))
        if written is None or node.machine.digest != written.digest:
            raise Violation(
                COMMITTED_PREFIXES,
                f"the entries that {node} has applied up to index {entry.index} of generation {entry.term} do not match the log "
                "of any primary",
            )

    def freezes(self, node: ObservedNode, image: Image) -> None:
        index, term = image.snapshot.index, image.snapshot.term
        if not node.disk.durable.holds(index, term):
            raise Violation(
                FROZEN_DURABLE,
                f"{node} takes a snapshot at index {index} of generation {term}, but its durable log ends at {node.disk.durable.last}",
            )
        self.snapshot(node, image)

    def snapshot(self, node: ObservedNode, image: Image) -> None:
        written = self._positions.get((image.snapshot.index, image.snapshot.term))
        if written is None or image.digest != written.digest:
            raise Violation(SNAPSHOT_STATE, f"{node} has the snapshot {image}, which does not match a replay of any log")

    def answers(self, node: ObservedNode, operation: Operation) -> None:
        applied = node.machine.applied
        if applied < operation.floor:
            raise Violation(
                FRESH_READ,
                f"{node} serves a stale read at index {applied}; index {operation.floor} was acknowledged in the same "
                "generation before the read began",
            )
        self._observe(node, applied)

    def acknowledges(self, node: ObservedNode, operation: Operation, index: int) -> None:
        position = (index, node.machine.term)
        if self._positions[position].entry.origin != operation.token:
            raise Violation(
                ANSWER_TRUE, f"{node} acknowledges {operation.data!r} at index {index}, but a different entry is committed there"
            )
        if index <= operation.floor:
            raise Violation(
                REAL_TIME,
                f"{node} commits a write at index {index}, but the write must come after index {operation.floor}, which was "
                "acknowledged before the write began",
            )
        self._acknowledged_writes[position] = operation.token
        self._observe(node, index)

    def full_check(self) -> None:
        for node in self._nodes.values():
            log = node.disk.durable
            if len(log.entries) != log.last - log.base:
                raise Violation(
                    LOG_MATCHING,
                    f"{node} has a gap in its durable log, which starts after index {log.base} and holds the indexes {sorted(log.entries)}",
                )

    # --- individual checks ---

    def _identify(self, node: ObservedNode, entries: list[Entry]) -> None:
        """Checks log matching, and records the digest of the history up to each position."""
        super()._identify(node, entries)
        before, log = entries[0].index - 1, node.written
        previous = log.entries.get(before)
        term = previous.term if previous is not None else _base(log)[1]
        history = self._histories.get(node.term)
        for entry in entries:
            position = (entry.index, entry.term)
            if position not in self._positions:
                digest = self._positions[before, term].digest if before else 0
                self._positions[position] = WrittenEntry(entry, term, chain(digest, entry))
            if history is not None and history.primary == node.storage:
                history.terms[entry.index] = entry.term
            before, term = position

    def _begins_to_lead(self, node: ObservedNode, core: Core, term: int) -> None:
        node.leads, self._newest = term, max(self._newest, term)

    def _drops(self, node: ObservedNode, index: int, term: int) -> None:
        """Accepts any truncation, because log shipping may lose committed entries."""

    def _begins(self, node: ObservedNode, core: Core, term: int) -> None:
        assert isinstance(core, Logship)
        history = self._histories.get(term)
        if history is None:
            terms = {index: entry.term for index, entry in node.written.entries.items()}
            history = self._histories[term] = History(node.storage, dict([_base(node.written)]) | terms)
            history.floor = max((index for index, at in self._acknowledged_writes if node.written.holds(index, at)), default=0)
            former = self._switchovers.get(term)
            if former in self._histories:
                self._check_switchover(node, former)
        elif history.primary != node.storage:
            raise Violation(ONE_PRIMARY, f"{node} is the primary of generation {term}, but {history.primary} was already its primary")

    def _check_switchover(self, node: ObservedNode, former: int) -> None:
        """Checks that the new primary holds everything that the previous generation committed, and marks the previous
        generation as closed.
        """
        history = self._histories[former]
        history.succeeded = True
        at = history.terms.get(history.committed)
        if at is not None and not node.written.holds(history.committed, at):
            raise Violation(
                LOSSLESS_SWITCHOVER,
                f"{node} takes over from the primary of generation {former} but lacks the committed entry at index "
                f"{history.committed} of generation {at}",
            )

    def _commits(self, node: ObservedNode, core: Core, committed: list[Entry], leads: bool, before: int) -> None:
        """Checks newly committed entries.

        `before` is the node's generation before it handled the current batch of inputs. Within that batch, the node may have received the
        entries and then learned of newer generations.
        """
        assert isinstance(core, Logship)
        if committed[0].index != node.taken + 1 or committed[-1].index != node.taken + len(committed):
            raise Violation(
                COMMITTED_PREFIXES,
                f"{node} commits indexes {[entry.index for entry in committed]}, but the indexes must be consecutive and start "
                f"at {node.taken + 1}",
            )
        node.taken = committed[-1].index
        last = committed[-1]
        heard = sorted((one for one in self._histories if before <= one <= node.term), reverse=True)
        generation = next((one for one in heard if self._is_in_history(one, (last.index, last.term))), None)
        if generation is None:
            raise Violation(
                PREFIX,
                f"{node} commits index {last.index} of generation {last.term}, but that entry is not in the log of any primary "
                f"of generations {before} to {node.term}",
            )
        history = self._histories[generation]
        if history.succeeded and last.index > history.committed:
            raise Violation(
                LOSSLESS_SWITCHOVER,
                f"{node} commits index {last.index} in generation {generation}, but a switchover has already ended that generation",
            )
        history.committed = max(history.committed, last.index)
        self._is_on_primary(node, generation, last)
        if leads:
            self._is_acknowledged(node, core, history, last)
        if generation >= max((other.leads for other in self._nodes.values() if other.core is not None), default=0):
            self._rewrite((last.index, last.term), node)

    def _changes(self, node: ObservedNode, entry: Entry, commit: int) -> None:
        """Checks a membership change. An entry that only repeats the configuration, as a new primary's first entry does, is no change."""
        if entry.data != node.written_configuration(below=entry.index).encode():
            super()._changes(node, entry, commit)

    def _compare_matches(self, node: ObservedNode, core: Core, term: int) -> None:
        """Checks the primary's match index for each replica. Skips replicas that restarted with an empty log or that were removed and added
        again.
        """
        _, known = self._matches.get(node.name, (0, {}))
        for name, match in self._view.matches(core).items():
            member = core.configuration.get(name)
            if member is not None and not match:
                known.pop(member.number, None)
        super()._compare_matches(node, core, term)

    def _is_in_history(self, generation: int, position: Position) -> bool:
        """Returns whether the position is in the history of `generation`, as far as that history is known."""
        history = self._histories.get(generation)
        if history is None:
            return False
        # The first position is the end of the primary's initial snapshot, which covers all lower indexes.
        return history.terms.get(position[0]) == position[1] or position[0] < min(history.terms)

    def _is_on_primary(self, node: ObservedNode, generation: int, last: Entry) -> None:
        primary = self._histories[generation].primary
        for other in self._nodes.values():
            holds = other.disk.durable.holds(last.index, last.term)
            if other.storage == primary and other.term == generation and not holds:
                raise Violation(
                    PRIMARY_HOLDS,
                    f"{node} commits index {last.index} of generation {last.term}, but that entry is not durable on the primary, {other}",
                )

    def _is_acknowledged(self, node: ObservedNode, core: Logship, history: History, last: Entry) -> None:
        role = core.state.role
        if not isinstance(role, Primary) or not role.semisync:
            return
        acks = core.state.options.acks
        disks = [member.storage for member in core.configuration.members if member.voter and member.name != node.name]
        holding = [disk for disk in disks if history.acked.get(disk, 0) >= last.index]
        if len(holding) < acks:
            raise Violation(
                ACKNOWLEDGED,
                f"{node} commits index {last.index} with only {len(holding)} of the {acks} required acknowledgements (received "
                f"from the replicas with storage IDs {holding})",
            )

    def _rewrite(self, position: Position, node: ObservedNode) -> None:
        """Replaces the committed log with the history that leads to the given position. Entries that are removed in the process count as
        lost.
        """
        committed_log, path = self.committed_log, list[WrittenEntry]()
        while position[0] and not (position[0] <= committed_log.end and committed_log.terms[position[0]] == position[1]):
            written = self._positions[position]
            path.append(written)
            position = (position[0] - 1, written.before)
        if not path:
            return
        gone = [(index, committed_log.terms[index]) for index in range(position[0] + 1, committed_log.end + 1)]
        if gone:
            committed_log.cut(position[0])
            lost = {one for one in gone if one in self._acknowledged_writes}
            self.lost |= lost
            node.coverage.reach("history rewritten")
            if lost:
                node.coverage.reach("acknowledged writes lost", len(lost))
        for written in reversed(path):
            committed_log.commit(written.entry, str(node), node.term)
