"""One member of one group, as callers in the same process use it: a ReplicatedLog whose state machine is at hand."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

from quorate.cluster.replica.applying import Responder
from quorate.cluster.replica.request_handling import RequestHandler
from quorate.cluster.replicated_log import Consistency, Leadership
from quorate.errors import BadRequest, QuorateError, SessionExpired, Uncertain
from quorate.protocols.core import MembershipChange, NodeId
from quorate.protocols.shared import sessions

T = TypeVar("T")

HAND_OVER_POLL_S = 0.1
"""How often a node that hands over checks that its successor is still connected."""


class Replica(RequestHandler):
    """Errors and timeouts are those of ReplicatedLog."""

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        """Outside any session: after an Uncertain the command may have been applied, and a repetition applies it again."""
        result = await call_locally(timeout, lambda responder, id: self.propose_for(responder, id, sessions.plain(command)))
        assert isinstance(result, bytes), result
        match result[0]:
            case sessions.Status.DONE:
                return result[1:]
            case sessions.Status.EXPIRED:
                raise SessionExpired
            case status:
                raise BadRequest(f"the command was not applied: {sessions.Status(status).name.lower()}")

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE) -> bytes:
        result = await call_locally(timeout, lambda responder, id: self.read_for(responder, id, query, consistency))
        assert isinstance(result, bytes), result
        return result

    async def barrier(self, *, timeout: float) -> None:
        """Returns when everything that was committed before the call is applied here."""
        await call_locally(timeout, lambda responder, id: self.read_for(responder, id, lambda: None, Consistency.LINEARIZABLE))

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None:
        await call_locally(timeout, lambda responder, id: self.reconfigure_for(responder, id, change))

    async def transfer(self, to: NodeId, *, timeout: float) -> None:
        await call_locally(timeout, lambda responder, id: self.transfer_for(responder, id, to))

    async def hand_over(self, timeout: float, is_up: Callable[[NodeId], bool]) -> None:
        """Before a planned stop: if this node leads, let another lead. Gives up without an error, and at once if that one stops too."""
        try:
            successor = self.successor()
        except QuorateError:
            return
        transfer = asyncio.create_task(self.transfer(successor, timeout=timeout))
        while not transfer.done() and is_up(successor):
            await asyncio.wait([transfer], timeout=HAND_OVER_POLL_S)
        transfer.cancel()
        with contextlib.suppress(QuorateError, asyncio.CancelledError):
            await transfer

    def successor(self) -> NodeId:
        """The voter, other than this node, that has most of the log. NotLeader or BadRequest if there is none to be seen."""
        if self.core.leader != self.node:
            raise self.not_leader()
        status = self.core.status
        others = [(progress.match, name) for name, progress in status.progress.items() if name in status.configuration.voters - {self.node}]
        if not others:
            raise BadRequest("there is no other voter to hand over to")
        return max(others)[1]

    def changes(self) -> AsyncIterator[None]:
        """Once at first, then whenever more has been applied; a slow consumer sees several changes as one."""
        return _each(self.on_applied, lambda: None)

    def leadership(self) -> AsyncIterator[Leadership]:
        """The present state, then every change; a slow consumer sees the newest only."""
        return _each(self.on_leadership, lambda: self.current_leadership)


async def _each(callbacks: list[Callable[[], None]], value: Callable[[], T]) -> AsyncIterator[T]:
    """The value at first, then whenever these callbacks have been called since. Its end awaits nothing: the event loop may be gone."""
    called = asyncio.Event()
    callbacks.append(called.set)
    try:
        while True:
            yield value()
            await called.wait()
            called.clear()
    finally:
        callbacks.remove(called.set)


async def call_locally(timeout: float, start: Callable[[Responder, int], None]) -> object:
    """Makes a request of this process to its own replica, and returns or raises the answer. `start` is given the responder and the id."""
    call = _LocalCall()
    try:
        async with asyncio.timeout(timeout):
            start(call, 0)
            return await call.answer
    except TimeoutError:
        raise Uncertain(f"no outcome within {timeout} s") from None


class _LocalCall:
    """A Responder for one request."""

    takes_more = True

    def __init__(self) -> None:
        self.answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def defer(self, work: Callable[[], None]) -> None:
        work()

    def reply(self, request_id: int, result: object) -> None:
        if not self.answer.done():
            self.answer.set_result(result)

    def fail(self, request_id: int, error: QuorateError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
