"""The table of log shipping: each of its few safeguards with the seed of the ordinary random workload that misses it.

Without a row is `commit_to_believe`: a message seldom ends below the place where the logs part, and 150 ordinary seeds do not miss it.

Each rule is taken out by overriding one method of `Rules`.

FOR TESTS ONLY, as everything in this package: a node's configuration reaches none of it.
"""

from collections.abc import Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry, NodeId
from quorate.protocols.logship import Logship, Rules
from quorate.protocols.shared.log import Log
from quorate.testkit.engine_simulator.ablations.raft import WRONG_LOG
from quorate.testkit.engine_simulator.ablations.row import Row, make_row
from quorate.testkit.engine_simulator.engines.logship_view import LOGSHIP
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.logship import ACKNOWLEDGED, GOOD_ORDER, ONE_PRIMARY, PREFIX, PRIMARY_HOLDS


class GenerationNotPersisted(Rules):
    def generation_to_persist(self, generation: int) -> int:
        return 0


class LeadsBeforeItsGenerationIsDurable(Rules):
    def leads(self, *, durable: bool) -> bool:
        return True


class ListensToOlderGenerations(Rules):
    def is_stale(self, heard: int, known: int) -> bool:
        return False


class ShipsBeforeSync(Rules):
    def ships_after_sync(self) -> bool:
        return False


class AcknowledgesBeforeSync(Rules):
    def acks_after_sync(self) -> bool:
        return False


class TakesEntriesAnywhere(Rules):
    def previous_matches(self, log: Log, index: int, term: int) -> bool:
        return log.base <= index <= log.last


class TruncatesWhatMatches(Rules):
    def first_new(self, log: Log, entries: Sequence[Entry]) -> int:
        return 0


class CommitsBeforeSync(Rules):
    def own_match(self, log: Log) -> int:
        return log.last


class CountsOneTooFew(Rules):
    def waits_for(self, matches: Sequence[int], acks: int) -> int:
        return sorted(matches)[-acks + 1] if 1 < acks <= len(matches) else max(matches, default=0)


class ReadsBeforeTakingOver(Rules):
    def may_read(self, commit: int, first_index: int) -> bool:
        return True


class TwoChangesAtOnce(Rules):
    def change_is_alone(self, latest: Configuration, commit: int) -> bool:
        return True


class HandsOverTooEarly(Rules):
    def may_hand_over(self, match: int, last: int) -> bool:
        return True

    def may_take_over(self, log: Log, index: int, term: int) -> bool:
        return True


class ForgetsThatItHandedOver(Rules):
    def heir_to_persist(self, heir: NodeId) -> NodeId:
        return ""


class DoesNotStepDown(Rules):
    """No primary steps down for a newer generation: it takes the generation for its own."""

    def steps_down(self, heard: int, known: int) -> bool:
        return False


class _LogThatTrustsLateSyncs(Log):
    def clip(self, index: int) -> None:
        pass


class LateSyncsVouch(Rules):
    log_type = _LogThatTrustsLateSyncs


WRONG = (
    PREFIX,
    PRIMARY_HOLDS,
    ONE_PRIMARY,
    consensus.SNAPSHOT_STATE,
    consensus.COMMIT_GROWS,
    consensus.LEADER_APPENDS,
    consensus.REAL_TIME,
    *WRONG_LOG,
)

_row = partial(make_row, LOGSHIP, Logship)

ROWS: tuple[Row, ...] = (
    # Generations
    _row(
        GenerationNotPersisted,
        0,
        "package page",
        "whom a node follows outlives a restart",
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        *WRONG,
    ),
    _row(LeadsBeforeItsGenerationIsDurable, 5, "rule Sends", "nothing leaves under a generation that is not durable", *WRONG),
    _row(ListensToOlderGenerations, 0, "package page", "a message of an older generation is not acted upon", consensus.ONE_VOTE, *WRONG),
    _row(DoesNotStepDown, 0, "package page", "who hears of a newer generation follows it", consensus.ONE_VOTE, *WRONG),
    # Shipping
    _row(ShipsBeforeSync, 0, "sync_binlog", "nothing leaves that the primary's disk may still lose", *WRONG),
    _row(AcknowledgesBeforeSync, 0, "sync_relay_log", "a replica acknowledges what is durable", *WRONG),
    _row(TakesEntriesAnywhere, 0, "package page", "entries follow a place that both logs hold", *WRONG),
    _row(TruncatesWhatMatches, 0, "package page", "what matches is never truncated", *WRONG),
    _row(LateSyncsVouch, 0, "rule Truncation", "a truncation clips what is being written", consensus.DURABLE_TRUE, *WRONG),
    # Committing
    _row(CommitsBeforeSync, 0, "sync_binlog", "the primary answers for what its disk holds", *WRONG),
    _row(CountsOneTooFew, 3, "AFTER_SYNC", "semi-synchronous waits for as many replicas as asked for", ACKNOWLEDGED, *WRONG),
    # Reads, changes, switch-over
    _row(ReadsBeforeTakingOver, 0, "package page", "a primary reads once it has committed what it took over", consensus.FRESH_READ),
    _row(TwoChangesAtOnce, 3, "package page", "one change at a time", consensus.ONE_CHANGE),
    _row(HandsOverTooEarly, 6, "package page", "the heir holds the whole log", GOOD_ORDER, *WRONG),
    _row(ForgetsThatItHandedOver, 148, "package page", "who has handed over stays out of commits", GOOD_ORDER, *WRONG),
)
