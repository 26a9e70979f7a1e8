"""Calls the plain functions that a synchronous application declares: actions, their handlers, and publishers.

Invariant: such a function never runs on the event loop, and the thread that runs it never delays interpreter exit.
"""

import inspect
from collections.abc import Callable
from functools import partial

from quorate.errors import BadRequest
from quorate.sync.bridge.calls import call_in_thread
from quorate.sync.bridge.wrappers import check_plain
from quorate.transactions.application.actions.functions import Function, call_and_wait


class PlainFunction[T](Function[T]):
    """A function that runs in the thread that is waiting for it, or else in a worker thread.

    If `around` is given, it is called in that thread instead, with the function and its arguments. It supplies the function's session.
    """

    def __init__(self, function: Callable[..., T], *, role: str, around: Callable[..., object] | None = None) -> None:
        check_plain(function, role)
        super().__init__(function, role=role)
        if around is not None:
            self._function = partial(around, function)  # type: ignore[assignment]

    async def _call_in_thread(self, call: Callable[[], object]) -> object:
        result = await call_in_thread(partial(call_and_wait, call))
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            self._refusal = f"{self._role} must do its work before it returns, but {self.name} returned an awaitable; use the asyncio API"
            raise BadRequest(self._refusal)
        return result
