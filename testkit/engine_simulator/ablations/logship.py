"""Ablations of the safeguards of log shipping.

Each ablation overrides one method of `Rules`, and has a seed with which the standard random workload finds the resulting violation.

`Rules.commit_to_believe` has no ablation, because 150 standard seeds did not detect the removal of that safeguard. It matters only when the
entries in a message end before the point where the logs diverge, which is rare.

FOR TESTS ONLY: no node configuration can enable this code.
"""

from collections.abc import Sequence
from functools import partial

from quorate.protocols.core import Configuration, Entry, NodeId
from quorate.protocols.logship import Logship, Rules
from quorate.protocols.shared.log import Log
from quorate.testkit.engine_simulator.ablations.raft import WRONG_LOG
from quorate.testkit.engine_simulator.ablations.row import AblationRow, make_row
from quorate.testkit.engine_simulator.engines.logship_view import LOGSHIP
from quorate.testkit.engine_simulator.invariants import consensus
from quorate.testkit.engine_simulator.invariants.logship import ACKNOWLEDGED, LOSSLESS_SWITCHOVER, ONE_PRIMARY, PREFIX, PRIMARY_HOLDS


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
    """Makes a primary adopt a newer generation as its own instead of stepping down."""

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

ROWS: tuple[AblationRow, ...] = (
    # Generations
    _row(
        GenerationNotPersisted,
        0,
        "protocols/logship",
        "a node persists the generation and the primary that it follows",
        consensus.TERM_GROWS,
        consensus.ONE_VOTE,
        *WRONG,
    ),
    _row(LeadsBeforeItsGenerationIsDurable, 5, "interface: Sends", "a primary sends nothing until its generation is durable", *WRONG),
    _row(ListensToOlderGenerations, 0, "protocols/logship", "messages from older generations are ignored", consensus.ONE_VOTE, *WRONG),
    _row(DoesNotStepDown, 0, "protocols/logship", "a primary steps down when it learns of a newer generation", consensus.ONE_VOTE, *WRONG),
    # Shipping
    _row(ShipsBeforeSync, 0, "sync_binlog", "the primary ships only entries that are durable on its own disk", *WRONG),
    _row(AcknowledgesBeforeSync, 0, "sync_relay_log", "a replica acknowledges only durable entries", *WRONG),
    _row(TakesEntriesAnywhere, 0, "protocols/logship", "entries are accepted only after a position at which both logs match", *WRONG),
    _row(TruncatesWhatMatches, 0, "protocols/logship", "matching entries are never truncated", *WRONG),
    _row(
        LateSyncsVouch, 0, "interface: Truncation", "a truncation also applies to writes that are in flight", consensus.DURABLE_TRUE, *WRONG
    ),
    # Committing
    _row(CommitsBeforeSync, 0, "sync_binlog", "the primary commits only entries that are durable on its own disk", *WRONG),
    _row(CountsOneTooFew, 3, "AFTER_SYNC", "semi-synchronous mode waits for the configured number of replicas", ACKNOWLEDGED, *WRONG),
    # Reads, membership changes and switchover
    _row(
        ReadsBeforeTakingOver,
        0,
        "protocols/logship",
        "a new primary serves reads only after committing the entries that it inherited",
        consensus.FRESH_READ,
    ),
    _row(TwoChangesAtOnce, 3, "protocols/logship", "only one membership change is in progress at a time", consensus.ONE_CHANGE),
    _row(HandsOverTooEarly, 6, "protocols/logship", "the target of a switchover holds the entire log", LOSSLESS_SWITCHOVER, *WRONG),
    _row(
        ForgetsThatItHandedOver, 148, "protocols/logship", "the old primary commits nothing after a switchover", LOSSLESS_SWITCHOVER, *WRONG
    ),
)
