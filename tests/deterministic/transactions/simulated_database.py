"""A database in memory with all of Quorate's modes, which can crash, fail over, and be replaced by another one behind its URL.

It keeps the records that sql/tables.py and at/undo_table.py keep, and draws the same conclusions from them. In
particular, it concludes from a missing record that there is nothing to undo, so asking the wrong database gives a wrong result. It has
no row locks, because every simulated transaction writes its own rows.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum
from typing import Any, NamedTuple

from quorate.errors import BadRequest, Refused, Unavailable, Uncertain
from quorate.transactions.application.at import row_locks
from quorate.transactions.application.core.context import TransactionContext
from quorate.transactions.application.sql import tables
from quorate.transactions.model.records import Mode, began_ms, row_key
from quorate.transactions.model.resources import BranchId, BranchResult, DecidingResource, Operation, UndoingResource, Work

DELAY_S = 0.002
DATA, FIRST_PHASE, SECOND_PHASE, PREPARED, UNDO = "data", "first phase", "second phase", "prepared", "undo"
TOMBSTONE = "tombstone"


class Key(NamedTuple):
    table: str
    gid: str
    name: str


Changes = Mapping[Key, Any]
"""The new values of rows. None deletes a row."""


class Write(Enum):
    """The purpose of a commit."""

    FIRST_PHASE = "a PREPARE, a try phase, or the commit of an AT or local session"
    FINISH = "the second phase of an XA or AT branch"
    HANDLER = "a confirm or cancel phase"
    TOMBSTONE = "a tombstone"
    CLEANUP = "the deletion of old records"


REPAIRABLE = (Write.FINISH, Write.CLEANUP)
"""The commits whose loss Quorate repairs. A replica that lacks any other commit has lost data permanently."""


class Commit(NamedTuple):
    purpose: Write
    before: Changes


class Server:
    """The rows and the write-ahead log of one database."""

    def __init__(self, identity: str, on_change: Callable[[Key], None] = lambda key: None) -> None:
        self.identity = identity
        self.coordinator = ""
        self.rows: dict[Key, Any] = {}
        self.is_up = True
        self.life = 0
        """The number of crashes and failovers, each of which ends all open transactions."""
        self.removed_count = 0
        self._on_change = on_change
        self._log: list[Commit] = []
        self._synced_count = 0

    def is_durable(self, purpose: Write) -> bool:
        return purpose is not Write.CLEANUP

    def commit(self, purpose: Write, changes: Changes) -> None:
        self._log.append(Commit(purpose, {key: self.rows.get(key) for key in changes}))
        self._apply(changes)
        if self.is_durable(purpose):
            self._synced_count = len(self._log)

    def _apply(self, changes: Changes) -> None:
        for key, value in changes.items():
            if value is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = value
            self._on_change(key)

    def crash(self) -> None:
        """Loses the commits that have not been synced."""
        self.life += 1
        while len(self._log) > self._synced_count:
            self._apply(self._log.pop().before)

    def fail_over(self, on_lost: Callable[[Key], None]) -> None:
        """Promotes a replica that lacks the latest commits, as far back as they are `REPAIRABLE`."""
        self.life += 1
        while self._log and self._log[-1].purpose in REPAIRABLE:
            before = self._log.pop().before
            for key in before:
                on_lost(key)
            self._apply(before)
        self._synced_count = len(self._log)

    def unfinished(self) -> list[Key]:
        """Returns the keys of the prepared branches and of the undo records."""
        return [key for key, value in self.rows.items() if key.table in (PREPARED, UNDO) and value != TOMBSTONE]


async def _no_fault(point: str) -> None: ...


def _key(table: str, branch: BranchId) -> Key:
    return Key(table, branch.gid, branch.branch)


class SimulatedDatabase(DecidingResource, UndoingResource):
    """One process's declaration of a database. `server` is where its URL leads, and `reach` is called before each operation."""

    def __init__(self, name: str, server: Server, mode: str, reach: Callable[[str], Awaitable[None]] = _no_fault) -> None:
        self.name = name
        self.server = server
        self.mode = mode
        self.decides = self.asks_for_decisions = self.settles = mode == "local"
        self.may_fail_over = mode != "local"
        self.is_behind_proxy = False
        """True if the connections stay open when `server` changes."""
        self.preparing: dict[BranchId, asyncio.Task[None]] = {}
        """The PREPARE of each of this process's branches. It is not cancelled with its caller, and `finish` waits for it."""
        self._reach = reach

    async def _connect(self, operation: str) -> Server:
        await self._reach(f"{self.name} {operation}")
        await asyncio.sleep(DELAY_S)
        if not self.server.is_up:
            raise Unavailable(f"{self.name} is down")
        return self.server

    async def connect(self, operation: str) -> Server:
        """Returns the server after the check that `SqlDatabase` makes on each new connection."""
        server = await self._connect(operation)
        if not self.is_behind_proxy:
            self.check_identity(server.identity)
        return server

    async def commit(self, server: Server, purpose: Write, changes: Changes) -> None:
        """Commits, and loses the response if the server fails immediately afterwards."""
        life = server.life
        server.commit(purpose, changes)
        await asyncio.sleep(DELAY_S)
        if server.life != life:
            raise Uncertain(f"the connection to {self.name} was lost during a commit")

    async def open(self, coordinator: str) -> None:
        server = await self._connect("open")
        server.coordinator = server.coordinator or coordinator
        if server.coordinator != coordinator:
            raise BadRequest(f"{self.name} is used by coordinator {server.coordinator}")
        self.identity = server.identity

    async def read_identity(self) -> str:
        return (await self._connect("identity")).identity

    async def close(self) -> None: ...

    # XA and local sessions

    async def begin(self, branch: BranchId, *, timeout: float) -> Session:
        tables.check_branch(branch)
        return Session(self, await self.connect("begin"), branch)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        tables.check_branch(branch)
        if (preparing := self.preparing.pop(branch, None)) is not None:
            await asyncio.wait([preparing])
        server, marker = await self.connect("finish"), _key(FIRST_PHASE, branch)
        if (prepared := server.rows.get(_key(PREPARED, branch))) is not None:
            changes = prepared | {marker: "prepare"} if commit else {marker: TOMBSTONE}
            await self.commit(server, Write.FINISH, changes | {_key(PREPARED, branch): None})
        elif not commit and marker not in server.rows:
            await self.commit(server, Write.TOMBSTONE, {marker: TOMBSTONE})
        elif (server.rows.get(marker) == "prepare") != commit:
            return BranchResult.HEURISTIC
        return BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK

    async def prepared(self) -> list[BranchId]:
        server = await self.connect("list")
        return [BranchId(server.coordinator, key.gid, key.name) for key in server.unfinished() if key.table == PREPARED]

    async def recorded_commit(self, branch: BranchId) -> bool | None:
        return {"commit": True, TOMBSTONE: False}.get((await self.connect("look up")).rows.get(_key(FIRST_PHASE, branch)))

    async def settle(self, branch: BranchId) -> bool:
        server, marker = await self.connect("settle"), _key(FIRST_PHASE, branch)
        if marker in server.rows:
            return server.rows[marker] == "commit"
        await self.commit(server, Write.TOMBSTONE, {marker: TOMBSTONE})
        return False

    # TCC actions

    async def run[T](self, branch: BranchId, operation: Operation, work: Callable[[Any], Awaitable[T]]) -> T | None:
        """Runs a phase without interruption, which stands in for the lock on its barrier row. `work` must therefore not suspend."""
        server, tried = await self.connect(operation.value), _key(FIRST_PHASE, branch)
        own = tried if operation is Operation.TRY else _key(SECOND_PHASE, branch)
        if (before := server.rows.get(own)) == operation.value:
            return None
        if before is not None:
            raise (Refused if operation is Operation.TRY else BadRequest)(f"the {before} phase of branch {branch} has already run")
        changes, result = {own: operation.value}, None
        if operation is Operation.CANCEL and tried not in server.rows:
            changes[tried] = operation.value
        elif operation is Operation.CONFIRM and server.rows.get(tried) != Operation.TRY.value:
            raise BadRequest(f"branch {branch} cannot be confirmed because its try phase has not run")
        else:
            result = await work(changes)
        await self.commit(server, Write.FIRST_PHASE if operation is Operation.TRY else Write.HANDLER, changes)
        return result

    # AT mode

    async def write_with_undo(self, transaction: TransactionContext, key: Key, value: str) -> None:
        """Inserts a row in the steps that `ATDatabase.session` takes."""
        await transaction._registrar.participants.open(self, transaction._life.log.id)
        transaction._life.check_open()
        branch = transaction._branches.next_branch(self.name)
        async with transaction._branches.interruptible():
            session = await self.begin(branch, timeout=transaction._life.left)
            await row_locks.lock(transaction._registrar, branch, self.name, [row_key(self.name, key.table, key[1:])], wait_s=1)
            await session.end("commit", _key(UNDO, branch), {key: value, _key(UNDO, branch): {key: None}})

    async def undo(self, branch: BranchId) -> str:
        server, key = await self.connect("undo"), _key(UNDO, branch)
        if key not in server.rows:
            await self.commit(server, Write.TOMBSTONE, {key: TOMBSTONE})
        elif server.rows[key] != TOMBSTONE:
            await self.commit(server, Write.FINISH, server.rows[key] | {key: None})
        return ""

    async def forget(self, branch: BranchId) -> None:
        await self.commit(await self.connect("forget"), Write.FINISH, {_key(UNDO, branch): None})

    # Recovery and cleanup

    async def unfinished(self, coordinator: str) -> dict[BranchId, Mode]:
        found = (await self.connect("list")).unfinished()
        return {BranchId(coordinator, key.gid, key.name): Mode.XA if key.table == PREPARED else Mode.AT for key in found}

    async def finish_again(self, branch: BranchId, mode: Mode, *, commit: bool) -> str:
        if mode == Mode.XA:
            await self.finish(branch, commit=commit, details={})
        else:
            await (self.forget(branch) if commit else self.undo(branch))
        return ""

    async def remove_old(self, horizon_ms: int, kept: object = ()) -> bool:
        server = await self.connect("cleanup")
        first_kept_ms = horizon_ms - tables.ROW_RETENTION_MS
        if old := [key for key in server.rows if key.table not in (DATA, PREPARED) and began_ms(key.gid) < first_kept_ms]:
            server.removed_count += len(old)
            await self.commit(server, Write.CLEANUP, dict.fromkeys(old))
        return False


