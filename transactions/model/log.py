"""The client of the coordinator's log, with one method for each command. Commands are idempotent and are retried until they time out."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from operator import itemgetter
from secrets import token_hex
from typing import Any, NamedTuple

from msgpack import packb, unpackb

from quorate import clock
from quorate.clock import TIMEOUT_S_MAX
from quorate.cluster.client import Client
from quorate.cluster.client.subscription import Subscription
from quorate.cluster.wire.paced import CLIENT_ELEMENTS_MAX
from quorate.errors import BadRequest, QuorateError
from quorate.isolation import track
from quorate.protocols.shared.sessions import Status
from quorate.tasks import BackgroundTasks
from quorate.text import storable
from quorate.transactions.model.batches import Batches, GroupCommit
from quorate.transactions.model.commands import (
    AlreadyDecided,
    Begin,
    Commit,
    Decide,
    Decision,
    Ended,
    FindLockConflict,
    Finish,
    GetOutcome,
    Identify,
    KeyTaken,
    Lock,
    LockConflict,
    Locked,
    PlainReport,
    Register,
    Registered,
    Report,
    Show,
    ShowResult,
    Start,
    StoreResult,
)
from quorate.transactions.model.encoding import Forgotten, Record, Request, ResultTag, Unknown
from quorate.transactions.model.errors import Closed, DuplicateTransaction, Outcome
from quorate.transactions.model.owners import Claims
from quorate.transactions.model.records import (
    GID_LENGTH,
    GROUP,
    LABEL_LENGTH_MAX,
    OUTCOMES,
    ROW_RETENTION_MS,
    TIMEOUT_MS_MIN,
    Branch,
    BranchState,
    Mode,
    State,
    TransactionRecord,
    began_ms,
    is_gid,
    pack,
    registration,
    unscoped,
)
from quorate.transactions.model.status_report import StatusReport
from quorate.units import INTEGER_MAX

REPORT_DELAY_S = 0.1
"""How long the client collects reports of finished branches, so that the reports can share one log entry.

