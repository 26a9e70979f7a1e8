"""Serves the reads of one replica once its state is recent enough, within each connection's share of time and memory."""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from quorate.cluster.scheduler import TURN_S_MAX, Scheduler
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.steps import Steps, is_steps

RESPONSES_PER_STEP: Final = 64
"""The number of waiting requests that are released or failed in one step."""
_RESPONDER: Final = itemgetter(0)


class WriteResponder(Protocol):
    """The recipient of a response, which is either a client connection or a local caller. A closed connection discards late responses.

    The return values are ignored. Compiled code would refuse a mock's if they were declared as None.
    """

    def reply(self, request_id: int, result: object) -> object: ...

    def fail(self, request_id: int, error: QuorateError) -> object: ...


class Responder(WriteResponder, Protocol):
    """A recipient that can also delay reads, whose responses can be much larger than their requests."""

    @property
    def takes_more(self) -> bool: ...

    def defer(self, work: Callable[[], None]) -> None:
        """Calls `work` once the responder can accept more responses."""


Waiter = tuple[WriteResponder, int, int]
"""A pending proposal, as a tuple of its `WriteResponder`, its request id and its memory size in bytes.

This is a plain tuple because a named tuple would be much slower to create.
"""


class Read(NamedTuple):
    """A read that is waiting for its read barrier. The `query` field holds either a function to call, or the argument for the state
    machine's `query` method. A function without side effects may return `Steps` instead of a result, and can then be called again.
    """

    responder: Responder
    request_id: int
    query: bytes | Callable[[], object]
    leader_term: int = 0
    """If this is set, the read needs only the proof that this node still leads in that term, and does not wait for expensive entries."""


class ReadQueue:
    """The reads that have passed their read barrier, and wait for a log index to be applied."""

    def __init__(self, start_query: Callable[[bytes], bytes | Steps[bytes]], scheduler: Scheduler) -> None:
        self._query = start_query
        self._scheduler = scheduler
        self._reads: deque[tuple[int, list[Read]]] = deque()
        self.count = 0
        self.suspension = ""
        """The reason why the state must not be read, or an empty string."""
        self._stopped = False

    def add(self, index: int, reads: list[Read]) -> None:
        """Serves the given reads once the log entry at `index` has been applied."""
        if reads:
            self._reads.append((index, reads))
            self.count += len(reads)
        if self.suspension:
            self.fail(self.suspension)

    def confirm(self, renewals: list[Read]) -> Steps[None]:
        """Answers lease renewals without waiting for the log, or for a second turn of their connections."""
        work_s = self._scheduler.work_s
        end_s = work_s() + TURN_S_MAX
        self.count += len(renewals)
        for read in renewals:
            if work_s() >= end_s:
                yield
                end_s = work_s() + TURN_S_MAX
            self.count -= 1
            self.answer(read)

    def serve(self, applied_index: int) -> None:
        ready: list[Read] = []
        later: deque[tuple[int, list[Read]]] = deque()
        for index, reads in self._reads:
            if index > applied_index:
                later.append((index, reads))
            else:
                ready += reads
        self._reads = later
        self._scheduler.start(self._release(ready))

    def _release(self, ready: list[Read]) -> Steps[None]:
        for start in range(0, len(ready), RESPONSES_PER_STEP):
            if start:
                yield
            some = ready[start : start + RESPONSES_PER_STEP]
            self.count -= len(some)
            for responder, reads in groupby(some, _RESPONDER):
                if isinstance(responder, ServerConnection):
                    responder.in_turn(self.answer, reads)
                else:
                    for read in reads:
                        self.answer(read)

    def answer(self, read: Read, *, is_large: bool = False) -> None:
        """Serves a read from the current state. If the result turns out to be large and there is no room for it, the read is deferred."""
        responder = read.responder
        if not (isinstance(responder, ServerConnection) or responder.takes_more):
            responder.defer(partial(self.answer, read))
            return
        try:
            result = self._start_query(read)
            if type(result) is not bytes and is_steps(result):
                owner = responder if isinstance(responder, ServerConnection) else None
                self._scheduler.read(partial(self._answer_in_steps, read, [result], is_large), owner)
            elif type(result) is bytes and len(result) > SMALL_BYTES and not responder.takes_more:
                responder.defer(partial(self.answer, read))
            else:
                responder.reply(read.request_id, result)
        except Exception as error:
            _fail_query(read, error)

    def _start_query(self, read: Read) -> object:
        if self.suspension or self._stopped:
            raise Unavailable(self.suspension or "the read failed, because this replica has stopped")
        query: Any = read.query  # A service can pass any value to its own state machine.
        return query() if callable(read.query) else self._query(query)

    def _answer_in_steps(self, read: Read, unstarted: list[object], is_large: bool) -> Steps[None]:
        """Runs the query in `unstarted`, or a new one if the scheduler has closed that. A large read needs room at its start."""
        responder = read.responder
        try:
            if not is_large or responder.takes_more:
                result = unstarted.pop() if unstarted else self._start_query(read)
                if type(result) is not bytes and is_steps(result):
                    result = yield from _while_connected(read, result)
                if is_large or type(result) is not bytes or len(result) <= SMALL_BYTES or responder.takes_more:
                    responder.reply(read.request_id, result)
                    return
            responder.defer(partial(self.answer, read, is_large=True))
        except Exception as error:
            _fail_query(read, error)

    def fail(self, reason: str) -> None:
        self._scheduler.start(fail_in_steps(self._take_all(), Unavailable(reason)))

    def stop(self, error: QuorateError) -> None:
        """Fails the waiting reads at once, and all later ones."""
        self._stopped = True
        for read in self._take_all():
            read.responder.fail(read.request_id, error)

    def _take_all(self) -> list[Read]:
        taken = [read for _, reads in self._reads for read in reads]
        self._reads.clear()
        self.count -= len(taken)
        return taken


def fail_in_steps(requests: Iterable[Read | Waiter], error: QuorateError) -> Steps[None]:
    for number, (responder, request_id, *_) in enumerate(requests, 1):
        responder.fail(request_id, error)
        if number % RESPONSES_PER_STEP == 0:
            yield


def _while_connected(read: Read, steps: Steps[object]) -> Steps[object]:
    """Runs a query at the expense of its connection, and abandons it if the connection closes."""
    connection = read.responder
    if not isinstance(connection, ServerConnection):
        return (yield from steps)
    while connection.is_open:
        try:
            next(steps)
        except StopIteration as end:
            return end.value
        connection.hold(read.request_id)
        yield
    steps.close()
    raise Unavailable("the connection is closed")


def _fail_query(read: Read, error: Exception) -> None:
    # A query changes nothing, so a failing query affects only its caller.
    read.responder.fail(read.request_id, error if isinstance(error, QuorateError) else BadRequest(f"the query failed: {error!r}"))