class Session(Work):
    """An open transaction, which stays with the server on which it began."""

    def __init__(self, database: SimulatedDatabase, server: Server, branch: BranchId) -> None:
        self.changes: dict[Key, Any] = {}
        self._database = database
        self._server = server
        self._life = server.life
        self._branch = branch

    async def end(self, operation: str, marker: Key, changes: Changes) -> None:
        """Commits the changes, unless a tombstone has taken the place of the branch's record."""
        server = await self._database.connect(operation)
        if server is not self._server or server.life != self._life:
            raise Unavailable(f"the connection to {self._database.name} was lost")
        if marker in server.rows:
            raise Refused(f"branch {self._branch} was rolled back before its {operation}")
        await self._database.commit(server, Write.FIRST_PHASE, changes)

    async def prepare(self) -> None:
        if self._database.mode == "xa":
            work = self.end("prepare", _key(FIRST_PHASE, self._branch), {_key(PREPARED, self._branch): self.changes})
            preparing = self._database.preparing[self._branch] = asyncio.create_task(work)
            await asyncio.shield(preparing)

    async def commit(self) -> None:
        marker = _key(FIRST_PHASE, self._branch)
        await self.end("commit", marker, self.changes | {marker: "commit"})

    async def abandon(self) -> None:
        """Does nothing, because the changes have not left this process."""
