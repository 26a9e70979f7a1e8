"""The interface through which the code inside a transaction or a durable run calls actions and adds other work."""

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

from quorate.enclosing import EnclosingTransaction
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.locks import RunLocks, TransactionLocks
from quorate.transactions.application.core.participants import BranchFinisher, Participants
from quorate.transactions.application.core.scopes import Child, Effect
from quorate.transactions.application.core.step_requests import StepRequests
from quorate.transactions.application.core.write_rights import WriteOutsideAction, current_rights
from quorate.transactions.model.resources import BranchId


class HostedAction(BranchFinisher):
    """An action that takes effect immediately, as its host sees it."""

    @abstractmethod
    async def register(self, branches: Branches, args: tuple[object, ...], kwargs: Mapping[str, object]) -> BranchId:
        """Checks a call in a transaction, and writes it to the log."""

    @abstractmethod
    async def run(self, branches: Branches, branch: BranchId, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        """Runs a call that has been registered."""


class ActionHost(EnclosingTransaction):
    """A transaction or the run of a durable saga. `current` in current.py holds the host of the calling code."""

    requests: StepRequests | None = None
    """The requests to other services, while the calling code belongs to a step of a durable saga."""

    def __init__(self, life: LifeCycle, participants: Participants) -> None:
        self.life = life
        self.participants = participants

    def expect_await[T](self, operation: str, call: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
        return self.life.calls.expect(operation, call)

    @property
    def has_written(self) -> bool:
        """True if the request that is being served has done work that a commit would keep."""
        return False

    @property
    def defers_effects(self) -> bool:
        """True if the calling code expects a rollback to suppress the commit listeners and outbox messages of its actions."""
        return False

    def add_commit_listener(self, listener: Callable[[], Awaitable[object]], description: str) -> None:
        self.life.scopes.append(self.life.commit_listeners, listener, description)

    @property
    def lock_keeper(self) -> RunLocks | TransactionLocks | None:
        return RunLocks(self.life)

    async def admit_write(self, operation: str, remedy: str) -> None:
        life, rights = self.life, current_rights()
        if None in rights.allowed or (rights.step is not None and rights.step.is_running):
            return
        if life.is_being_decided and life.log.loop.is_running():  # A synchronous client writes on another event loop.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(life.wait_for_decision(), life.log.loop))
        if not life.owns_caller:
            return
        if not life.scopes.is_in_vote:
            life.scopes.admit()
        refusal = WriteOutsideAction(
            f"{operation} takes effect at once, so a rollback of transaction {life.gid} would not undo it; {remedy and f'{remedy}, '}"
            "move it into a saga step or out of the transaction, or wrap it in `with detached():` if it should survive a rollback"
        )
        life.fail(refusal)
        raise refusal

    @abstractmethod
    async def call(self, action: HostedAction, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        """Calls an action so that a rollback compensates it, and returns its result."""

    @abstractmethod
    def join(self) -> Branches:
        """Returns the branches to which sessions, keys, messages and calls to services are added. Raises BadRequest if there are none."""


class TransactionHost(ActionHost):
    """The host in a transaction that this process has begun or joined. Each call of an action is a branch."""

    def __init__(self, branches: Branches) -> None:
        super().__init__(branches.life, branches.registrar.participants)
        self._branches = branches

    async def call(self, action: HostedAction, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        branches, id = self._branches, ""
        # A refusal on entry does not fail the transaction. Once a step without a compensation has run, committing is better.
        async with Child(self.life.scopes, Effect(f"a call of {action.name}", lambda: branches.withdraw(id))):
            self.life.check_open()
            try:
                branch = await action.register(branches, args, kwargs)
            except BaseException as error:
                self.life.fail(error)
                raise
            id = branch.branch
            return await action.run(branches, branch, args, kwargs)

    def join(self) -> Branches:
        return self._branches

    @property
    def has_written(self) -> bool:
        return self._branches.has_written

    @property
    def defers_effects(self) -> bool:
        return True

    @property
    def lock_keeper(self) -> TransactionLocks | None:
        return None if self.life.is_stale else self._branches.locks
