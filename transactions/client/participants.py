"""Holds the databases and actions that this process has declared, and runs phase two of their branches.

The process that began a transaction uses this module right after the decision. Workers use it to finish the branches that other processes
have left unfinished.

Invariant: every operation here is idempotent, whether it is retried in this process or in another.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack

from msgpack import unpackb

from quorate.errors import BadRequest, Unavailable
from quorate.logs import application_logger
from quorate.transactions.records import Branch, BranchState, Mode
from quorate.transactions.resources import BranchId, BranchResult, ResourceManager, UndoingResource

STATES = {
    BranchResult.COMMITTED: BranchState.COMMITTED,
    BranchResult.ROLLED_BACK: BranchState.ROLLED_BACK,
    BranchResult.HEURISTIC: BranchState.HEURISTIC,
}


class BranchFinisher(ABC):
    """Confirms or compensates the branches of one action."""

    name: str
    """The name under which the action is recorded in the coordinator's log."""

    @property
    @abstractmethod
    def has_cancel(self) -> bool:
        """True if a compensation is declared."""

    @abstractmethod
    async def finish(self, branch: BranchId, arguments: bytes, *, commit: bool) -> BranchState:
        """Confirms or compensates the branch. If this method raises an error, it is called again later."""


class BackgroundService(ABC):
    """A background service that runs while the `Coordinator` is open. The databases stay open until the service has stopped."""

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def stop(self) -> None: ...


class Participants:
    """The resources, actions and background services that this process has declared."""

    def __init__(self) -> None:
        self.resources: dict[str, ResourceManager] = {}
        self._open: set[str] = set()
        self._opening: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock for each resource, so that an unreachable database does not delay the first use of another database."""
        self.actions: dict[str, BranchFinisher] = {}
        self.services: list[BackgroundService] = []
        self.finishing: set[BranchId] = set()
        """The branches that this process is currently committing or rolling back."""
        self.running_steps: dict[BranchId, Callable[[], None]] = {}
        """Maps each saga step that is running in this process to the function that interrupts the step."""

    def add_resource(self, resource: ResourceManager) -> None:
        if self.resources.setdefault(resource.name, resource) is not resource:
            raise BadRequest(f"database {resource.name!r} is already declared; use the existing declaration, or choose another name")

    def add_action(self, action: BranchFinisher) -> None:
        if self.actions.setdefault(action.name, action) is not action:
            raise BadRequest(f"action {action.name!r} is already declared; the log identifies actions by name, so rename this function")

    async def open(self, resource: ResourceManager, coordinator: str) -> None:
        """Opens the resource unless it is already open."""
        if resource.name not in self._open:
            async with self._opening[resource.name]:
                if resource.name not in self._open:
                    await resource.open(coordinator)
                    self._open.add(resource.name)

    async def open_all(self, coordinator: str) -> None:
        """Opens all resources. A resource that is unreachable now is opened on first use instead. Raises BadRequest if a resource is
        misconfigured.
        """
        for resource in self.resources.values():
            try:
                await self.open(resource, coordinator)
            except Unavailable as error:
                application_logger().warning("database is not reachable yet", database=resource.name, reason=str(error))

    async def start_services(self) -> None:
        for service in self.services:
            await service.start()

    async def stop_services(self) -> None:
        async with AsyncExitStack() as stopping:
            for service in self.services:
                stopping.push_async_callback(service.stop)

    async def close(self) -> None:
        self._open.clear()
        async with AsyncExitStack() as closing:  # The exit stack closes all resources even if one of them fails.
            for resource in self.resources.values():
                closing.push_async_callback(resource.close)

    def capabilities(self) -> Iterator[str]:
        """Yields the kinds of branches that this process can finish. See `records.capability`."""
        yield from (f"database:{name}" for name in self.resources)
        yield from (f"action:{name}" for name in self.actions)

    async def finish(self, coordinator: str, gid: str, branch: Branch, *, commit: bool) -> tuple[BranchState, str]:
        """Commits or rolls back a branch.

        Returns a pair: the branch's new state, and the reason if the outcome is heuristic. If this method raises an error, it is called
        again later.
        """
        id = BranchId(coordinator, gid, branch.id)
        self.finishing.add(id)
        try:
            return await self._finish(id, branch, commit=commit)
        finally:
            self.finishing.discard(id)

    async def _finish(self, id: BranchId, branch: Branch, *, commit: bool) -> tuple[BranchState, str]:
        if branch.mode == Mode.ACTION:
            action = self.actions.get(branch.action)
            if action is None:
                raise BadRequest(f"cannot finish the branch, because action {branch.action!r} is not declared in this process")
            return await action.finish(id, branch.arguments, commit=commit), ""
        resource = self.resources.get(branch.resource)
        if resource is None:
            raise BadRequest(f"cannot finish the branch, because database {branch.resource!r} is not declared in this process")
        await self.open(resource, id.coordinator)
        if branch.mode == Mode.AT:
            if not isinstance(resource, UndoingResource):
                raise BadRequest(f'database {resource.name} has AT branches to undo; declare it with mode="at"')
            if commit:
                await resource.forget(id)
                return BranchState.COMMITTED, ""
            difference = await resource.undo(id)
            return BranchState.HEURISTIC if difference else BranchState.ROLLED_BACK, difference
        details: Mapping[str, str | int] = unpackb(branch.details) if branch.details else {}
        return STATES[await resource.finish(id, commit=commit, details=details)], ""
