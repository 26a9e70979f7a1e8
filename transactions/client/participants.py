"""What this process can carry out: the databases and actions that it has declared. Used by the caller of a transaction right after its
decision, and by whoever finishes what another process has left.

The rule: everything here may be called again, here or in another process, and then does no harm.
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
from quorate.transactions.resources import BranchId, Finished, ResourceManager, UndoingResource

STATES = {
    Finished.COMMITTED: BranchState.COMMITTED,
    Finished.ROLLED_BACK: BranchState.ROLLED_BACK,
    Finished.HEURISTIC: BranchState.HEURISTIC,
}


class Finisher(ABC):
    """Carries out the decision about branches of an action."""

    name: str
    """Under which the log knows it."""

    @property
    @abstractmethod
    def has_cancel(self) -> bool:
        """Whether a compensation is declared."""

    @abstractmethod
    async def finish(self, branch: BranchId, arguments: bytes, *, commit: bool) -> BranchState:
        """Confirm, or take back. An error means: again, later."""


class Service(ABC):
    """Works in the background while the coordinator is entered, with databases that are open meanwhile."""

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def stop(self) -> None: ...


class Participants:
    """By name."""

    def __init__(self) -> None:
        self.resources: dict[str, ResourceManager] = {}
        self._open: set[str] = set()
        self._opening: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock for each resource, so that an unreachable database does not delay the first use of another."""
        self.actions: dict[str, Finisher] = {}
        self.services: list[Service] = []
        self.finishing: set[BranchId] = set()
        """Branches whose decision is being carried out here."""
        self.running_steps: dict[BranchId, Callable[[], None]] = {}
        """The saga steps that are running in this process, each with the function that interrupts it."""

    def add_resource(self, resource: ResourceManager) -> None:
        if self.resources.setdefault(resource.name, resource) is not resource:
            raise BadRequest(f"a database {resource.name!r} is declared already; use that one, or give this one another name")

    def add_action(self, action: Finisher) -> None:
        if self.actions.setdefault(action.name, action) is not action:
            raise BadRequest(f"an action {action.name!r} is declared already: the log knows actions by name, so give this function another")

    async def open(self, resource: ResourceManager, coordinator: str) -> None:
        """Before it is first used."""
        if resource.name not in self._open:
            async with self._opening[resource.name]:
                if resource.name not in self._open:
                    await resource.open(coordinator)
                    self._open.add(resource.name)

    async def open_all(self, coordinator: str) -> None:
        """What cannot be reached now is opened when it is first used. BadRequest says what is wrong with another."""
        for resource in self.resources.values():
            try:
                await self.open(resource, coordinator)
            except Unavailable as error:
                application_logger().warning("a database cannot be reached yet", database=resource.name, reason=str(error))

    async def start_services(self) -> None:
        for service in self.services:
            await service.start()

    async def stop_services(self) -> None:
        async with AsyncExitStack() as stopping:
            for service in self.services:
                stopping.push_async_callback(service.stop)

    async def close(self) -> None:
        self._open.clear()
        async with AsyncExitStack() as closing:  # all of them, also where one fails
            for resource in self.resources.values():
                closing.push_async_callback(resource.close)

    def capabilities(self) -> Iterator[str]:
        """See driver.capability."""
        yield from (f"database:{name}" for name in self.resources)
        yield from (f"action:{name}" for name in self.actions)

    async def finish(self, coordinator: str, gid: str, branch: Branch, *, commit: bool) -> tuple[BranchState, str]:
        """Carry out the decision: what became of the branch, and why if that is heuristic. Any error means: not yet, and again later."""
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
                raise BadRequest(f"this process has no action {branch.action!r}")
            return await action.finish(id, branch.arguments, commit=commit), ""
        resource = self.resources.get(branch.resource)
        if resource is None:
            raise BadRequest(f"this process has no database {branch.resource!r}")
        await self.open(resource, id.coordinator)
        if branch.mode == Mode.AT:
            if not isinstance(resource, UndoingResource):
                raise BadRequest(f'database {resource.name} has branches to undo: declare it with mode="at"')
            if commit:
                await resource.forget(id)
                return BranchState.COMMITTED, ""
            difference = await resource.undo(id)
            return BranchState.HEURISTIC if difference else BranchState.ROLLED_BACK, difference
        details: Mapping[str, str | int] = unpackb(branch.details) if branch.details else {}
        return STATES[await resource.finish(id, commit=commit, details=details)], ""