This delay is well below `driver.GRACE_MS`, the time after which unreported branches are assigned to other workers.
"""
TEXT_LENGTH_MAX = 1_000
"""The maximum length of a reason, an error or a note in a request. The coordinator stores no more than this."""
REPORTS_MAX = 500
"""The maximum number of branch reports in one command."""
CALL_TIMEOUT_S = 5.0
STALE_AFTER_S = 5.0
"""The age at which the response to a heartbeat is too old for a new transaction, for example after this process has been paused."""
OWN_OUTCOMES_MAX = 10_000
"""The maximum number of outcomes that this process remembers because the log might lack them. This many take about 2 MB."""

_DONE = bytes((Status.DONE,))


class Opening(NamedTuple):
    """What the first log entry of a transaction carries besides its command. See `Start`."""

    recorded_count: int
    label: str
    idempotency_key: str


class CoordinatorLog:
    """The client through which one participating process accesses the coordinator's log. `worker` is the id of that process."""

    def __init__(self, client: Client, make_id: Callable[[int], str] = token_hex) -> None:
        self._tasks = BackgroundTasks()
        self.spawn = self._tasks.spawn
        self._client = client.group(GROUP)
        self._make_id = make_id
        self.worker = make_id(8)
        self.id = ""
        """The coordinator's id, which is set by `open`."""
        self.loop: asyncio.AbstractEventLoop
        """The event loop on which this log and its transactions run, which is set by `open`."""
        self.group_commit = GroupCommit()
        self._batches = Batches(self._send, self._tasks)
        self._ahead_ms = 0
        """The offset of the coordinator's clock from the clock of this process's event loop."""
        self._recorded_count: int | None = None
        """The count for `Start` from the last heartbeat, or None if the cluster does not accept that command yet."""
        self.version = 0
        """The version of the coordinator's commands at the last heartbeat, or 0 before the first."""
        self._stale_at = 0.0
        self.own_outcomes: OrderedDict[str, Outcome | Callable[[], Awaitable[Outcome]]] = OrderedDict()
        """The outcomes of this process's recent transactions. For one that is in doubt, the value is a function that settles it."""
        self._reports: dict[tuple[str, str], PlainReport] = {}
        """The queued reports, by gid and branch."""
        self._reports_in_flight: dict[tuple[str, str], PlainReport] = {}
        self._reporting: asyncio.Task[None] | None = None

    async def open(self) -> None:
        loop = self.loop = asyncio.get_running_loop()
        identity = await self.write(Identify(self._make_id(8)), CALL_TIMEOUT_S)
        self.id, self._ahead_ms = identity.id, identity.now_ms - int(loop.time() * 1000)
        track(self)

    def new_gid(self) -> str:
        """Returns a new transaction id, which begins with the current time."""
        return f"{self.now_ms():012x}{self._make_id(10)}"

    @property
    def client_loop(self) -> asyncio.AbstractEventLoop | None:
        """The loop of the client's connections. Unlike `loop`, it is never that of a parent process once the client has been reset."""
        return self._client._event_loop  # noqa: SLF001

    def forget_heartbeat(self) -> None:
        """Discards the time and the transaction count of a previous test's cluster. A transaction can begin before the next heartbeat."""
        self._stale_at, self._ahead_ms = 0.0, clock.unix_ms() - int(self.loop.time() * 1000)

    def now_ms(self) -> int:
        """Returns the current time on the coordinator's clock."""
        return int(asyncio.get_running_loop().time() * 1000) + self._ahead_ms

    async def opening(self, label: str, idempotency_key: str) -> Opening | None:
        """Returns the `Opening` of a transaction that no node has heard of yet, or None if the cluster's upgrade is unfinished."""
        if asyncio.get_running_loop().time() >= self._stale_at:
            await self.alive()
        if self._recorded_count is None and idempotency_key:
            raise unfinished_upgrade("an idempotency key")
        return None if self._recorded_count is None else Opening(self._recorded_count, label, idempotency_key)

    @property
    def is_upgraded(self) -> bool:
        """True if the cluster accepts this release's commands, according to the last heartbeat."""
        return self._recorded_count is not None

    def remember(self, gid: str, outcome: Outcome | Callable[[], Awaitable[Outcome]]) -> None:
        """Stores an entry of `own_outcomes`."""
        self.own_outcomes[gid] = outcome
        if len(self.own_outcomes) > OWN_OUTCOMES_MAX:
            self.own_outcomes.popitem(last=False)

    async def begin(self, gid: str, branches: Sequence[Branch], *, phases: int, lasts: float, opening: Opening | None = None) -> None:
        """Begins a transaction with a timeout in seconds (`lasts`). The transaction is rolled back if it is still undecided when the
        timeout expires. Raises DuplicateTransaction if the idempotency key is taken.
        """
        await self.group_commit.wait()
        await self._register(Begin(gid, self.worker, _duration_ms(lasts), phases, list(map(registration, branches))), lasts, opening)

    async def register(self, gid: str, branches: Sequence[Branch], *, timeout: float) -> None:
        """Registers branches. Raises Closed if the transaction has been decided."""
        await self._register(Register(gid, list(map(registration, branches))), timeout)

    async def lock(
        self,
        gid: str,
        branch: Branch,
        keys: Sequence[bytes],
        *,
        lasts: float | None,
        phases: int,
        timeout: float,
        opening: Opening | None = None,
    ) -> int | LockConflict:
        """Registers a branch and acquires global locks on the rows that it has changed.

        Returns the branch's position in the transaction, or a `LockConflict`. `lasts` is the transaction's timeout in seconds, or None if
        the transaction has already begun. Raises Closed if the transaction has been decided.
        """
        await self.group_commit.wait()
        lasts_ms = _duration_ms(lasts) if lasts is not None else 0
        result = await self.write(Lock(gid, self.worker, lasts_ms, phases, registration(branch), self._row_keys(keys)), timeout, opening)
        if isinstance(result, Locked):
            return result.branch_index
        if isinstance(result, LockConflict):
            return result
        raise _closed(gid, result)

    async def taken(self, gid: str, keys: Sequence[bytes], *, timeout: float) -> LockConflict | None:
        """Returns a `LockConflict` for the first row in `keys` that another transaction has locked, or None."""
        result = await self.ask(FindLockConflict(gid, self._row_keys(keys)), min(timeout, TIMEOUT_S_MAX))
        return result if isinstance(result, LockConflict) else None

    def _row_keys(self, keys: Sequence[bytes]) -> list[bytes]:
        """Removes the scopes until the cluster is upgraded, because an older node would miss the conflict with a key's plain form."""
        return list(keys if self.is_upgraded else map(unscoped, keys))

    async def settled(self, gid: str, *, timeout: float) -> None:
        """Waits until a transaction has been decided or the timeout has expired."""
        timeout = min(timeout, TIMEOUT_S_MAX - CALL_TIMEOUT_S)
        with suppress(QuorateError):
            await self._client.call("transactions_settled", gid, int(timeout * 1000), timeout=timeout + CALL_TIMEOUT_S, repeatable=True)

    async def decide(
        self,
        gid: str,
        *,
        commit: bool,
        ready: Iterable[str] = (),
        refused: Iterable[str] = (),
        reason: str = "",
        timeout: float,
        opening: Opening | None = None,
    ) -> tuple[Outcome, str]:
        """Requests a decision, and returns the actual decision and its reason.

        `ready` lists the branches that voted yes, and `refused` lists those that had no effect.
        """
        self.group_commit.end()
        return _decision(
            await self.write(
                Decide(gid, commit, list(ready), list(refused), reason and storable(reason, TEXT_LENGTH_MAX)), timeout, opening
            )
        )

    async def commit(self, gid: str, branches: Iterable[Branch], *, timeout: float, opening: Opening | None = None) -> tuple[Outcome, str]:
        """Begins and commits a transaction in one entry, unless it has already been rolled back. See `Commit`."""
        return _decision(await self.write(Commit(gid, self.worker, list(map(registration, branches))), timeout, opening))

    async def store_result(self, gid: str, branch: str, value: bytes, *, timeout: float) -> None:
        await self.write(StoreResult(gid, branch, value), timeout)

    async def outcome(self, gid: str, *, timeout: float) -> Decision | Forgotten | Unknown:
        """Returns the state of a transaction according to the log."""
        result = await self.ask(GetOutcome(check_gid(gid)), timeout)
        # A placeholder such as the all-zero id precedes every horizon, although no transaction has ever had it.
        return Unknown() if isinstance(result, Forgotten) and began_ms(gid) == 0 else result

    async def look_up(self, gid: str, *, timeout: float = CALL_TIMEOUT_S) -> ShowResult | Ended | Unknown:
        return await self.ask(Show(gid), timeout)

    async def show(self, gid: str, *, timeout: float = CALL_TIMEOUT_S) -> TransactionRecord | None:
        """Returns an unfinished transaction, or None if it has ended or never existed."""
        result = await self.look_up(gid, timeout=timeout)
        return result.transaction if isinstance(result, ShowResult) else None

    def finished(self, gid: str, branch: str, state: BranchState, note: str = "") -> None:
        """Queues a report of a branch's outcome. Until the report is written, another process may finish the branch again."""
        self._reports.setdefault((gid, branch), (gid, branch, int(state), note and storable(note, TEXT_LENGTH_MAX)))
        if self._reporting is None:
            self._reporting = asyncio.create_task(self._report())

    def is_unreported(self, gid: str, branch: str) -> bool:
        """Returns True if this process has finished the branch, and the report has not been written yet."""
        return (gid, branch) in self._reports or (gid, branch) in self._reports_in_flight

    async def report(self, gid: str, branch: Branch, state: BranchState, note: str, *, commit: bool) -> None:
        """Works like `finished`, but writes the report of a rollback at once if it releases row locks or makes the outcome mixed."""
        if commit or not (branch.mode == Mode.AT or state is BranchState.HEURISTIC):
            self.finished(gid, branch.id, state, note)
            return
        with suppress(QuorateError):
            await self.write(Finish([Report(gid, branch.id, state, storable(note, TEXT_LENGTH_MAX))]), CALL_TIMEOUT_S)

    async def _report(self) -> None:
        try:
            while self._reports:
                if len(self._reports) < REPORTS_MAX:
                    await asyncio.sleep(REPORT_DELAY_S)
                self._reports_in_flight, self._reports = self._reports, {}
                # The state machine ends a transaction in one step if its reports are adjacent.
                rows = sorted(self._reports_in_flight.values(), key=itemgetter(0))
                with suppress(QuorateError):  # If the reports are lost, the leader retries these branches, which produces new reports.
                    for start in range(0, len(rows), REPORTS_MAX):
                        await self.write(Finish(rows[start : start + REPORTS_MAX]), CALL_TIMEOUT_S)
                self._reports_in_flight = {}
        finally:
            self._reporting = None

    async def close(self) -> None:
        """Waits until all background work has ended and all queued reports have been sent."""
        await self._tasks.wait()
        if self._reporting is not None:
            await self._reporting

    # Worker requests

    def work(self, capabilities: Iterable[str]) -> Subscription:
        """Subscribes to the leader's commit and rollback orders. Each notification is [gid, commit, branch]."""
        names = sorted(capabilities)  # Those that exceed a request's limit share its last element.
        if rest := names[CLIENT_ELEMENTS_MAX - 1 :]:
            names[-len(rest) :] = ["\0".join(rest)]
        return self._client.subscribe("transactions_work", self.worker, names, end="transactions_leave", timeout=CALL_TIMEOUT_S)

    async def alive(self) -> bool:
        """Sends a heartbeat to the leader, and learns its time. Returns False if this process must subscribe again."""
        loop = asyncio.get_running_loop()
        reply = await self.call_leader("transactions_heartbeat", self.worker, urgent=True)
        is_registered, now_ms, self._recorded_count, self.version, *_ = reply
        self._ahead_ms = now_ms - int(loop.time() * 1000)
        self._stale_at = loop.time() + STALE_AFTER_S
        return bool(is_registered)

    async def claim(self, claims: Claims, *, checks: bool, timeout: float = CALL_TIMEOUT_S) -> Claims:
        """Replaces this process's claims. With `checks`, returns the colliding claims of another process instead, if there are any."""
        return await self.call_leader("transactions_claim", self.worker, packb(claims), checks, timeout=timeout) or {}

    async def unfinished_report(self, gid: str, limit: int, timeout: float) -> StatusReport:
        reply = await self._client.call("transactions_unfinished", gid, limit, timeout=timeout, read_only=True)
        try:
            return StatusReport.from_row(reply)
        except (TypeError, ValueError) as error:
            raise BadRequest(f"invalid response from the coordinator: {error}") from None

    async def cleanup_horizon(self) -> tuple[int, frozenset[str]]:
        """Returns the time before which the records of transactions are no longer in use, or 0 if no such time is known yet.

        The second item has the exceptions: the gids of the runs of durable sagas whose rows would otherwise be old enough to be deleted.
        """
        time_ms, gids = await self.call_leader("transactions_horizon_except_runs", ROW_RETENTION_MS)
        return time_ms, frozenset(gids.split())

    async def call_leader(self, method: str, *params: object, timeout: float = CALL_TIMEOUT_S, urgent: bool = False) -> Any:
        """Calls an idempotent method of the leader."""
        return await self._client.call(method, *params, timeout=timeout, repeatable=True, urgent=urgent)

    async def failed(self, gid: str, branch: str, error: str) -> None:
        """Reports why a branch could not be finished, so that operators can see the error."""
        with suppress(QuorateError):
            await self._client.call(
                "transactions_failed", gid, branch, storable(error, TEXT_LENGTH_MAX), timeout=CALL_TIMEOUT_S, repeatable=True
            )

    # Requests

    async def _register(self, command: Begin | Register, timeout: float, opening: Opening | None = None) -> None:
        if not isinstance(result := await self.write(command, timeout, opening), Registered):
            raise _closed(command.gid, result)

    async def write[R: Record](self, command: Request[R], timeout: float, opening: Opening | None = None) -> R:
        """Replicates a command and returns its result. Raises BadRequest if the coordinator rejects it."""
        if timeout > TIMEOUT_S_MAX:  # A transaction may last longer than a request.
            timeout = TIMEOUT_S_MAX
        packed, loop = pack(command.row if opening is None else (Start.tag, *opening, command.row)), asyncio.get_running_loop()
        until = loop.time() + timeout
        row = await self._batches.add(packed, timeout)
        if row is None:
            row = await self._send(packed, max(0.001, until - loop.time()))
        if opening is not None and row[0] == ResultTag.DUPLICATE:
            raise _duplicate(opening.idempotency_key, KeyTaken.from_row(row))
        return command.result(row)

    async def _send(self, command: bytes, timeout: float) -> list[Any]:
        reply = await self._call("transactions_write", command, timeout=timeout)
        if type(reply) is not bytes or reply[:1] != _DONE:
            raise BadRequest(f"invalid response from the coordinator: {reply!r:.100}")
        row: list[Any] = unpackb(reply[1:])
        return row

    def _call(self, method: str, *params: object, timeout: float) -> Awaitable[Any]:
        """Calls an idempotent method that the leader can also call on itself. See node/node_log.py."""
        return self._client.call(method, *params, timeout=timeout, repeatable=True)

    async def ask[R: Record](self, query: Request[R], timeout: float) -> R:
        return query.result(unpackb(await self._client.query(pack(query.row), timeout=timeout)))


