"""A request of this process to one of its own replicas."""

import asyncio
from collections.abc import Callable

from quorate.cluster.replica.applying import Responder
from quorate.errors import QuorateError, Uncertain


async def call_locally(timeout: float, start: Callable[[Responder, int], None]) -> object:
    """`start` makes the request with the responder and the id that it is given; returns or raises the answer."""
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
