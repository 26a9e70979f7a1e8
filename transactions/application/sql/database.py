"""A SQL database as a participant in distributed transactions.

Invariant: the outcome of a branch can be determined from the database alone. If the branch's row in `quorate_branches` is visible, the
branch has committed. If the branch is prepared, it is undecided. If a tombstone has taken the row's place, the branch has been rolled back
permanently. evidence.py says when such an observation can be trusted.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Literal, get_args

from sqlalchemy.engine import URL, Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.errors import BadRequest, Unavailable, Uncertain, own_refusal
from quorate.sql_tables import guard_autogenerate
from quorate.tasks import BackgroundTasks
from quorate.transactions.application.sql.branch import LocalWork, SqlWork
from quorate.transactions.application.sql.connections import Connections
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.evidence import Evidence
from quorate.transactions.application.sql.open_transaction import OpenTransaction, SessionStage
from quorate.transactions.application.sql.results import Results
from quorate.transactions.application.sql.session_events import SessionEvents
from quorate.transactions.application.sql.session_writes import holding
from quorate.transactions.application.sql.tables import REMOVED_MAX, BranchRow, Mark, Tables, check_branch, row
from quorate.transactions.model import records
from quorate.transactions.model.resources import BranchId, BranchResult, DecidingResource, LocalResource, Operation, Work

Mode = Literal["xa", "local", "at"]

FINISH_TIMEOUT_S = 10.0
"""The timeout of one attempt to commit or roll back a branch. The coordinator retries failed attempts."""
FINISH_ATTEMPTS = 5
"""The maximum number of attempts that `_finish` makes for one branch.

Several attempts can be needed, because another connection can prepare or finish the branch between two of the method's statements.
"""
ACTION_TIMEOUT_S = 30.0
"""The lock timeout and the idle timeout of a TCC action's transaction."""
ABANDONED_MAX = 10_000
"""The maximum number of abandoned branches that are remembered. At this limit, the entries take about 3 MB.

An entry is normally removed almost immediately, when the transaction is decided.
"""
TOMBSTONE_TIMEOUT_S = 0.5
"""How long a rollback waits for a concurrent PREPARE."""
IDENTITY_KEY = "quorate_identity"
"""The key under which a connection's `info` stores the identity of the database that the connection leads to."""


