"""Actions: functions that are branches. What they do is confirmed or taken back by other functions, called by name with the same
arguments, by any process that has declared them.

In a database with `mode="local"` each runs in one local transaction, once, whatever comes twice or late (TCC). In one with `mode="xa"` it
works in the transaction's own branch there. Without a database its effect is outside (saga): `Refused` is a definite no; after any other
error nobody knows, so it is asked again, and taken back if the transaction is rolled back.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from typing import Generic, ParamSpec, TypeVar

from msgpack import packb, unpackb

from quorate.backoff import Backoff
from quorate.cluster.wire.request_limits import check_size
from quorate.errors import BadRequest, Refused, Unavailable
from quorate.transactions.actions.functions import Function
from quorate.transactions.client.participants import Finisher
from quorate.transactions.client.participation import Participation
from quorate.transactions.errors import RolledBack
from quorate.transactions.records import BranchState
from quorate.transactions.resources import BranchId, LocalResource, Operation

P = ParamSpec("P")
T = TypeVar("T")
Handler = Callable[..., object]
H = TypeVar("H", bound=Handler)
OpenSession = Callable[[], AbstractAsyncContextManager[object]]

ATTEMPTS = 5
"""At a function whose outcome is unknown, before its transaction is rolled back."""
BACKOFF_S = Backoff(0.2, 2.0)
FINISH_S = 30.0
"""A confirm or cancel that takes longer is interrupted, and called again later: whoever decided waits for it, and so may other branches."""

_branch: ContextVar[BranchId | None] = ContextVar("quorate_branch", default=None)


def branch_key() -> str:
    """Inside an action: a text that is the same whenever this very call is repeated, and never for another call. Services that take an
    idempotency key want it."""
    branch = _branch.get()
    if branch is None:
        raise BadRequest("there is a key only inside an action")
    return str(branch)


@contextmanager
def _key_of(branch: BranchId) -> Iterator[None]:
    """What `branch_key` gives meanwhile."""
    token = _branch.set(branch)
    try:
        yield
    finally:
        _branch.reset(token)


def unpacked(arguments: bytes) -> tuple[list[object], dict[str, object]]:
    """What the log has kept of a call."""
    args, kwargs = unpackb(arguments, strict_map_key=False)
    return args, kwargs


class Action(ABC, Generic[P, T]):
    """A declared function. Calling it inside `begin` makes a branch."""

    _takes_session = True
    """Whether the action and its handlers receive an AsyncSession as their first argument."""

    def __init__(self, name: str, function: Callable[..., Awaitable[T]] | Callable[..., T], current: Callable[[], Participation]) -> None:
        self.name = name
        """Under which the log knows it: "book", or "shop.reserve" for one of the database shop."""
        self._function: Function[T] = Function(function, role=f"action {name}", takes_session=self._takes_session)
        self._current = current

    def __repr__(self) -> str:
        return f"<Action {self.name}>"

    @abstractmethod
    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def _handler(self, kind: str, handler: Handler) -> Function[object]:
        return Function(handler, role=f"the {kind} handler of {self.name}", takes_session=self._takes_session)

    def described(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> str:
        """A call as people write it."""
        parts = [*(f"{value!r:.40}" for value in args), *(f"{name}={value!r:.40}" for name, value in kwargs.items())]
        return f"{self.name}({', '.join(parts)})"


class UndoableAction(Action[P, T], Finisher):
    """Takes effect at once. The log keeps its arguments for what comes after it."""

    def __init__(self, name: str, function: Callable[..., Awaitable[T]] | Callable[..., T], current: Callable[[], Participation]) -> None:
        super().__init__(name, function, current)
        self._confirm: Function[object] | None = None
        self._cancel: Function[object] | None = None

    @property
    def has_cancel(self) -> bool:
        return self._cancel is not None

    def confirm(self, handler: H) -> H:
        """Declare what uses a reservation, once all of the transaction is committed."""
        self._confirm = self._handler("confirm", handler)
        return handler

    def cancel(self, handler: H) -> H:
        """Declare what takes the action back."""
        self._cancel = self._handler("cancel", handler)
        return handler

    async def finish(self, branch: BranchId, arguments: bytes, *, commit: bool) -> BranchState:
        args, kwargs = unpacked(arguments)
        try:
            return await self._finish(branch, args, kwargs, commit=commit)
        except TimeoutError as error:
            if not isinstance(error.__cause__, asyncio.CancelledError):
                raise
            raise Unavailable(f"the {'confirm' if commit else 'cancel'} of {self.name} timed out (its limit is {FINISH_S:g} s)") from error

    @abstractmethod
    async def _finish(self, branch: BranchId, args: list[object], kwargs: dict[str, object], *, commit: bool) -> BranchState:
        """Runs the confirm or the cancel handler, and interrupts it after FINISH_S."""

    async def _register(
        self, transaction: Participation, args: tuple[object, ...], kwargs: Mapping[str, object], *, resource: str = ""
    ) -> BranchId:
        """A call that cannot even be registered fails the transaction, as one that was made: its program may catch the error and go on."""
        transaction.check_open()  # outside: after a step that cannot be taken back, to commit is better than to roll back
        try:
            return await transaction.register_action(self.name, self._packed(args, kwargs), resource=resource)
        except BaseException as error:
            transaction.fail(error)
            raise

    def _packed(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        check_size((args, kwargs), f"the argument list of {self.name}")
        try:
            packed: bytes = packb((args, kwargs))
            unpacked(packed)
        except (TypeError, ValueError, OverflowError) as error:
            raise BadRequest(
                f"{self.name}: the log keeps its arguments, so they can be numbers, text, bytes, booleans, None, lists and dicts: {error}"
            ) from None
        return packed


class Step(UndoableAction[P, T]):
    """Of a saga: no database."""

    _takes_session = False

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        transaction = self._current()
        if self._cancel is None and transaction.phases == 3:
            refusal = BadRequest(
                f"{self.name} cannot be taken back, and with three phases databases may still refuse after it: "
                f"declare `@{self.name}.cancel`, or begin with phases=2"
            )
            transaction.fail(refusal)
            raise refusal
        branch = await self._register(transaction, args, kwargs)
        transaction.participants.running_steps[branch] = transaction.interrupt
        try:
            async with transaction.at_work():
                result = await self._call(transaction, branch, args, kwargs)
        finally:
            del transaction.participants.running_steps[branch]
        if self._cancel is None:
            transaction.is_last(self.described(args, kwargs))
        return result

    async def _call(self, transaction: Participation, branch: BranchId, args: tuple[object, ...], kwargs: Mapping[str, object]) -> T:
        """Again, as long as nobody knows whether it was done."""
        attempt = 1
        while True:
            try:
                with _key_of(branch):
                    return await self._function(*args, **kwargs)
            except Exception as error:
                if isinstance(error, Refused) and attempt == 1:
                    transaction.did_not_happen(branch.branch)
                    raise
                # A no to a later attempt does not tell what an earlier one did: the seat may be taken by that.
                if isinstance(error, Refused) or attempt == ATTEMPTS:
                    transaction.fail(error)
                    raise
            await asyncio.sleep(BACKOFF_S.delay(attempt - 1))
            attempt += 1

    async def _finish(self, branch: BranchId, args: list[object], kwargs: dict[str, object], *, commit: bool) -> BranchState:
        handler = self._confirm if commit else self._cancel
        if handler is not None:
            with _key_of(branch):
                await handler.call(args, kwargs, timeout_s=FINISH_S)
        elif not commit:
            return BranchState.HEURISTIC
        return BranchState.COMMITTED if commit else BranchState.ROLLED_BACK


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

        async def work(session: object) -> tuple[T]:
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

        async def work(session: object) -> None:
            if handler is not None:
                await handler(session, *args, **kwargs)

        async with asyncio.timeout(FINISH_S):
            await self._resource.run(branch, Operation.CONFIRM if commit else Operation.CANCEL, work)
        return BranchState.COMMITTED if commit else BranchState.ROLLED_BACK


class PreparedAction(Action[P, T]):
    """Works in the transaction's branch of a database that prepares (2PC). With three phases it is only checked at first, without a lock,
    and run at the end of the block, so it gives nothing back."""

    def __init__(
        self,
        name: str,
        function: Callable[..., Awaitable[T]],
        current: Callable[[], Participation],
        session: OpenSession,
        reading_session: OpenSession,
    ) -> None:
        super().__init__(name, function, current)
        self._session = session
        self._reading_session = reading_session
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
        async with self._session() as session:
            return await self._function(session, *args, **kwargs)

    async def _can(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if self._check is None:
            return
        async with self._reading_session() as session:
            if not await self._check(session, *args, **kwargs):
                raise RolledBack(f"{self.described(args, kwargs)} cannot be done: {self._check.name} says no")
