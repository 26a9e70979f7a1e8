"""The invariants specific to ZAB (Junqueira, Reed & Serafini, DSN 2011, sections III and V).

The history that a leader establishes is checked against the simulated disks, not against the leader's own state.
"""

from collections.abc import Mapping

from quorate.protocols.core import Core, Effects, Entry, NodeId
from quorate.protocols.zab import Epochs, Zab
from quorate.protocols.zab.roles import BROADCAST, Leader
from quorate.testkit.engine_simulator.invariants.committed_log import CommittedLog, Violation
from quorate.testkit.engine_simulator.world.observed import ObservedNode

EPOCH_ORDER = "the current epoch never decreases and never exceeds the accepted epoch"
ESTABLISHED = "a leader serves only after its epoch and history are durable on a quorum"
PRIMARY_INTEGRITY = "a leader proposes only in its own epoch, and only after that epoch is established"
HISTORY_FIRST = "a node stores an epoch's initial history before it enters that epoch"
ZXID_ORDER = "entries are delivered in zxid order"


class ZabInvariants:
    """Checks the ZAB invariants in one simulated cluster."""

    def __init__(self, nodes: Mapping[NodeId, ObservedNode], committed_log: CommittedLog) -> None:
        self._nodes = nodes
        self._beginnings: dict[int, tuple[int, int]] = {}
        """The last zxid of each epoch's initial history."""
        self._established: set[int] = set()
        self._currents: dict[tuple[NodeId, int], int] = {}
        """The current-epoch value that each incarnation of a node last wrote to disk."""
        self._delivered: dict[tuple[NodeId, int], tuple[int, int]] = {}
        """The zxid that each incarnation of a node delivered last."""

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        """Called when the node's batch has been written to the log but is not yet durable. No message that depends on the batch has been
        sent.
        """
        assert isinstance(core, Zab)
        state, role = core.state, core.state.role
        if isinstance(role, Leader) and role.first_index:
            end = role.first_index - 1
            self._beginnings.setdefault(role.epoch, (state.log.term_at(end) or 0, end))
            if role.phase == BROADCAST and role.epoch not in self._established:
                self._establishes(node, role)
        for entry in effects.entries:
            # The batch can include entries that the node received just before it was elected. They belong to earlier epochs and precede its
            # own entries.
            if isinstance(role, Leader) and self._is_wrong(role, entry):
                raise Violation(
                    PRIMARY_INTEGRITY,
                    f"{node} proposes index {entry.index} of epoch {entry.term}, but a leader may propose only in its own "
                    f"established epoch (it is in phase {role.phase} of epoch {role.epoch})",
                )
        if effects.committed:
            self._delivers(node, effects.committed)
        if isinstance(effects.promise, Epochs):
            self._promises(node, effects.promise)

    def _is_wrong(self, role: Leader, entry: Entry) -> bool:
        if role.phase != BROADCAST:
            return entry.term == role.epoch
        return entry.index >= role.first_index and entry.term != role.epoch

    def _delivers(self, node: ObservedNode, committed: list[Entry]) -> None:
        life = (node.name, node.incarnation)
        before = self._delivered.get(life, (0, 0))
        for entry in committed:
            if (entry.term, entry.index) <= before:
                raise Violation(
                    ZXID_ORDER,
                    f"{node} delivers index {entry.index} of epoch {entry.term} out of order, after index {before[1]} of epoch {before[0]}",
                )
            before = (entry.term, entry.index)
        self._delivered[life] = before

    def _promises(self, node: ObservedNode, promise: Epochs) -> None:
        durable, life = node.disk.durable.promise, (node.name, node.incarnation)
        before = self._currents.get(life, durable.current if isinstance(durable, Epochs) else 0)
        self._currents[life] = promise.current
        if promise.current > promise.accepted or promise.current < before:
            raise Violation(
                EPOCH_ORDER,
                f"{node} writes {promise}, but the current epoch must not exceed the accepted epoch or fall below its previous "
                f"value, {before}",
            )
        # The log must hold the initial history only at the moment when the epoch becomes current. A later leader can truncate the initial
        # history of an epoch that was never established.
        term, index = self._beginnings.get(promise.current, (0, 0))
        if promise.current > before and not node.written.holds(index, term):
            raise Violation(
                HISTORY_FIRST,
                f"{node} writes {promise} but lacks index {index} of epoch {term}, which is part of the new epoch's initial history",
            )

    def _establishes(self, node: ObservedNode, role: Leader) -> None:
        self._established.add(role.epoch)
        term, index = self._beginnings[role.epoch]
        # The leader may already have proposed the next configuration in this batch.
        configuration = node.written_configuration(below=role.first_index)
        voters = configuration.voters
        nodes = [self._nodes[name] for name in sorted(voters) if name in self._nodes]
        # A voter whose disk has been lost still counts, because it may have acknowledged before the loss.
        holders = [one.name for one in nodes if self._holds(one, role.epoch, index, term) or not one.votes_in(configuration)]
        if 2 * len(holders) <= len(voters):
            raise Violation(
                ESTABLISHED,
                f"{node} serves epoch {role.epoch} before a majority of the voters {sorted(voters)} has stored the epoch's "
                f"initial history; the history is stored only on {holders}",
            )

    def _holds(self, node: ObservedNode, epoch: int, index: int, term: int) -> bool:
        promise = node.disk.durable.promise
        return isinstance(promise, Epochs) and promise.current >= epoch and node.disk.durable.holds(index, term)
