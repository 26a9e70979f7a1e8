"""An in-memory database with prepared transactions: the resource manager of tests in virtual time. It outlives the processes that work in
it."""

import asyncio
from collections.abc import Mapping

from quorate.errors import BadRequest, Refused, Unavailable
from quorate.transactions.model.resources import BranchId, BranchResult, ResourceManager, Work

DELAY_S = 0.002


class Server:
    """The state that survives a client crash: committed values, and the writes and locks of prepared branches."""

    def __init__(self, values: Mapping[str, int]) -> None:
        self.values = dict(values)
        self.prepared_branches: dict[BranchId, dict[str, int]] = {}
        self.committed: set[BranchId] = set()
        self.rolled_back: set[BranchId] = set()
        self.locks: dict[str, BranchId] = {}
        self.coordinator = ""
        self.is_up = True


class MemoryDatabase(ResourceManager):
    """One process's view of a server."""

    def __init__(self, name: str, server: Server) -> None:
        self.name = name
        self.server = server
        self.works: list[MemoryWork] = []

    def lose_connections(self) -> None:
        """This process is gone: the server rolls back what it had not prepared."""
        for work in self.works:
            work.drop()

    async def _trip(self) -> None:
        await asyncio.sleep(DELAY_S)
        if not self.server.is_up:
            raise Unavailable(f"{self.name} is down")

    async def open(self, coordinator: str) -> None:
        await self._trip()
        self.server.coordinator = self.server.coordinator or coordinator
        if self.server.coordinator != coordinator:
            raise BadRequest(f"{self.name} belongs to the coordinator {self.server.coordinator}")

    async def begin(self, branch: BranchId, *, timeout: float) -> MemoryWork:
        await self._trip()
        self.works.append(MemoryWork(self, branch))
        return self.works[-1]

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        await self._trip()
        server = self.server
        writes = server.prepared_branches.pop(branch, None)
        if commit and writes is not None:
            server.values.update(writes)
            server.committed.add(branch)
        if branch in server.committed:
            self._unlock(branch)
            return BranchResult.COMMITTED
        server.rolled_back.add(branch)
        self._unlock(branch)
        return BranchResult.ROLLED_BACK

    def _unlock(self, branch: BranchId) -> None:
        self.server.locks = {key: holder for key, holder in self.server.locks.items() if holder != branch}

    async def prepared(self) -> list[BranchId]:
        await self._trip()
        return list(self.server.prepared_branches)

    async def close(self) -> None: ...


class MemoryWork(Work):
    """A branch that is its own session. `read` and `write` lock a key or refuse."""

    def __init__(self, database: MemoryDatabase, branch: BranchId) -> None:
        self._database = database
        self._server = database.server
        self._branch = branch
        self._writes: dict[str, int] = {}

    @property
    def session(self) -> MemoryWork:
        return self

    async def read(self, key: str) -> int:
        await self._lock(key)
        return self._writes.get(key, self._server.values[key])

    async def write(self, key: str, value: int) -> None:
        await self._lock(key)
        self._writes[key] = value

    async def _lock(self, key: str) -> None:
        await self._database._trip()
        if self._branch in self._server.rolled_back:
            raise Refused("this branch was rolled back")
        if self._server.locks.setdefault(key, self._branch) != self._branch:
            raise Refused(f"{key} is locked by another transaction")

    async def prepare(self) -> None:
        await self._database._trip()
        if self._branch in self._server.rolled_back:
            raise Refused("this branch was rolled back")
        self._server.prepared_branches[self._branch] = self._writes

    async def abandon(self) -> None:
        self.drop()

    def drop(self) -> None:
        if self._branch not in self._server.prepared_branches:
            self._server.rolled_back.add(self._branch)
            self._database._unlock(self._branch)