def check_tag(text: str, argument: str) -> str:
    """Returns a label or an idempotency key, or raises BadRequest if it is invalid."""
    if not isinstance(text, str) or not 0 < len(text) <= LABEL_LENGTH_MAX or not text.isprintable():
        raise BadRequest(f"{argument} must be a string of 1 to {LABEL_LENGTH_MAX} printable characters, got {text!r:.120}")
    return text


def unfinished_upgrade(feature: str) -> BadRequest:
    return BadRequest(f"{feature} cannot be used until all nodes run this release and `quorate upgrade finish` has been run")


def _duplicate(key: str, taken: KeyTaken) -> DuplicateTransaction:
    outcome = Outcome.ROLLING_BACK if taken.state == State.ROLLED_BACK else OUTCOMES[State(taken.state)]
    outcome = Outcome.MIXED if taken.is_mixed else outcome
    message = f"the idempotency key {key.splitlines()[-1]!r} belongs to transaction {taken.gid}, which is {outcome.value}"
    return DuplicateTransaction(message, gid=taken.gid, outcome=outcome.value)


def _closed(gid: str, result: Ended | Unknown) -> Closed:
    if isinstance(result, AlreadyDecided):
        return Closed(f"transaction {gid} was already {OUTCOMES[result.state].value}{f': {result.reason}' if result.reason else ''}")
    return Closed(f"transaction {gid} is unknown to the coordinator, so no work can be added to it")


def check_gid(gid: str) -> str:
    if not is_gid(gid):
        raise BadRequest(f"a transaction id must be {GID_LENGTH} hexadecimal digits, got {gid!r:.80}")
    return gid


def _decision(result: Decision | Ended | Unknown) -> tuple[Outcome, str]:
    if isinstance(result, Decision):
        return OUTCOMES[result.state], result.reason
    if isinstance(result, Unknown):
        return Outcome.ROLLED_BACK, "the coordinator has no record of the transaction"
    raise BadRequest("the coordinator has no record of the transaction; its outcome may no longer be retained")


def _duration_ms(seconds: float) -> int:
    """Converts the time that a transaction has left to milliseconds, but to no fewer than the coordinator accepts.

    Infinity becomes the largest integer, so that the coordinator rejects the value with an error that states the maximum timeout.
    """
    return max(TIMEOUT_MS_MIN, int(min(seconds * 1000, INTEGER_MAX)))
