"""The sequence numbers of the writes in a client session.

A sequence number permanently identifies one write. A write is complete once its caller has any outcome, including `Uncertain` or a
cancellation. The low-water mark is the sequence number up to which all writes are complete, and every write carries the current mark.

A write with an unknown outcome can still take effect, but only until the nodes apply a later write whose low-water mark has reached the
uncertain write's sequence number. After that, the nodes reject the uncertain write as stale. The low-water mark cannot advance past a write
that is still in flight. New writes therefore wait until the mark has reached the uncertain write. Otherwise, the deletion of an abandoned
lock key could overtake its creation, and the key would block the lock for as long as its process lives.

A snapshot of a virtual machine copies the session, and nothing notifies the copies. If they used the same sequence number, the nodes would
answer one copy's write with the other's result. Each batch therefore starts after a random gap. The nodes reject the copy that falls behind
as stale, and it opens a session of its own.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from quorate.protocols.shared.sessions import RESULTS_MAX, in_session, plain

WINDOW = RESULTS_MAX - 256
"""The maximum number of writes above a session's low-water mark. The nodes store a result for each of them."""
GAP_BITS: Final = 32
"""The size of the random gap before a batch."""


class Session:
    """An open client session. For each write, call `begin` once, then call `envelope` for every attempt to send the write, and finally call
    `end` once.
    """

    is_exactly_once = True

    def __init__(self, id: int, ttl_ms: int, rng: Random) -> None:
        self.id = id
        self.rng = rng
        self.ttl_ms = ttl_ms
        self.low_water = 0
        self.sequence = 0
        self.result_bytes = 0
        self._completed: set[int] = set()
        """The completed sequence numbers above the low-water mark."""
        self._gaps: dict[int, int] = {}
        """The lengths of the gaps above the low-water mark, by the sequence number that precedes each gap."""
        self._skipped_count = 0
        self.abandoned_sequence = 0
        self.on_room: Callable[[], None] | None = None
        """While writes are waiting for room, this is called whenever the low-water mark advances."""

    def __repr__(self) -> str:
        return f"<Session {self.id} sequence={self.sequence} low_water={self.low_water}>"

    @property
    def is_full(self) -> bool:
        return self.on_room is not None or not self.room_count

    @property
    def room_count(self) -> int:
        """The number of writes that can begin now."""
        return 0 if self.low_water < self.abandoned_sequence else WINDOW - (self.sequence - self.low_water - self._skipped_count)

    @property
    def in_flight(self) -> int:
        return self.sequence - self.low_water - self._skipped_count - len(self._completed)

    def skip(self) -> None:
        """Leaves a random number of sequence numbers unused. A call of `begin` must follow."""
        gap = self.rng.getrandbits(GAP_BITS)
        if self.low_water == self.sequence:
            self.low_water += gap
        else:
            self._gaps[self.sequence] = gap
            self._skipped_count += gap
        self.sequence += gap

    def begin(self) -> int:
        self.sequence += 1
        return self.sequence

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return in_session(self.id, sequence, self.low_water, command)

    def end(self, sequence: int, *, may_apply_later: bool = False) -> None:
        """Marks a write as complete, and advances the low-water mark over all consecutive completed writes."""
        completed = self._completed
        if sequence != self.low_water + 1:
            completed.add(sequence)
            if may_apply_later:
                self.abandoned_sequence = max(self.abandoned_sequence, sequence)
            return
        while True:
            if sequence in self._gaps:
                gap = self._gaps.pop(sequence)
                self._skipped_count -= gap
                sequence += gap
            if sequence + 1 not in completed:
                break
            sequence += 1
            completed.remove(sequence)
        self.low_water = sequence
        if self.on_room is not None:
            self.on_room()


class NoSession:
    """A stand-in for Session that is used when `exactly_once` is false. Without a session, a write with an unknown outcome cannot be
    retried.
    """

    is_exactly_once = False
    is_full = False
    in_flight = 0
    result_bytes = 0

    def skip(self) -> None:
        pass

    def begin(self) -> int:
        return 0

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return plain(command)

    def end(self, sequence: int, *, may_apply_later: bool = False) -> None:
        pass
