"""Ablations of ZAB's safeguards.

Each ablation overrides one method of `Rules`, and has a seed with which the standard random workload finds the resulting violation.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from collections.abc import Collection, Sequence
from functools import partial

from quorate.protocols.core import Configuration, Message, NodeId
from quorate.protocols.shared.fifo import Channel
from quorate.protocols.shared.log import Log
from quorate.protocols.zab import Rules, Zab
from quorate.testkit.engine_simulator.ablations.row import LIVENESS, LIVENESS_INVARIANTS, STALE_LEASE, AblationRow, make_row
from quorate.testkit.engine_simulator.engines.zab_view import ZAB
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.committed_log import COMMITTED_PREFIXES
from quorate.testkit.engine_simulator.invariants.zab import EPOCH_ORDER, ESTABLISHED, HISTORY_FIRST
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION


class AcceptedNotPersisted(Rules):
    """Persists an epoch when it becomes current instead of when it is accepted."""

    def accepted_to_persist(self, accepted: int, current: int) -> int:
        return current


class CurrentNotPersisted(Rules):
    def current_to_persist(self, current: int) -> int:
        return 0


class AcksNewLeaderBeforeSync(Rules):
    def acks_new_leader_after_sync(self) -> bool:
        return False


class AcksProposalsBeforeSync(Rules):
    def acks_proposals_after_sync(self) -> bool:
        return False


class TellsEpochBeforeSync(Rules):
    """Sends LEADERINFO in a new epoch before that epoch is durable. This breaks the "Sends" rule of the engine interface."""

    def announces_epoch_after_sync(self) -> bool:
        return False


class CountsItselfBeforeSync(Rules):
    def own_match(self, log: Log) -> int:
        return log.last


class NeglectsHistory(Rules):
    """Ignores the logs in both the election and the discovery check, so that the node with the highest numeric ID becomes leader."""

    def history_order(self, epoch: int, last_term: int, last_index: int) -> tuple[int, int, int]:
        return 0, 0, 0


class CountsEpochTwice(Rules):
    def ack_counts(self, epoch: int, accepted: int, *, same_leader: bool) -> bool:
        return True


class CountsAnyone(Rules):
    """Counts learners towards a quorum."""

    def quorum_of(self, nodes: Collection[NodeId], configuration: Configuration) -> bool:
        return 2 * len(set(nodes)) > len(configuration.voters)


class NeverTruncates(Rules):
    def truncates(self) -> bool:
        return False


class CurrentAtDiscovery(Rules):
    def current_at_discovery(self) -> bool:
        return True


class ServesBeforeTheQuorum(Rules):
    def may_establish(self, acked: Collection[NodeId], configuration: Configuration) -> bool:
        return True


class LeadsWithoutQuorum(Rules):
    def leaves_without_quorum(self, ticks_since_quorum: int, election_ticks: int) -> bool:
        return False


class Overtaking(Channel):
    """Delivers frames in arrival order, including duplicates."""

    __slots__ = ()

    def accept(self, sequence: int, message: Message) -> list[Message]:
        self.received = max(self.received, sequence)
        return [message]


class NoFifo(Rules):
    channel_type = Overtaking


class LeaseForEver(Rules):
    def lease_holds(self, now: int, lease_from: int, lease_ticks: int) -> bool:
        return True


class LeaseFromTheAnswer(Rules):
    def lease_start(self, sent_at: int, now: int) -> int:
        return now


class BreaksLeasePromises(Rules):
    def keeps_promise(self, now: int, promised_until: int) -> bool:
        return False


class TwoChangesAtOnce(Rules):
    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        return True


class GovernedByTheCommitted(Rules):
    def governing(self, configurations: Sequence[Configuration], commit: int) -> Configuration:
        return next(one for one in reversed(configurations) if one.index <= commit)


# Committing wrong entries violates many invariants. The seed determines which violation is detected first.
WRONG_LOG = (
    ESTABLISHED,
    HISTORY_FIRST,
    consensus.QUORUM_DURABLE,
    consensus.LEADER_COMPLETE,
    COMMITTED_PREFIXES,
    consensus.LOG_MATCHING,
    consensus.MATCHING_KEPT,
    CORE_ASSERTION,
)
TWO_LEADERS = (consensus.VOTE_DURABLE, consensus.ONE_VOTE, consensus.ONE_LEADER, consensus.ELECTED, consensus.TERM_GROWS, *WRONG_LOG)

DISCOVERY = "DSN 2011, V.A, discovery"
SYNCHRONIZATION = "DSN 2011, V.A, synchronization"
BROADCAST = "DSN 2011, V.A, broadcast"

_row = partial(make_row, ZAB, Zab)

ROWS: tuple[AblationRow, ...] = (
    # Persistence
    _row(AcceptedNotPersisted, 0, DISCOVERY, "the accepted epoch is durable before it is acknowledged", EPOCH_ORDER, *TWO_LEADERS),
    _row(CurrentNotPersisted, 0, SYNCHRONIZATION, "the current epoch is durable before NEWLEADER is acknowledged", *WRONG_LOG),
    _row(AcksNewLeaderBeforeSync, 1, SYNCHRONIZATION, "NEWLEADER is acknowledged only after the history is durable", *WRONG_LOG),
    _row(AcksProposalsBeforeSync, 0, BROADCAST, "a proposal is acknowledged only after it is durable", *WRONG_LOG),
    _row(TellsEpochBeforeSync, 18, DISCOVERY, "a leader announces an epoch only after the epoch is durable", *TWO_LEADERS),
    _row(CountsItselfBeforeSync, 0, BROADCAST, "the leader counts only the durable part of its own log", *WRONG_LOG),
    # Discovery
    _row(NeglectsHistory, 2, DISCOVERY, "a node does not lead if a follower in its quorum has a more recent history", *WRONG_LOG),
    _row(CountsEpochTwice, 99, DISCOVERY, "an epoch is acknowledged to only one leader", *TWO_LEADERS),
    _row(CountsAnyone, 25, DISCOVERY, "only voters count towards a quorum", *TWO_LEADERS),
    # Synchronization
    _row(NeverTruncates, 10, SYNCHRONIZATION, "entries that the leader does not hold are truncated first (TRUNC)", *WRONG_LOG),
    _row(CurrentAtDiscovery, 0, SYNCHRONIZATION, "an epoch becomes current only after its history has been received", *WRONG_LOG),
    _row(ServesBeforeTheQuorum, 0, SYNCHRONIZATION, "a leader serves only after a quorum has acknowledged NEWLEADER", *WRONG_LOG),
    _row(
        LeadsWithoutQuorum,
        5,
        "ZooKeeper: syncLimit",
        "a leader that cannot reach a quorum steps down",
        *LIVENESS_INVARIANTS,
        kind=LIVENESS,
    ),
    # Channels
    _row(NoFifo, 4, "DSN 2011, III", "channels are FIFO", *WRONG_LOG),
    # Leases
    _row(LeaseForEver, 11, "thesis 6.4.1", "a lease expires", *STALE_LEASE),
    _row(LeaseFromTheAnswer, 241, "thesis 6.4.1", "a lease starts when the ping is sent, not when the response arrives", *STALE_LEASE),
    _row(BreaksLeasePromises, 4, "thesis 6.4.1", "no later epoch is accepted while a lease may be in use", *STALE_LEASE),
    # Membership
    _row(TwoChangesAtOnce, 6, "thesis 4.1", "only one membership change is in progress at a time", consensus.ONE_CHANGE, *WRONG_LOG),
    _row(
        GovernedByTheCommitted,
        7,
        "thesis 4.1",
        "a configuration takes effect as soon as it is appended",
        consensus.ONE_CHANGE,
        *TWO_LEADERS,
    ),
)
