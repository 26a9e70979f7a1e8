"""The server's end of a client connection, which works only within its share of the node's time and memory.

Requests are served as they arrive while the iteration of the event loop has time left, and otherwise in a job of the scheduler. What waits
is kept as plain bytes, because a decoder's objects can be a thousand times larger than their encoding.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from typing import Any, Final, final

import msgpack
from mypy_extensions import mypyc_attr

from quorate.cluster.scheduler import URGENT
from quorate.cluster.wire.budgets import Account, Budgets
from quorate.cluster.wire.request_limits import too_large
from quorate.cluster.wire.stream import BUSY_ID, DECODER_BYTES, INVALID_DATA, WRITE_HIGH_WATER, Stream, StreamFlusher
from quorate.errors import Overloaded, QuorateError, TooLarge

CLIENT_ELEMENTS_MAX: Final = 256
"""The maximum number of elements in an array or map in a client frame. Methods have few parameters, and commands are bytes.

The decoder allocates as many elements as a header declares, and arrays can nest a thousand levels deep. Without this limit, 5 KB of headers
could allocate 80 MB.
"""
CLIENT_VALUES_MAX: Final = 16_384
"""The maximum number of elements in all arrays and maps of a frame above DECODER_BYTES together. It bounds the time to decode it."""
CHUNK_BYTES = 64 << 10
"""The most that is passed to the transport at once. A TLS transport does not report all that it holds, and its buffers never shrink."""
UNCOUNTED_BYTES: Final = 4 << 10
"""The amount of unsent data up to which a connection is not charged."""
TLS_READ_AHEAD_BYTES: Final = 512 << 10
"""The amount of data that a TLS transport continues to read after it has been paused."""
FLUSHES_MAX: Final = 256
"""The number of sockets that are written together. Further connections write in jobs."""
WAITING_MAX, WAITING_BYTES = 256, 512
"""The number of postponed responses at which a connection stops decoding requests, and the memory that is charged for each."""
PARTS_S: Final = 0.002
"""The time for the writes of a split batch in one turn. It is enough for a whole batch of ordinary writes."""
BUSY_S, BUSY_FRAME = 0.4, msgpack.packb((1, BUSY_ID, None, None))
"""The time after which a client whose requests have not been decoded gets a sign of life, and that sign."""
READ_AHEAD_BYTES: Final = 1 << 10
"""The amount of waiting requests up to which a connection is still read. Its pings then show when it needs a sign of life. Sending one to
each of thousands of waiting clients at every interval would leave no time for their requests.
"""
RENEWAL_MARK: Final = msgpack.packb("keep_alive")
"""The bytes that reveal a lease renewal before it is decoded. It is served early, with the few requests before it, because a turn can be
seconds away after a failover. Other data with these bytes gains only a part of the time of one class.
"""
LINGER_S: Final = 0.25
"""The delay between refusing a frame and closing its connection."""

_LIMITS: dict[str, Any] = {"max_array_len": CLIENT_ELEMENTS_MAX, "max_map_len": CLIENT_ELEMENTS_MAX}
_spare_decoders: list[msgpack.Unpacker] = []
"""Empty decoders, at most one for each thread that runs a node. A decoder takes ten times as much memory as a connection."""


@mypyc_attr(allow_interpreted_subclasses=True)
class PacedStream(Stream):
    """A stream that is subject to the scheduler and the memory budgets of a node."""

    __slots__ = (  # Python accesses attributes more slowly if an object's dictionary has more than 30.
        "_chunks",
        "_deferred",
        "_due",
        "_held",
        "_held_bytes",
        "_input",
        "_is_half_closed",
        "_is_incomplete",
        "_is_reading",
        "_is_reassuring",
        "_is_scheduled",
        "_is_silent",
        "_parts",
        "_received",
        "_refusal",
        "_scanned_bytes",
        "_scanner",
        "_scheduler",
        "_share",
        "_unsent",
        "_upload",
    )

    def __init__(self, budgets: Budgets, frame_size_max: int, outbox: StreamFlusher | None) -> None:
        super().__init__(frame_size_max=frame_size_max, outbox=outbox)
        self._scheduler = budgets.scheduler
        self._share = budgets.scheduler.join(self)
        self._unsent = Account(budgets.unsent, self, self.abort, lambda: self._paused)
        self._received = Account(budgets.received, self, self._refuse_as_overload)
        self._upload = Account(budgets.uploads, self, self._refuse_as_overload, lambda: self._is_incomplete or not self._takes_requests())
        self._input = bytearray()
        self._is_incomplete = False
        """True if the input is known to be only the beginning of a frame."""
        self._scanner: msgpack.Unpacker | None = None
        """Finds the end of a large frame, without creating objects."""
        self._scanned_bytes = 0
        self._refusal = ""
        """The reason why all further input is discarded."""
        self._chunks: deque[bytes] = deque()
        self._parts: deque[Callable[[], None]] = deque()
        self._due: deque[Callable[[], None]] = deque()
        self._deferred: deque[Callable[[], object]] = deque()
        self._held: dict[int, int] = {}
        """The size of the requests that are charged until their response, by request ID."""
        self._held_bytes = 0
        self._is_scheduled = False
        self._is_reading = True
        self._is_reassuring = self._is_silent = self._is_half_closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(high=UNCOUNTED_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        self._discard("the connection is closed")
        super().connection_lost(exc)
        if self._share.is_connection:
            self._scheduler.leave(self._share)

    def close(self, because: str) -> Any:
        self.flush()
        while self._chunks and self.is_open:  # They stay charged until the connection is lost.
            self._write(self._chunks.popleft())
        self._discard_input(because)
        super().close(because)

    def abort(self, because: str) -> None:
        super().abort(because)
        self._discard(because)

    def _discard(self, because: str) -> None:
        self._discard_input(because)
        for queue in self._outgoing, self._chunks, self._due, self._deferred:
            queue.clear()
        self._unsent.close()

    def _discard_input(self, because: str) -> None:
        self._refusal, self._input, self._scanner = because, bytearray(), None
        self._parts.clear()
        self._received.close()
        self._upload.close()

    # Scheduling

    @property
    def takes_more(self) -> bool:
        """True if both this connection and the node have room for more unsent data."""
        return not self._paused and self._outgoing_size < WRITE_HIGH_WATER and self._unsent.has_room()

    @property
    def _has_input(self) -> bool:
        """True if bytes have arrived that are not decoded yet."""
        return bool(self._input)

    @property
    def unsent(self) -> Account:
        """:meta private:"""
        return self._unsent

    def _give_priority(self) -> None:
        """Serves this connection's requests as they arrive, however many other connections wait."""
        self._share.rank = URGENT

    def defer(self, work: Callable[[], object]) -> None:
        """Queues a callback that sends data. The callback runs once `takes_more` is true, and is dropped if the connection closes. The
        caller must limit the number of queued callbacks.
        """
        if self._transport is not None:
            self._deferred.append(work)
            self._schedule()

    def in_turn[T](self, answer: Callable[[T], None], requests: Iterator[T]) -> None:
        """Answers requests in this connection's share of time. `answer` may send small responses even if the node has no room.

        :meta private:
        """
        if self._transport is None:
            return
        if not (self._is_scheduled or self._paused) and (end_s := self._scheduler.begin(self._share)):
            for request in requests:
                answer(request)
                if self._scheduler.work_s() >= end_s or self._outgoing_size >= WRITE_HIGH_WATER:
                    break
            self._scheduler.end(self._share)
        for request in requests:
            self._due.append(partial(answer, request))
            self._schedule()

    def serve_parts(self, parts: Iterable[Callable[[], None]] = ()) -> None:
        """Serves the parts of a request in order, in as many turns as they need, and before any later request.

        :meta private:
        """
        self._parts += parts
        end_s = self._scheduler.work_s() + PARTS_S
        while self._parts:
            self._parts.popleft()()
            if self._parts and self._scheduler.work_s() >= end_s:
                self._schedule()
                return

    def _takes_small(self) -> bool:
        return self._outgoing_size < (UNCOUNTED_BYTES if self._paused and not self._unsent.has_room() else WRITE_HIGH_WATER)

    def _takes_requests(self) -> bool:
        is_waiting = len(self._due) + len(self._deferred) + len(self._held) >= WAITING_MAX or self._held_bytes >= WRITE_HIGH_WATER
        return not is_waiting and not (self._refusal or self._parts) and self._takes_small()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.add(self._work, self)

    def _work(self) -> None:
        """Makes progress with each kind of work, until nothing is left or the time slice ends."""
        work_s, end_s = self._scheduler.work_s, self._scheduler.end_s()
        try:
            if self._parts:
                self.serve_parts()
            if self._input:
                self._serve_input(end_s)
            while self._due and self._takes_small():
                self._due.popleft()()
                if work_s() >= end_s:
                    break
            while self._deferred and self.takes_more:
                self._deferred.popleft()()
                if work_s() >= end_s:
                    break
            self.flush()
            while self._chunks and not self._paused and work_s() < end_s:
                self.flush()
        except Exception:
            self.abort("internal error; see the node's log")
            raise
        self._is_scheduled = False
        self._plan()

    def _plan(self) -> None:
        """Charges the waiting requests, decides whether to read from the socket, and arranges for the remaining work."""
        if not self.is_open:
            return
        has_requests = bool(self._input) and not self._is_incomplete
        if self._is_half_closed and not (has_requests or self._parts):
            self.close("the client has closed the connection")
            return
        if not self._refusal:
            size_bytes = len(self._input) + self._scanned_bytes
            is_held_back = self._scanner is not None and self._is_incomplete and not self._may_upload()
            if (is_held_back or has_requests) and size_bytes > DECODER_BYTES and self.transport.get_extra_info("sslcontext"):
                size_bytes += TLS_READ_AHEAD_BYTES
            waiting_bytes = self._held_bytes + WAITING_BYTES * (len(self._due) + len(self._deferred))
            if self._received.resize(waiting_bytes + (0 if self._upload.used_bytes else size_bytes)):
                self._set_reading(not (is_held_back or (has_requests and size_bytes > READ_AHEAD_BYTES)))
                if self._input and not self._is_reassuring:
                    self._is_reassuring = self._is_silent = True
                    asyncio.get_running_loop().call_later(BUSY_S, self._reassure)
            else:
                self._received.evict()
        can_serve = self._parts or (has_requests and self._takes_requests())
        if can_serve or (self._due and self._takes_small()) or (self._chunks and not self._paused):
            self._schedule()
        elif self._deferred and not self._paused:
            if self._unsent.has_room():
                self._schedule()
            else:
                self._unsent.when_room(self._schedule)

    def _reassure(self) -> None:
        """Shows a client that the node is alive while its pings wait for their turn, or behind a request that is still arriving. The client
        would otherwise reconnect and send all again.
        """
        self._is_reassuring = False
        if self._is_silent and self._input and not self._paused:
            self.send(BUSY_FRAME)
        if not (self._is_reading or self._paused):
            self._plan()

    def _may_upload(self) -> bool:
        """Returns True if more of a large frame may be read. Unless memory is plentiful, this needs a reservation for all of it."""
        size_bytes = 2 * self._frame_size_max  # The scanner has a copy.
        if self._upload.used_bytes or self._received.has_room(self._received.budget.bytes_max // 2):
            return True
        if self._upload.has_room(size_bytes):
            return self._upload.take(size_bytes)
        self._upload.when_room(self._plan, size_bytes)
        return False

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and self.is_open:
            self._is_reading = is_reading
            (self.transport.resume_reading if is_reading else self.transport.pause_reading)()

    # Receiving

    def data_received(self, data: bytes) -> None:
        if self._refusal:
            return
        size_bytes = len(data)
        self._received_bytes += size_bytes
        end_s = 0.0 if self._is_scheduled else self._scheduler.begin(self._share)
        if end_s and size_bytes <= DECODER_BYTES and not (self._input or self._paused or self._deferred or self._held):
            served_bytes = self._serve_small(data, end_s)
            if served_bytes < size_bytes and not self._refusal:
                self._input += data[served_bytes:]
                self._plan()
        else:
            self._input += data
            self._is_incomplete, self._is_silent = False, True
            self._upload.owed_bytes -= size_bytes
            if end_s:
                self._serve_input(end_s)
            elif len(self._input) <= READ_AHEAD_BYTES and RENEWAL_MARK in data:
                self._scheduler.add_urgent(self._serve_early)
            self._plan()
        if end_s:
            self._scheduler.end(self._share)

    def _serve_early(self) -> None:
        if len(self._input) <= READ_AHEAD_BYTES:
            self._serve_input(self._scheduler.end_s())
            self._plan()

    def eof_received(self) -> bool:
        """Keeps the connection until the requests that wait for their turn have been served. TLS has no half-closed connections."""
        self._is_half_closed = bool(self._input) and not self._is_incomplete and not self.transport.get_extra_info("sslcontext")
        return self._is_half_closed

    def _serve_input(self, end_s: float) -> None:
        while self._input and not self._is_incomplete and self._takes_requests():
            if self._scanner is None and (served_bytes := self._serve_small(self._input[:DECODER_BYTES], end_s)):
                del self._input[:served_bytes]
            elif len(self._input) >= DECODER_BYTES:
                self._serve_large()
            if self._scheduler.work_s() >= end_s:
                return

    @final
    def _serve_small(self, data: bytes | bytearray, end_s: float) -> int:
        """Serves whole frames until the time slice ends, and returns their size."""
        try:
            decoder = _spare_decoders.pop()
        except IndexError:
            decoder = msgpack.Unpacker(read_size=DECODER_BYTES, max_buffer_size=0, **_LIMITS)
        start, served_bytes = decoder.tell(), 0
        try:
            decoder.feed(data)
            for frame in decoder:
                served_bytes = decoder.tell() - start
                self._on_frame(frame)
                if served_bytes == len(data):
                    _spare_decoders.append(decoder)
                    break
                if self._scheduler.work_s() >= end_s or self._refusal or self._parts or self._outgoing_size >= WRITE_HIGH_WATER:
                    break
            else:
                self._is_incomplete = len(data) < DECODER_BYTES
        except INVALID_DATA as error:
            self._on_invalid(data, error)
        return served_bytes

    def _serve_large(self) -> None:
        """Looks for the end of the first frame in some more of the input, and serves the frame if it is whole."""
        scanner = self._scanner = self._scanner or msgpack.Unpacker(read_size=DECODER_BYTES, max_buffer_size=self._frame_size_max)
        start = self._scanned_bytes
        self._scanned_bytes = min(start + 2 * DECODER_BYTES, len(self._input), self._frame_size_max)
        try:
            scanner.feed(self._input[start : self._scanned_bytes])
            scanner.skip()
            frame = _decode_large(memoryview(self._input)[: scanner.tell()])
            self._input, self._scanner, self._scanned_bytes = self._input[scanner.tell() :], None, 0
            self._upload.resize(0)
            self._on_frame(frame)
        except msgpack.OutOfData:
            self._is_incomplete = self._scanned_bytes == len(self._input)
            if self._scanned_bytes == self._frame_size_max:
                self._refuse(too_large("the request", self._frame_size_max))
        except TooLarge as error:
            self._refuse(error)
        except INVALID_DATA as error:
            self._on_invalid(b"", error)

    def _refuse_as_overload(self, reason: str) -> None:
        self._refuse(Overloaded(f"{reason}; retry later"))

    def _refuse(self, error: QuorateError) -> None:
        """Fails the first request that has not been served, and closes the connection shortly afterwards.

        Closing the connection while the client is still sending would reset it, and the client would lose the response.
        """
        if self._scanner is not None:  # Otherwise, the input may begin with a request that is being served.
            self._on_refused(self._input, error)
        self._discard_input(error.message)
        self._due.clear()
        self._deferred.clear()
        self._set_reading(True)
        asyncio.get_running_loop().call_later(LINGER_S, self._scheduler.add, partial(self.close, error.message), self)

    def _on_refused(self, frame: bytearray, error: QuorateError) -> None:
        raise NotImplementedError

    # Sending

    def send(self, frame: bytes) -> None:
        if self._transport is None or self._loop is None:
            return
        if not self._outgoing:
            self._is_silent = False
            if len(self._outbox.streams) < FLUSHES_MAX:
                self._outbox.add(self, self._loop)
            else:  # The connection's own turn could come after the requests of thousands of others.
                self._scheduler.add(self.flush, self._outbox)
        self._outgoing.append(frame)
        self._outgoing_size += len(frame)
        if self._outgoing_size > UNCOUNTED_BYTES:
            self._charge_unsent()

    def _charge_unsent(self) -> None:
        if not self.is_open:
            self._outgoing.clear()
        elif not self._unsent.resize(self.unsent_size if self._paused else self._outgoing_size):
            self._unsent.evict()

    def flush(self) -> None:
        """Writes one chunk of the queued frames. The scheduler writes the rest."""
        data = b"".join(self._outgoing)
        self._outgoing.clear()
        if self._outgoing_size <= UNCOUNTED_BYTES and not (self._chunks or self._paused):
            if data:
                self._outgoing_size = 0
                self._write(data)
            return
        if self._chunks and len(self._chunks[-1]) < UNCOUNTED_BYTES:
            data = self._chunks.pop() + data
        self._chunks += [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
        if self._chunks and not self._paused:
            self._outgoing_size -= len(self._chunks[0])
            self._write(self._chunks.popleft())
            if self._chunks or self._due or self._deferred or self._input:
                self._schedule()
        self._charge_unsent()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        if self.is_open:
            self._unsent.resize(min(self._unsent.used_bytes, self._outgoing_size if self._chunks else 0))
        self._schedule()


def _decode_large(frame: memoryview) -> object:
    """Decodes a frame after a pass that counts its values and keeps none of them."""
    left_count = CLIENT_VALUES_MAX

    def count(values: Sized) -> None:
        nonlocal left_count
        left_count -= len(values)
        if left_count < 0:
            raise TooLarge(f"the request has more than {CLIENT_VALUES_MAX} values; encode large data as bytes")

    msgpack.unpackb(frame, raw=True, list_hook=count, object_pairs_hook=count, ext_hook=slice, timestamp=1, **_LIMITS)
    return msgpack.unpackb(frame, **_LIMITS)