class SqlDatabase(DecidingResource, LocalResource):
    """The resource manager for a database, given as a URL or an AsyncEngine. An engine that the caller passes in is never closed."""

    def __init__(self, name: str, database: str | URL | AsyncEngine, *, mode: Mode = "xa") -> None:
        self._tasks = BackgroundTasks()
        self.spawn = self._tasks.spawn
        self.connections = Connections(name, database)
        if mode not in get_args(Mode):
            raise self.connections.bad(f'mode must be "xa", "at" or "local", got {mode!r}. TCC actions use mode="local"')
        guard_autogenerate()
        self.name = name
        self.mode = mode
        self.dialect = self.connections.dialect
        self.has_details = self.dialect.is_prepared_bound and mode == "xa"
        self.decides = self.asks_for_decisions = self.settles = mode == "local"
        self.may_fail_over = mode != "local" and not self.dialect.has_one_writer
        self._unique_id = ""
        self._has_seen_other = False
        """True once an open connection has led to another identity. From then on, every use of a connection is checked."""
        self.works: dict[BranchId, SqlWork] = {}
        """The branches whose connections are open in this process."""
        self._abandoned: dict[BranchId, bool] = {}
        """The branches that this process rolled back before they were prepared. Finishing them needs no database query."""
        self._tables: Tables | None = None
        self._evidence: Evidence | None = None
        self._isolation: str | None = None
        self._role_reset = ""
        self.removers: list[Callable[[AsyncConnection, int], Awaitable[int]]] = []
        """The functions that delete old rows from Quorate's other tables, given the horizon of `remove_old`.

        Each function returns the number of rows that it deleted. A result of `REMOVED_MAX` means that more old rows might remain.
        """
        if mode == "xa" and not self.dialect.has_xa:
            raise self.connections.bad(
                f'{self.dialect.label} does not support prepared transactions; declare the database with mode="local"'
            )

    @property
    def engine(self) -> AsyncEngine:
        return self.connections.engine

    def __repr__(self) -> str:
        return f"<SqlDatabase {self.name} {self.mode} {self.engine.url.render_as_string(hide_password=True)}>"

    async def open(self, coordinator: str, *, creates_identity: bool = True) -> None:
        if BranchId.parse(str(BranchId(coordinator, "0" * 32, "x"))) is None:
            raise BadRequest(f"a coordinator id must be 16 hexadecimal digits, got {coordinator!r:.80}")
        async with self.connections.control() as connection:
            try:
                await self.connections.check_durability(connection)
                tables = await self.connections.tables(connection)
                if self.mode == "xa":
                    await self.dialect.check_xa(connection)
                    await tables.check_recovery(connection)
                self._role_reset = await self.dialect.role_reset(connection)
                await connection.commit()
                known = await tables.open(connection, coordinator, creates=creates_identity)
                if known == coordinator:
                    self._evidence = await Evidence.open(self.dialect, tables.branches, connection)
                    self._unique_id = await tables.unique_id(connection, creates=creates_identity)
                    self.identity = connection.info[IDENTITY_KEY] = await tables.identity(connection, self._unique_id)
            except BadRequest as error:
                raise self.connections.bad(str(error)) from None
        if known != coordinator:
            raise self.connections.bad(
                f"the database is used by coordinator {known}, but this process is connected to coordinator {coordinator}. Two "
                "coordinators cannot share a database, because neither sees the other's transactions. Use the cluster or data "
                f"directory of coordinator {known}. If it is embedded, `quorate up --from DIR` moves its directory (./.quorate by default) "
                f"into a new cluster. If that coordinator's data is permanently lost, first finish its prepared branches, which hold "
                "locks, with `quorate transactions doctor --finish-orphans` and a --database for each of its databases. Then run: "
                f"DELETE FROM {tables.coordinator};"
            )
        self._isolation = await self.connections.isolation()
        self._tables, self.results = tables, Results(self.connections, tables)
        self.connections.check_each = self._check_connection if creates_identity else None

    async def _check_connection(self, connection: AsyncConnection) -> None:
        """Refuses a new connection that leads to another database, where a branch would find nothing to undo."""
        if self._has_seen_other or connection.info.get(IDENTITY_KEY) != self.identity:
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                self.check_identity(await self._identity_of(connection))
                await connection.rollback()
            connection.info[IDENTITY_KEY] = self.identity

    @property
    def deciders(self) -> tuple[str, ...]:
        return (*super().deciders, f"{self.name}:{self._unique_id}")  # Older releases use the second form.

    async def read_identity(self) -> str:
        async with self.connections.control() as connection:
            return await self._identity_of(connection)

    async def _identity_of(self, connection: AsyncConnection) -> str:
        """Reads the identity. Once any connection has led to another database, all connections are checked before each use."""
        found = await self.tables.identity(connection, await self.tables.unique_id(connection))
        self._has_seen_other |= found != self.identity
        return found

    async def remove_old(self, horizon_ms: int, kept: Container[str] = ()) -> bool:
        async with self.connections.control() as connection:
            counts = [await table.remove_old(connection, horizon_ms, kept) for table in (self.tables, self.results)]
            return max(counts + [await remove(connection, horizon_ms) for remove in self.removers]) >= REMOVED_MAX

    async def close(self) -> None:
        await asyncio.gather(*(work.leave() for work in list(self.works.values())))
        await self._tasks.wait()
        self.connections.check_each = None
        await self.connections.close()

    # Branches

    async def begin(self, branch: BranchId, *, timeout: float) -> Work:
        check_branch(branch)
        if self.mode == "local":
            return LocalWork(self, branch, await self.begin_for_application(None, timeout))
        transaction = await self.begin_for_application(branch, timeout)
        if branch in self.works:
            await transaction.rollback()
            raise self.connections.bad(f"branch {branch} is already open in this process")
        work = self.works[branch] = SqlWork(self, branch, transaction)
        return work

    async def begin_for_application(self, branch: BranchId | None, timeout: float) -> OpenTransaction:
        """Begins an XA branch or a local transaction whose session the application uses."""
        transaction = await self.connections.begin(branch, isolation=self._isolation, timeout=timeout, for_application=True)
        transaction.events = SessionEvents(transaction.session)
        return transaction

    def in_own_role(self, statement: str = "") -> str:
        """Returns the statement, prefixed with SQL that reverts any SET ROLE by the application. It is used at the end of a transaction."""
        return "; ".join(filter(None, (self._role_reset, statement)))

    async def prepare(self, transaction: OpenTransaction, branch: BranchId) -> None:
        await self.dialect.prepare(transaction.send, branch, self.in_own_role(self.tables.marker(branch)))

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        check_branch(branch)
        try:
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                if self._abandoned.pop(branch, False) and not commit:
                    return BranchResult.ROLLED_BACK
                work = self.works.pop(branch, None)
                # A rollback that is not durable also needs a tombstone, because the coordinator is about to forget the branch.
                if work is not None and await work.finish(commit=commit) and (commit or self.dialect.is_rollback_durable):
                    return BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK
                async with self.connections.control() as connection:
                    return await self._finish(connection, branch, commit, details)
        except TimeoutError as error:
            raise self.connections.explained(error) from None

    async def _finish(self, connection: AsyncConnection, branch: BranchId, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        """Commits or rolls back a branch from a connection other than its own."""
        send = await self.dialect.sender_of(connection)
        for _ in range(FINISH_ATTEMPTS):
            try:
                await self.dialect.finish(send, branch, commit=commit, is_own=False)
                if commit:
                    return BranchResult.COMMITTED
            except Exception as error:
                if self.dialect.failure(error) not in (Failure.UNKNOWN_BRANCH, Failure.BLOCKED):
                    raise
            if str(branch) in await self.dialect.prepared(connection):  # Another connection holds the branch, or it was only just prepared.
                await self.dialect.free(connection, details)
                continue
            try:
                async with self.evidence.transaction(connection, timeout=FINISH_TIMEOUT_S if commit else TOMBSTONE_TIMEOUT_S):
                    if not commit:
                        written_by = await self._insert_or_read(connection, row(branch, Mark.ROLLBACK))
                    elif str(branch) in await self.dialect.prepared(connection):  # The list above was not evidence.
                        continue
                    else:
                        written_by = await self.tables.written_by(connection, row(branch, Mark.PREPARE))
            except Exception as error:
                if self.dialect.failure(error) is not Failure.BLOCKED:
                    raise
                await self.dialect.rollback(send, None)  # The branch's own row is being written, so it is prepared or about to be.
                continue
            if written_by == Mark.PREPARE:
                return BranchResult.COMMITTED if commit else BranchResult.HEURISTIC
            return BranchResult.HEURISTIC if commit else BranchResult.ROLLED_BACK
        raise Unavailable(
            f"{self.connections}: cannot finish the branch yet, because another connection holds branch {branch}; retry later"
        )

    async def _insert_or_read(self, connection: AsyncConnection, new: BranchRow) -> str | None:
        """Inserts a row and returns None, or returns the operation that has taken its key. An open transaction with that key is awaited."""
        return None if await self.tables.insert(connection, new) else await self.tables.written_by(connection, new)

    @asynccontextmanager
    async def _gathering_evidence(self, timeout: float) -> AsyncIterator[AsyncConnection]:
        """Yields a control connection in an `Evidence.transaction`."""
        async with self.connections.control() as connection:
            try:
                async with asyncio.timeout(timeout), self.evidence.transaction(connection, timeout=timeout):
                    yield connection
            except TimeoutError:
                raise Unavailable(
                    f"{self.connections}: timed out after {timeout:g} s waiting for a write to be acknowledged; check the server and "
                    "its synchronous replicas"
                ) from None

    async def is_prepared(self, branch: BranchId) -> bool:
        """Returns True if the branch is prepared. Unlike the result of `prepared`, this is evidence."""
        async with self._gathering_evidence(FINISH_TIMEOUT_S) as connection:
            return str(branch) in await self.dialect.prepared(connection)

    async def prepared(self) -> list[BranchId]:
        async with self.connections.control() as connection:
            await self.dialect.require_writable(connection)
            names = await self.dialect.prepared(connection)
        return [branch for name in names if (branch := BranchId.parse(name)) is not None]

    async def unfinished(self, coordinator: str) -> dict[BranchId, records.Mode]:
        # MariaDB lists the branches of all its databases. Those with another name are left to the processes that have declared them.
        own = (each for each in await self.prepared() if each.coordinator == coordinator and each.branch.partition(".")[0] == self.name)
        return dict.fromkeys(own, records.Mode.XA)

    async def finish_again(self, branch: BranchId, mode: records.Mode, *, commit: bool) -> str:
        async with self.connections.control() as connection:
            try:
                await self.dialect.finish(await self.dialect.sender_of(connection), branch, commit=commit, is_own=False)
            except Exception as error:
                if self.dialect.failure(error) is not Failure.UNKNOWN_BRANCH:  # Another process may have been faster.
                    raise
        return ""

    async def recorded_commit(self, branch: BranchId) -> bool | None:
        async with self.connections.control() as connection:
            if await self.tables.written_by(connection, row(branch, Mark.COMMIT)) is None:
                return None  # Nothing is concluded, so a query about an unknown transaction writes nothing.
        async with self._gathering_evidence(FINISH_TIMEOUT_S) as connection:
            written_by = await self.tables.written_by(connection, row(branch, Mark.COMMIT))
        return {Mark.COMMIT.value: True, Mark.ROLLBACK.value: False}.get(written_by or "")

    async def settle(self, branch: BranchId) -> bool:
        async with self._gathering_evidence(FINISH_TIMEOUT_S) as connection:
            return await self._insert_or_read(connection, row(branch, Mark.ROLLBACK)) == Mark.COMMIT

    # TCC actions

    async def run[T](self, branch: BranchId, operation: Operation, work: Callable[[AsyncSession], Awaitable[T]]) -> T | None:
        async with self._phase(branch, operation) as (transaction, is_admitted):
            result = await _work_in(transaction, work) if is_admitted else None
        last = self.in_own_role("" if is_admitted else self.evidence.proof())
        await asyncio.shield(self.spawn(self.commit(transaction, lambda: self._has_committed(branch, operation), last)))
        return result

    async def try_once(
        self, branch: BranchId, work: Callable[[AsyncSession], Awaitable[object]], encode: Callable[[object], bytes]
    ) -> bytes:
        async def is_known_to_have_committed() -> bool:
            return False

        await self.results.prepare()
        async with self._phase(branch, Operation.TRY) as (transaction, is_admitted):
            value = encode(await _work_in(transaction, work)) if is_admitted else await self.results.read(transaction.connection, branch)
        last = self.in_own_role(self.results.insert(branch, value) if is_admitted else self.evidence.proof())
        await asyncio.shield(self.spawn(self.commit(transaction, is_known_to_have_committed, last)))
        return value

    async def cancel_with_result(self, branch: BranchId, work: Callable[..., Awaitable[None]], decode: Callable[[bytes], object]) -> None:
        async def with_result(session: AsyncSession) -> None:
            assert isinstance(session.bind, AsyncConnection), session.bind
            stored = await self.results.read(session.bind, branch)
            await work(session, result=decode(stored) if stored else None)

        await self.run(branch, Operation.CANCEL, with_result)

    @asynccontextmanager
    async def _phase(self, branch: BranchId, operation: Operation) -> AsyncIterator[tuple[OpenTransaction, bool]]:
        """Yields the transaction of a phase, and whether its function has to run. An error rolls it back. Otherwise, it stays open."""
        transaction = await self.begin_for_application(None, ACTION_TIMEOUT_S)
        try:
            try:
                is_admitted = await transaction.connection.run_sync(_admit, self.tables, branch, operation)
            except Exception as error:
                raise self.connections.explained(error) from None
            yield transaction, is_admitted
        except BaseException:
            await asyncio.shield(self.spawn(transaction.rollback()))
            raise

    async def commit(
        self, transaction: OpenTransaction, has_committed: Callable[[], Awaitable[bool]], last: str = "", *, has_written: bool = True
    ) -> None:
        """Commits a local transaction. If an SQL statement is passed as `last`, it is run just before the commit.

        If COMMIT is not acknowledged, `has_committed` is called to determine the outcome.
        """
        try:
            async with asyncio.timeout(transaction.timeout):
                await self.dialect.commit(transaction.send, last, has_written=has_written)
        except Exception as error:
            explained = self.connections.explained(error)
            if self.dialect.failure(error) is not Failure.LOST:
                await transaction.rollback()
                raise explained from None
            await transaction.lose()
            if not await has_committed():
                raise explained from None
        else:
            transaction.stage = SessionStage.ENDED
            await transaction.release()
        if transaction.events is not None:
            await transaction.events.on_ended(has_committed=True)

    async def _has_committed(self, branch: BranchId, operation: Operation) -> bool:
        """Returns True if a TCC operation committed. It is called after the response to the operation's COMMIT was lost.

        The check inserts the operation's row again. That insert fails if the operation committed, and blocks while the operation's
        transaction is still open.
        """
        try:
            async with self._gathering_evidence(ACTION_TIMEOUT_S) as connection:
                savepoint = await connection.begin_nested()
                written_by = await self._insert_or_read(connection, row(branch, Mark(operation.value)))
                await savepoint.rollback()
            return written_by == operation.value
        except Exception as error:
            cause = self.connections.explained(error)
            raise Uncertain(f"the {operation.value} phase of branch {branch} may have taken effect and must be retried: {cause}") from None

    # The interface for branches

    @property
    def tables(self) -> Tables:
        if self._tables is None:
            raise self.connections.bad("the database is not open yet; use it inside `async with coordinator:`")
        return self._tables

    @property
    def evidence(self) -> Evidence:
        if self._evidence is None:
            raise self.connections.bad("the database is not open yet; use it inside `async with coordinator:`")
        return self._evidence

    def abandoned(self, branch: BranchId) -> None:
        if len(self._abandoned) >= ABANDONED_MAX:
            del self._abandoned[next(iter(self._abandoned))]
        self._abandoned[branch] = True


async def _work_in[T](transaction: OpenTransaction, work: Callable[[AsyncSession], Awaitable[T]]) -> T:
    with holding(transaction.session.sync_session):
        result = await work(transaction.session)
    await transaction.flush()
    return result


def _admit(connection: Connection, tables: Tables, branch: BranchId, operation: Operation) -> bool:
    return admit(partial(tables.insert_now, connection), partial(tables.written_by_now, connection), branch, operation)


def admit(
    insert: Callable[[BranchRow], bool], written_by: Callable[[BranchRow], str | None], branch: BranchId, operation: Operation
) -> bool:
    """Records a TCC operation at the start of its local transaction. Returns True if the operation's function has to run.

    `insert` and `written_by` do the work of the `Tables` methods with these names, in that transaction.

    Raises Refused for a try phase that arrives after its cancel phase. Raises BadRequest for a sequence of operations that no coordinator
    would send.

    This function always inserts before it reads. If two calls run concurrently, one therefore waits for the other, and they cannot deadlock
    on gap locks.
    """
    own, tried = row(branch, Mark(operation.value)), row(branch, Mark.TRY)
    if not insert(own):
        before = written_by(own)
        if operation is Operation.TRY and before != Mark.TRY:
            raise own_refusal(f"branch {branch} was cancelled before its try phase ran")
        if operation is Operation.TRY and written_by(row(branch, Mark.CANCEL)) == Mark.CANCEL:
            raise own_refusal(f"branch {branch} was cancelled after its try phase had run")
        if before == own.operation:
            return False
        raise BadRequest(f"cannot {operation.value} branch {branch}, because its {before} phase has already run")
    if operation is Operation.CANCEL:
        # If the try phase never ran, this row blocks a late try.
        return not insert(own._replace(phase=tried.phase))
    if operation is Operation.CONFIRM and written_by(tried) != Mark.TRY:
        raise BadRequest(f"branch {branch} cannot be confirmed because its try phase has not run")
    return True
