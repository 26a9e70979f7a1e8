"""Checks the exactly-once semantics of client sessions against the committed log (Ongaro's thesis, section 6.3).

Each command, identified by its session and sequence number, takes effect once. The command's response is the same on every node and for
every duplicate. A session ends only through a log entry.
"""

from quorate.protocols.core import Entry
from quorate.protocols.shared.sessions import CLOSE, EXPIRE, IN_SESSION, TOUCH, Status
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.invariants.envelopes import Envelope, read

SAME_RESULT = "an entry has the same result on every node"
EFFECT_ONCE = "a retried command takes effect at most once"
SAME_ANSWER = "every retry of a command returns the same result"
ENDS_BY_ENTRY = "only a log entry can end a session"


class ExactlyOnce:
    """The checker for exactly-once semantics. It records the result of each log entry and derives the state of each session from those
    results.
    """

    def __init__(self) -> None:
        self._results: dict[int, bytes] = {}
        self._effects: dict[tuple[int, int], int] = {}
        self._responses: dict[tuple[int, int], bytes] = {}
        self._last: dict[int, int] = {}
        """The index of the last entry of each open session."""
        self.counts: dict[str, int] = {}
        """The number of occurrences of each session edge case."""

    def applied(self, who: object, entry: Entry, result: bytes, took_effect: bool) -> None:
        """Called when a node has applied `entry`. Entries arrive in log order, and many nodes can report the same entry."""
        index = entry.index
        known = self._results.get(index)
        if known is None:
            self._results[index] = result
            envelope = read(entry.data)
            if envelope is not None:
                self._check_first_result(who, index, envelope, result, took_effect)
        elif known != result:
            raise Violation(
                SAME_RESULT,
                f"{who} applies the entry at index {index} with the result {result!r}, but the same entry earlier produced {known!r}",
            )

    def _check_first_result(self, who: object, index: int, envelope: Envelope, result: bytes, took_effect: bool) -> None:
        session, status = envelope.session, result[0]
        if status == Status.OPENED:
            self._last[int.from_bytes(result[1:9], "little")] = index
        if status == Status.EXPIRED and session in self._last:
            raise Violation(
                ENDS_BY_ENTRY, f"{who} reports session {session} as expired at index {index}, but no log entry has ended that session"
            )
        match envelope.kind:
            case _ if session not in self._last:
                if envelope.kind == IN_SESSION:
                    self._count("a command after its session's end")
                if took_effect and envelope.kind == IN_SESSION:
                    raise Violation(
                        ENDS_BY_ENTRY, f"{who} applies a command of session {session} at index {index}, after the session ended"
                    )
            case k if k == IN_SESSION:
                self._last[session] = index
                self._command(who, index, envelope, result, took_effect)
            case k if k == TOUCH:
                self._last[session] = index
            case k if k == CLOSE or (k == EXPIRE and self._last[session] == envelope.last_index):
                self._count("a session's end")
                del self._last[session]

    def _command(self, who: object, index: int, envelope: Envelope, result: bytes, took_effect: bool) -> None:
        name = (envelope.session, envelope.sequence)
        if took_effect and self._effects.setdefault(name, index) != index:
            raise Violation(
                EFFECT_ONCE, f"{who} applies {name} at index {index}, but it already took effect at index {self._effects[name]}"
            )
        if result[0] == Status.STALE:
            self._count("a copy below its session's mark")
        elif result[0] == Status.DONE:
            if not took_effect:
                self._count("a copy answered again")
            known = self._responses.setdefault(name, result)
            if known != result:
                raise Violation(
                    SAME_ANSWER, f"{who} returns {result!r} for {name} at index {index}, but the earlier response was {known!r}"
                )

    def _count(self, what: str) -> None:
        self.counts[what] = self.counts.get(what, 0) + 1
