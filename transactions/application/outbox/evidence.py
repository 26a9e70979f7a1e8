"""Decides whether an unclassified publisher error was caused by the message or by an outage.

A client library can raise the same exception in both cases, so the relay checks whether other messages can be published. A message is
*singled out* when it fails and a later message of the same batch is published.

Invariant: while nothing can be published, a relay attributes failures only to messages that have been singled out, plus at most one other
message.
"""

from dataclasses import dataclass, field
from enum import Enum
from errno import EHOSTUNREACH, ENETUNREACH
from itertools import count
from socket import gaierror

SUSPECT_COUNT_MAX = 20_000
"""The maximum number of failing messages that a relay tracks. It equals the number of rows that the relay examines when it claims messages.

If a message is dropped from tracking, it merely takes longer to become a dead letter.
"""
CHAIN_LENGTH_MAX = 16
"""The maximum number of chained exceptions to examine. Client libraries wrap an error a few times, and a chain may contain a cycle."""


def is_network_error(error: BaseException) -> bool:
    """Returns True if the error, or one of its causes, is a connection failure, a name lookup failure or a timeout.

    Client libraries wrap these errors in their own classes, such as httpx.ConnectError.
    """
    link: BaseException | None = error
    for _ in range(CHAIN_LENGTH_MAX):
        if link is None:
            break
        if isinstance(link, (ConnectionError, TimeoutError, gaierror)) or getattr(link, "errno", None) in (EHOSTUNREACH, ENETUNREACH):
            return True
        link = link.__cause__ or link.__context__
    return False


class Cause(Enum):
    """The likely cause of a failed attempt."""

    MESSAGE = "other messages are published while this one fails"
    ONLY_FAILURE = "no other message has failed, but none has been published either"
    OUTAGE = "several messages fail and none is published"


@dataclass
class _Suspect:
    is_singled_out: bool = False
    """True once this message has failed and a later message of the same batch has been published.

    An outage cannot cause this pattern, because at the start of an outage the earlier attempts succeed and the later ones fail.
    """
    failure_count: int = 0
    """The number of failures since the relay last published any message."""


@dataclass
class Batch:
    """The attempts to publish one batch of messages that were claimed together."""

    size: int
    failures: list[tuple[int, _Suspect]] = field(default_factory=list)
    """The failed attempts, as pairs of the attempt's index and the failure history of the message."""


class FailureClassifier:
    """Tracks the recent successes and failures of one relay. The `attempts` argument is the number of attempts after which a message
    becomes a dead letter.
    """

    def __init__(self, attempts: int) -> None:
        self._attempts = attempts
        self._indexes = count()
        self._suspects: dict[str, _Suspect] = {}
        self._failing: dict[str, _Suspect] = {}
        """The messages that have failed since the relay last published any message, by id."""
        self._unexplained: set[str] = set()
        """The ids of the failing messages for which an outage has not been ruled out (see `_Suspect.is_singled_out`)."""
        self._lookahead_depth = 1

    @property
    def failing_count(self) -> int:
        """The number of distinct messages that have failed since the last success."""
        return len(self._failing)

    def begin(self) -> int:
        """Returns the sequence number for a new attempt to publish."""
        return next(self._indexes)

    def on_published(self, id: str, batch: Batch, attempt_index: int) -> None:
        for failed_index, suspect in batch.failures:
            suspect.is_singled_out |= failed_index < attempt_index
        for suspect in self._failing.values():
            suspect.failure_count = 0
        self._suspects.pop(id, None)
        self._failing.clear()
        self._unexplained.clear()
        self._lookahead_depth = 1

    def on_failed(self, id: str, batch: Batch, attempt_index: int) -> Cause:
        is_new = id not in self._suspects
        if is_new and len(self._suspects) >= SUSPECT_COUNT_MAX:
            oldest = next(iter(self._suspects))
            del self._suspects[oldest]
            self._failing.pop(oldest, None)
            self._unexplained.discard(oldest)
        suspect = self._failing[id] = self._suspects.setdefault(id, _Suspect())
        suspect.failure_count += 1
        batch.failures.append((attempt_index, suspect))
        if not suspect.is_singled_out:
            self._unexplained.add(id)
        if not is_new and suspect.failure_count == 1:  # Another message was published between two failures of this one.
            return Cause.MESSAGE
        if len(self._unexplained) > 1 or (is_new and batch.size > 1):  # The rest of the batch may be about to fail too.
            return Cause.OUTAGE
        return Cause.MESSAGE if suspect.is_singled_out else Cause.ONLY_FAILURE

    def take_lookahead(self, id: str) -> int:
        """Returns how many of the messages queued behind this failing message may be tried now. The result is usually 0.

        Consecutive bad messages with the same key look like an outage until a message behind them is published. Trying those later messages
        is called a lookahead. It is risky, because a real outage might end during the lookahead. The earlier messages would then be wrongly
        blamed and become dead letters. The delay between lookaheads therefore doubles each time, and so does the number of messages tried.
        """
        depth, suspect = self._lookahead_depth, self._failing.get(id)
        if suspect is None or suspect.failure_count < depth * self._attempts:
            return 0
        self._lookahead_depth *= 2
        return depth
