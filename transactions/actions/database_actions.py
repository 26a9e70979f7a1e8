"""Actions that work in a database: TCC, where each of try, confirm and cancel commits at once, and actions of databases that prepare."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest
from quorate.transactions.actions.actions import FINISH_S, Action, H, UndoableAction
from quorate.transactions.actions.functions import Function
from quorate.transactions.client.participation import Participation
from quorate.transactions.errors import RolledBack
from quorate.transactions.records import BranchState
from quorate.transactions.resources import BranchId, LocalResource, Operation

if TYPE_CHECKING:
    from quorate.transactions.client.database import Database

P = ParamSpec("P")
T = TypeVar("T")


class Reservation(UndoableAction[P, T]):
    """Try, confirm and cancel in a database, each in a local transaction of its own (TCC)."""

    def __init__(
        self, name: str, function: Callable[..., Awaitable[T]], current: Callable[[], Participation], resource: LocalResource
    ) -> None:
        super().__init__(name, function, current)
        self._resource = resource

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        transaction = self._current()
        if self._cancel is None:
            missing = BadRequest(f"{self.name} commits at once: declare with `@{self._function.name}.cancel` what takes it back")
            transaction.fail(missing)
            raise missing
        branch = await self._register(transaction, args, kwargs, resource=self.name.partition(".")[0])

        async def work(session: AsyncSession) -> tuple[T]:
            return (await self._function(session, *args, **kwargs),)

        try:
            done = await self._resource.run(branch, Operation.TRY, work)
        except BaseException as error:
            transaction.fail(error)
            raise
        assert done is not None, f"{branch} is new, so it cannot have been done before"
        return done[0]

    async def _finish(self, branch: BranchId, args: list[object], kwargs: dict[str, object], *, commit: bool) -> BranchState:
        handler = self._confirm if commit else self._cancel

        async def work(session: AsyncSession) -> None:
            if handler is not None:
                await handler(session, *args, **kwargs)

        async with asyncio.timeout(FINISH_S):
            await self._resource.run(branch, Operation.CONFIRM if commit else Operation.CANCEL, work)
        return BranchState.COMMITTED if commit else BranchState.ROLLED_BACK


class PreparedAction(Action[P, T]):
    """Works in the transaction's branch of a database that prepares (2PC). With three phases it is only checked at first, without a lock,
    and run at the end of the block, so it gives nothing back."""

    def __init__(
        self, name: str, function: Callable[..., Awaitable[T]], current: Callable[[], Participation], database: "Database"
    ) -> None:
        super().__init__(name, function, current)
        self._database = database
        self._check: Function[object] | None = None

    def check(self, handler: H) -> H:
        """Declare what answers, before anything is locked, whether the action can be done: true or false."""
        self._check = self._handler("check", handler)
        return handler

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        transaction = self._current()
        if transaction.phases == 2:
            return await self._run(args, kwargs)
        transaction.check_open()
        transaction.defer(lambda: self._can(args, kwargs), lambda: self._run(args, kwargs))
        return None  # type: ignore[return-value]

    async def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> T:
        async with self._database.session() as session:
            return await self._function(session, *args, **kwargs)

    async def _can(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if self._check is None:
            return
        async with self._database.reading_session() as session:
            if not await self._check(session, *args, **kwargs):
                raise RolledBack(f"{self.described(args, kwargs)} cannot be done: {self._check.name} says no")
