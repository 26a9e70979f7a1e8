"""XA actions, which need no compensation because they run in the transaction's own database branch."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import copy_context

from quorate.errors import BadRequest
from quorate.tasks import run_in_context
from quorate.transactions.application.actions.actions import Action, Handler
from quorate.transactions.application.actions.functions import Function
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.scopes import Child
from quorate.transactions.model.errors import RolledBack
from quorate.transactions.model.values import pack_value

OpenSession = Callable[[], AbstractAsyncContextManager[object]]


class XaAction[**P, T](Action[P, T]):
    """An action that runs in the transaction's XA branch of a database.

    In three-phase commit, the action is first checked without taking locks. The action's function is deferred to the end of the transaction
    block, so the call returns None.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Awaitable[T]],
        current: Callable[[], ActionHost],
        session: OpenSession,
        reading_session: OpenSession,
    ) -> None:
        super().__init__(name, function, current)
        self._session = session
        self._reading_session = reading_session
        self._check: Function[object] | None = None

    def check[H: Handler](self, handler: H) -> H:
        """Declares the check handler, which returns whether the action can succeed. The handler runs before anything is locked."""
        if self._check is not None:
            raise BadRequest(f"{self.name} already has the check handler {self._check.name}; call both from one function")
        self._check = self._handler("check", handler)
        return handler

    async def _invoke(self, args: tuple[object, ...], kwargs: dict[str, object]) -> T:
        branches = self._current().join()
        if branches.registrar.phases == 2:
            async with Child(branches.life.scopes):
                if any(scope.runs_checks for scope in branches.life.scopes.enclosing()):
                    await self._can(args, kwargs)
                return await self._run(args, kwargs)
        branches.life.check_open()
        context = copy_context()
        called = [_snapshot(value) for value in (*args, *kwargs.values())]

        def check() -> Awaitable[None]:
            """Compares the arguments before any handler has started, because handlers and actions may change them."""
            if any(old and old != _snapshot(value) for old, value in zip(called, (*args, *kwargs.values()))):
                branches.life.fail(BadRequest(f"an argument of {self.name} changed before phases=3 could run the action; pass a copy"))
            return run_in_context(context, self._can(args, kwargs))

        branches.defer(check, lambda: run_in_context(context, self._run(args, kwargs)))
        return None  # type: ignore[return-value]

    async def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> T:
        with self._current().life.work_span("action", self.name):
            async with self._session() as session:
                return await self.function(session, *args, **kwargs)

    async def _can(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if self._check is None:
            return
        with self._current().life.work_span("check", self.name):
            async with self._reading_session() as session:
                verdict = await self._check(session, *args, **kwargs)
                if not (any(verdict) if isinstance(verdict, bytes) else verdict):  # MySQL's drivers return a BIT as bytes.
                    raise RolledBack(f"the check of {self.described(args, kwargs)} failed: {self._check.name} returned false")


def _snapshot(value: object) -> bytes:
    """Returns the encoding of a value, or empty bytes if it has none."""
    with suppress(BadRequest):
        return pack_value(value)
    return b""
