"""What a connection to the etcd port does in any protocol: it takes turns, accounts for memory, and enforces timeouts.

A connection does all of its work in `_work`, which the node's scheduler runs for a bounded time, and writes to its socket once at the end.
One timer serves the connection and all of its calls, and is set only while something can time out.
"""

import asyncio
from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, cast

from mypy_extensions import mypyc_attr

from quorate.clock import Cancellable
from quorate.cluster.etcd.calls import Peer
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.resources import (
    CLOSE_TIMEOUT_MS,
    MIB,
    NEVER,
    REQUEST_TIMEOUT_MS,
    STALL_TIMEOUT_MS,
    UNPARSED_BYTES_MAX,
    Resources,
)

LARGE_REQUEST_BYTES_MAX = 16 * MIB
"""The total size of the large requests of a connection. Further ones wait by flow control."""
OUTPUT_BYTES_MAX: Final = 256 * 1024
"""A connection writes about this much to its socket in one turn at most."""
LARGE_RESPONSE_ROOM_BYTES = 128 * MIB
"""While a connection has this many unsent bytes, its unary calls have no room, because the largest response might not fit."""
SWEEP_MS_MIN: Final = 25
"""The shortest interval at which a connection checks its deadlines and timeouts."""


class _Call(Protocol):
    """What a connection needs of its calls. See life_cycle.py."""

    is_open: bool
    deadline_ms: float
    stalled_at_ms: float
    pieces: deque[bytes | memoryview] | None

    @property
    def is_uploading(self) -> bool: ...
    def admit(self, size_bytes: int) -> None: ...
    def encode_slice(self) -> None: ...
    def write_slice(self) -> None: ...
    def write_last_status(self, error: RpcError) -> None: ...
    def report_room(self) -> None: ...
    def expire(self) -> None: ...
    def cancel(self) -> None: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class Connection(asyncio.Protocol, Peer):
    """One client connection. A subclass parses `_input` into calls, which use the members that have no underscore."""

    def __init__(self, resources: Resources) -> None:
        self.at_end = []
        self.resources = resources
        self.unsent, self.received, self.uploads = resources.accounts(self, self._is_unread, self._is_uploading)
        self.output = bytearray()
        self.calls: dict[_Call, None] = {}
        self.sending: dict[_Call, None] = {}
        """The calls that have encoded responses to write, in round-robin order."""
        self.encoding: dict[_Call, None] = {}
        """The calls that have a large response to encode."""
        self.awaiting_admission: dict[_Call, int] = {}
        """The calls that wait for permission to send a large request, and the request's size."""
        self.awaiting_room: dict[_Call, None] = {}
        """The unary calls that wait until the connection has room for a large response."""
        self.now_ms = resources.timing.now_ms()
        """The time at which the last turn began."""
        self._share = resources.scheduler.join(self)
        self._due: deque[Callable[[], object]] = deque()
        self._input = b""
        self._charged_input_bytes = self._buffered_bytes = 0
        self._is_serving = self._is_reading = True
        self._is_scheduled = self._may_parse = False
        self._input_due_ms = self._next_sweep_ms = NEVER
        self._blocked_since_ms: int | None = None
        """The time since which the socket's buffer has been full."""
        self._timer: Cancellable | None = None

    @abstractmethod
    def _parse(self, end_s: float) -> bool:
        """Handles the input, and returns True if the scheduler's time reached `end_s` first."""

    @abstractmethod
    def _input_bytes(self) -> int:
        """Returns the memory to charge for the input that belongs to no call yet."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._expect_input(self.now_ms + REQUEST_TIMEOUT_MS)

    def data_received(self, data: bytes) -> None:
        if self._is_serving:
            self._input += data
            self._may_parse = True
            if not self._is_scheduled:
                self._is_scheduled = True
                self.resources.scheduler.call(self._work, self._share)
            if self._input:
                self._limit_input()

    def _limit_input(self) -> None:
        if not self._is_serving or self.transport.is_closing():
            return
        if self._is_reading != (len(self._input) <= UNPARSED_BYTES_MAX):
            self._is_reading = not self._is_reading
            (self.transport.resume_reading if self._is_reading else self.transport.pause_reading)()
        if added_bytes := self._input_bytes() - self._charged_input_bytes:
            self._charged_input_bytes += added_bytes
            if not self.received.resize(self.received.used_bytes + added_bytes):
                self.received.evict()

    def pause_writing(self) -> None:
        self._blocked_since_ms = self.resources.timing.now_ms()
        self.sweep_by(self._blocked_since_ms + STALL_TIMEOUT_MS)
        if self.unsent.take(size_bytes := self.transport.get_write_buffer_size()):
            self._buffered_bytes = size_bytes
        elif self._is_serving:
            self.transport.abort()

    def resume_writing(self) -> None:
        self.unsent.release(self._buffered_bytes)
        self._blocked_since_ms, self._buffered_bytes = None, 0
        self._expect_input(max(self._input_due_ms, self.resources.timing.now_ms() + REQUEST_TIMEOUT_MS))
        self.schedule()

    def can_write(self) -> bool:
        return self._blocked_since_ms is None and len(self.output) < OUTPUT_BYTES_MAX

    def _can_send(self) -> bool:
        return bool(self.sending) and self.can_write()

    def _is_unread(self) -> bool:
        return self._blocked_since_ms is not None or (not self._can_send() and any(call.pieces for call in self.calls))

    def _is_uploading(self) -> bool:
        return not self._is_scheduled and any(call.is_uploading for call in self.calls)

    def has_room_for_large_response(self) -> bool:
        return self.unsent.used_bytes < LARGE_RESPONSE_ROOM_BYTES and not self.encoding

    def admit_large_requests(self) -> None:
        while self.awaiting_admission:
            call, size_bytes = next(iter(self.awaiting_admission.items()))
            if self.uploads.used_bytes + size_bytes > LARGE_REQUEST_BYTES_MAX:
                return
            if not self.uploads.has_room(size_bytes):
                self.uploads.when_room(self.admit_large_requests, size_bytes)
                return
            del self.awaiting_admission[call]
            self.uploads.take(size_bytes)
            call.admit(size_bytes)

    # Turns

    def schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self.resources.scheduler.add(self._work, self)

    def resume_parsing(self) -> None:
        self._may_parse = True
        self.schedule()

    def defer(self, callback: Callable[[], object]) -> None:
        """Runs a callback later, so that callbacks neither run within a method of `Call` nor all in one turn."""
        self._due.append(callback)
        self.schedule()

    def _work(self) -> None:
        """Makes progress with each kind of work, until nothing is left or the turn ends."""
        self.now_ms = self.resources.timing.now_ms()
        try:
            # Nothing is parsed while the client does not read from its socket, so the answers to pings cannot accumulate.
            if self._may_parse and self._blocked_since_ms is None:
                self._may_parse = self._parse(self.resources.scheduler.end_s())
                self._limit_input()
            if self._due:
                self._repeat(lambda: self._due, lambda: self._due.popleft()())
            if self.encoding:
                self._repeat(lambda: self.encoding, lambda: next(iter(self.encoding)).encode_slice())
            if self.sending:
                self._repeat(self._can_send, lambda: next(iter(self.sending)).write_slice())
            if self.awaiting_room and self.has_room_for_large_response():
                self._due.extend(call.report_room for call in self.awaiting_room)
                self.awaiting_room.clear()
        except Exception:
            self.close("internal error; see the node's log")
            raise
        finally:
            if self.output:
                self._flush()
            self._is_scheduled = False
            if (self._may_parse and self._blocked_since_ms is None) or self._due or self.encoding or (self.sending and self._can_send()):
                self.schedule()

    def _repeat(self, has_work: Callable[[], object], step: Callable[[], object]) -> None:
        scheduler = self.resources.scheduler
        end_s = scheduler.end_s()
        while has_work():
            step()
            if scheduler.now_s() >= end_s:
                return

    def _flush(self) -> None:
        data = bytes(self.output)
        self.output.clear()
        if data and self._is_serving and not self.transport.is_closing():
            self.transport.write(data)

    # Timeouts

    def _expect_input(self, by_ms: float) -> None:
        self._input_due_ms = by_ms
        self.sweep_by(by_ms)

    def sweep_by(self, when_ms: float) -> None:
        """Makes sure that the timeouts are checked at about the given time, or earlier."""
        if when_ms < self._next_sweep_ms - SWEEP_MS_MIN and self._is_serving:
            now_ms = self.resources.timing.now_ms()
            self._next_sweep_ms = max(when_ms, now_ms + SWEEP_MS_MIN)
            self._set_timer(self.resources.timing.call_later(int(self._next_sweep_ms - now_ms) + 1, partial(self.defer, self._sweep)))

    def _set_timer(self, timer: Cancellable | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _sweep(self) -> None:
        """Ends the calls that have timed out, and closes the connection if the client has stalled."""
        self._next_sweep_ms = NEVER
        next_ms = self._input_due_ms if self._blocked_since_ms is None else self._blocked_since_ms + STALL_TIMEOUT_MS
        if next_ms <= self.now_ms:
            self.close(f"timed out while waiting for the client to {'send' if self._blocked_since_ms is None else 'read'}")
        for call in self.calls:
            due_ms = call.deadline_ms if call.deadline_ms < call.stalled_at_ms else call.stalled_at_ms
            if due_ms <= self.now_ms:
                self._due.append(call.expire)
            elif due_ms < next_ms:
                next_ms = due_ms
        self.sweep_by(next_ms)

    # The end

    @property
    def is_busy(self) -> bool:
        return bool(self.calls) or (self._is_scheduled and bool(self._input))

    def close(self, reason: str) -> None:
        if self._is_serving:
            error = RpcError(Code.UNAVAILABLE, reason)
            for call in self.calls:
                call.write_last_status(error)
            self._write_last_bytes(reason)
        self._shut_down()

    def _write_last_bytes(self, reason: str) -> None:
        """Tells the client why the connection closes, if the protocol has a way."""

    def _shut_down(self, within_ms: int = CLOSE_TIMEOUT_MS) -> None:
        """Closes the socket once the client has read the output, or after the given time."""
        if self._is_serving:
            self._flush()
            self._stop_serving()
            self.transport.close()
        if self._timer is not None:  # Otherwise, the connection is already lost.
            self._set_timer(self.resources.timing.call_later(within_ms, self.transport.abort))

    def connection_lost(self, error: Exception | None) -> None:
        self._stop_serving()
        self._set_timer(None)
        while self.at_end:
            self.defer(self.at_end.pop(0))
        self.resources.scheduler.leave(self._share)

    def _stop_serving(self) -> None:
        if self._is_serving:
            self._is_serving, self._input = False, b""
            for account in self.received, self.uploads, self.unsent:
                account.close()
            for waiting in self.awaiting_admission, self.encoding, self.sending:
                waiting.clear()
            for call in self.calls:
                call.is_open = False
                self.defer(call.cancel)
            self.calls.clear()
