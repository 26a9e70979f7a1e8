"""Refuses the FastAPI dependencies in which a transaction or session would end after the response, or miss the endpoint's work.

FastAPI tells a dependency nothing about its caller, so only the call stack shows this.

Relies on internals of FastAPI: the frames that enter a dependency, and the scope's exit stacks. After a change: the mistake is no longer
refused. Tested by tests/integration/transactions/core/test_dependencies.py.
"""

import sys
from collections.abc import Iterator
from types import FrameType

from quorate.errors import BadRequest

LATE_EXIT_STACKS = ("fastapi_inner_astack", "fastapi_astack")
"""The keys of the ASGI scope under which FastAPI stores the exit stack that it closes after the response."""
DEPTH_MAX = 24
"""The maximum number of stack frames between the entry of a block and FastAPI. This allows for a few nested context managers."""


def refuse_threaded_dependency() -> None:
    """Raises BadRequest if the caller is a `def` dependency with `yield`, whose context variables FastAPI does not pass to the endpoint."""
    for frame in _callers():
        caller = frame.f_back
        if frame.f_code.co_name == "__enter__" and caller is not None and caller.f_globals.get("__name__", "").startswith("anyio."):
            raise BadRequest(
                "FastAPI runs a `def` dependency apart from its endpoint, whose work would not belong to this transaction; begin the "
                "transaction in the endpoint, or use an `async def` dependency with the asyncio API"
            )


def _callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(2) if "fastapi" in sys.modules else None
    for _ in range(DEPTH_MAX):
        if frame is None:
            return
        yield frame
        frame = frame.f_back


def refuse_late_dependency() -> None:
    """Raises BadRequest if FastAPI is entering the caller, and will leave it only after it has sent the response."""
    stack = None
    for frame in _callers():
        if frame.f_code.co_name == "enter_async_context":
            stack = frame.f_locals.get("self")
        elif frame.f_code.co_name == "solve_dependencies" and stack is not None:
            scope = getattr(frame.f_locals.get("request"), "scope", {})
            if scope.get("type") == "http" and any(scope.get(key) is stack for key in LATE_EXIT_STACKS):
                raise BadRequest(
                    "FastAPI ends this dependency after it has sent the response, so the client could get a success for work that fails "
                    "to commit; call app.add_middleware(TransactionMiddleware, coordinator=coordinator)"
                )
