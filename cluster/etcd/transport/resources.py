"""Shares the time of the event loop and a bounded amount of memory among the connections of the etcd port.

However many connections are busy, the port gives the loop back after about `TURN_S_MAX`, so it does not delay heartbeats.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from quorate import logs
from quorate.clock import Timing, perf_counter
from quorate.cluster.etcd.calls import Api, Peer
from quorate.cluster.etcd.status import Code, RpcError

MIB = 1024 * 1024
TURN_S_MAX = 0.005
"""The time after which the port stops working in one turn of the loop. It is long enough to batch about a hundred requests."""
PHASE_S_MIN = 0.001
"""The time that a job gets for each kind of work even if the turn is over, so that one kind cannot starve the others."""
WAKE_S = 0.0001
"""The least time that is charged for waking a task, whose work happens after the port's turn and so cannot be measured."""
MESSAGE_BYTES_MAX = 2 * MIB
"""The maximum size of a request, before and after decompression. It is etcd's bound: 1.5 MiB of data, and room for the encoding."""
MESSAGES_PER_RECEIVE_MAX = 16
"""The maximum number of requests that one `Call.receive` returns."""
RECEIVE_S = 0.0003
"""The time that is charged for serving them."""
CONNECTION_RECEIVED_BYTES_MAX, PORT_RECEIVED_BYTES_MAX = 64 * MIB, 256 * MIB
"""The bounds on the memory for open calls and their requests, whether complete or partial."""
CONNECTION_UNSENT_BYTES_MAX, PORT_UNSENT_BYTES_MAX = 384 * MIB, 768 * MIB
"""The bounds on responses that clients have not read yet. The largest response has 256 MiB, which JSON enlarges by a third."""
ROOM_BYTES = 256 * 1024
"""A call has no room while it has this many unsent bytes."""
REQUEST_TIMEOUT_MS = 30_000
"""The time that a client has to finish a preface, a frame or a request that it has begun."""
STALL_TIMEOUT_MS = 60_000
"""A client that does not read from its socket for this long is disconnected. An ended call whose responses it does not read is reset."""
CLOSE_TIMEOUT_MS = 500
"""The time that a client has to read the last bytes of a connection that is closing."""
UNPARSED_BYTES_MAX = 128 * 1024
"""A connection stops reading from its socket while it has more unparsed bytes than this."""


def deadline_exceeded() -> RpcError:
    return RpcError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")


def message_too_large(size_bytes: int) -> RpcError:
    """Returns gRPC's error for a request above `MESSAGE_BYTES_MAX`, whose text some clients match."""
    return RpcError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {MESSAGE_BYTES_MAX})")


def response_dropped(*, is_stream: bool) -> RpcError:
    """Returns the error for a response that does not fit into the budget. Clients resume a stream that ends with Unavailable."""
    code = Code.UNAVAILABLE if is_stream else Code.RESOURCE_EXHAUSTED
    return RpcError(code, "the response was dropped because too many responses are unread; the request may have taken effect")


class Scheduler:
    """Runs jobs in order, for a bounded time in each turn of the event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self._charged_s = 0.0
        self._turn_end_s = 0.0

    def now_s(self) -> float:
        """Returns the time, including the work that has been charged in advance in this turn."""
        return perf_counter() + self._charged_s

    def end_s(self) -> float:
        """Returns the value of `now_s` at which the running job has to stop one kind of work. If more is left, it adds itself again."""
        return max(self._turn_end_s, self.now_s() + PHASE_S_MIN)

    def add(self, job: Callable[[], None]) -> None:
        self._jobs.append(job)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    def wake(self, waiter: "asyncio.Future[None]", work_s: float = 0.0) -> None:
        """Wakes the task that awaits `waiter`, and charges the present turn for the task's work."""
        if not waiter.done():
            waiter.set_result(None)
            self._charged_s += WAKE_S + work_s

    async def turn(self, work_s: float = 0.0) -> None:
        """Waits until the calling task may do one slice of work, which it expects to take at most `work_s`."""
        waiter: asyncio.Future[None] = self._loop.create_future()
        self.add(lambda: self.wake(waiter, work_s))
        await waiter

    def _run(self) -> None:
        self._charged_s, self._turn_end_s = 0.0, perf_counter() + TURN_S_MAX
        try:
            self._jobs.popleft()()
            while self._jobs and self.now_s() < self._turn_end_s:
                self._jobs.popleft()()
        finally:
            self._is_scheduled = bool(self._jobs)
            if self._is_scheduled:
                self._loop.call_soon(self._run)


class Budget:
    """A bound on the bytes of one kind, for each connection and for all of them together."""

    def __init__(self, what: str, connection_bytes_max: int, port_bytes_max: int) -> None:
        self.what = what
        self.connection_bytes_max = connection_bytes_max
        self.port_bytes_max = port_bytes_max
        self.used_bytes = 0
        self.accounts: dict[Account, Peer] = {}


class Account:
    """One connection's part of a budget."""

    __slots__ = ("_budget", "_bytes_max", "used_bytes")

    def __init__(self, budget: Budget, peer: Peer) -> None:
        self._budget = budget
        self._bytes_max = budget.connection_bytes_max
        self.used_bytes = 0
        budget.accounts[self] = peer

    def take(self, size_bytes: int) -> bool:
        """Reserves bytes, or returns False if they do not fit.

        If the port's budget is exhausted, a connection that uses more than this one is closed, so that no client can lock the others out.
        """
        budget, wanted_bytes = self._budget, self.used_bytes + size_bytes
        if wanted_bytes > self._bytes_max:
            return False
        if budget.used_bytes + size_bytes > budget.port_bytes_max:
            largest = max(budget.accounts, key=lambda account: account.used_bytes)
            if largest.used_bytes <= wanted_bytes:
                return False
            peer = budget.accounts[largest]
            largest.close()
            logs.logger().warning("closed an etcd connection", reason=f"it holds the most {budget.what}")
            peer.close(f"the connection holds too many {budget.what}")
        self.used_bytes = wanted_bytes
        budget.used_bytes += size_bytes
        return True

    def release(self, size_bytes: int) -> None:
        if self._bytes_max >= 0:
            self.used_bytes -= size_bytes
            self._budget.used_bytes -= size_bytes

    def close(self) -> None:
        """Releases everything. From then on, nothing fits and `release` has no effect."""
        self.release(self.used_bytes)
        self._bytes_max = -1
        self._budget.accounts.pop(self, None)


class Resources:
    """What the connections of one port share."""

    def __init__(self, api: Api, timing: Timing) -> None:
        self.api = api
        self.timing = timing
        self.scheduler = Scheduler()
        self.received = Budget("bytes of requests", CONNECTION_RECEIVED_BYTES_MAX, PORT_RECEIVED_BYTES_MAX)
        self.unsent = Budget("bytes of unread responses", CONNECTION_UNSENT_BYTES_MAX, PORT_UNSENT_BYTES_MAX)
