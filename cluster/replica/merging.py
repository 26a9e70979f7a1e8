"""Merges the small puts that separate clients send during one turn into one log entry (wire/batches.py).

Invariant: a collected write is proposed before any later write of a client, and at the latest in the turn that would have sent it.
"""

from collections.abc import Callable

from quorate.cluster.replica.reading import WriteResponder
from quorate.cluster.wire.batches import WRITE_COUNT_MAX, decode_results, encode_merged
from quorate.errors import QuorateError


class WriteMerger:
    """Collects writes that have passed all checks. `propose` gets a responder, a request ID, an entry's data and its memory size."""

    def __init__(self, propose: Callable[[WriteResponder, int, bytes, int], None]) -> None:
        self._propose = propose
        self._callers: list[tuple[WriteResponder, int]] = []
        self._envelopes: list[bytes] = []
        self._size = 0

    def add(self, responder: WriteResponder, request_id: int, envelope: bytes, size: int) -> None:
        self._callers.append((responder, request_id))
        self._envelopes.append(envelope)
        self._size += size
        if len(self._envelopes) == WRITE_COUNT_MAX:
            self.flush()

    def flush(self) -> None:
        """Proposes the collected writes. A single write keeps its own form."""
        if self._callers:
            callers, envelopes, size = self._take()
            if len(callers) == 1:
                self._propose(*callers[0], envelopes[0], size)
            else:
                self._propose(_MergedResponder(callers), 0, encode_merged(envelopes), size)

    def fail_all(self, error: QuorateError) -> None:
        """Refuses the collected writes. None of them has had any effect."""
        _MergedResponder(self._take()[0]).fail(0, error)

    def _take(self) -> tuple[list[tuple[WriteResponder, int]], list[bytes], int]:
        taken = self._callers, self._envelopes, self._size
        self._callers, self._envelopes, self._size = [], [], 0
        return taken


class _MergedResponder:
    """Passes the outcome of a merged entry to the callers of its writes."""

    __slots__ = ("_callers",)

    def __init__(self, callers: list[tuple[WriteResponder, int]]) -> None:
        self._callers = callers

    def reply(self, request_id: int, result: object) -> None:
        assert type(result) is bytes, result
        for (responder, write_id), each in zip(self._callers, decode_results(result), strict=True):
            responder.reply(write_id, each)

    def fail(self, request_id: int, error: QuorateError) -> None:
        for responder, write_id in self._callers:
            responder.fail(write_id, error)
