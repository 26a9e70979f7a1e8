"""Calls the branches of dtm's transactions on the coordinator's leader, in dtm's order and with dtm's parameters.

Participants deduplicate calls, so progress is logged only when no further call can be made. A saga whose steps succeed takes two entries.

Invariants:

- Reports go only to this node's own replica, so a deposed leader cannot decide anything.
- A step is left out of a rollback only if this leader has run the saga from its start and has not called the step. An earlier leader may
  have called any step, and may even still be calling. Only a compensation makes the step's barrier refuse such a call.
- A compensation begins only after the rollback is in the log. A timeout or an operator's rollback abandons the calls that are under way.
"""

import asyncio
import json
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate.backoff import Backoff
from quorate.cluster.node.services import HostingNode
from quorate.errors import BadRequest, QuorateError
from quorate.transactions.model.commands import Decide
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.records import ACTIVE, COMMITTED, ROLLED_BACK, Branch, BranchState, State, TransactionRecord, pack
from quorate.transactions.model.responses import FAILURE, ONGOING, ResponseKind, dtm_kind
from quorate.transactions.node.callbacks import Callbacks, ServiceResponse
from quorate.transactions.node.coordinator.driver import BACKOFF_MS, PhaseTwoDriver
from quorate.transactions.node.coordinator.dtm.records import DONE, FINISHED, OPS, REFUSED, SKIPPED, UNDONE, DtmRecord, Kind, ReportCalls
from quorate.transactions.node.groups import CALL_TIMEOUT_S
from quorate.transactions.node.http_client import HttpRequest, NoResponse
lazy from quorate.cluster.replica.replica import Replica

CALL_TIMEOUT_MS = 10_000
"""The default of `request_timeout`. dtm's is 3 s, but hanging up on a slow participant only adds a concurrent repeat to its load."""
REPORT_INTERVAL_S = 0.05
"""The interval at which the ends of committed transactions are logged together, unless a caller is waiting."""
SECRET_LENGTH_MIN = 6
"""The length from which a word of a caller's header or query value is masked where a participant's response repeats it."""
TIMED_OUT = "timed out after its timeout_to_fail"


class Call(NamedTuple):
    branch: Branch
    op: str
    url: str
    payload: bytes = b""
    can_refuse: bool = False


class Round(NamedTuple):
    """The calls that are under way for a transaction in one state."""

    record: DtmRecord
    state: State
    tasks: asyncio.TaskGroup
    limit: asyncio.Timeout

    def abandon(self) -> None:
        if not self.limit.expired():
            self.limit.reschedule(0)


@dataclass(slots=True)
class Progress:
    """What this leader knows about a transaction. The log may know less."""

    bits: bytearray
    unbegun: set[int]
    """The indexes of the steps that no leader has called."""
    calling: set[int] = field(default_factory=set)
    round: Round | None = None
    failure_count: int = 0
    reason: str = ""
    """Why a saga must roll back. Once it is set, no further action begins."""


class DtmRunner:
    """The leader's work for dtm's transactions during one term.

    `on_ended` receives the gid of each transaction that ends, and `awaited` has the gids for whose end a caller is waiting.
    """

    def __init__(
        self,
        node: HostingNode,
        log: Replica,
        driver: PhaseTwoDriver,
        callbacks: Callbacks,
        on_ended: Callable[[str], None],
        awaited: Container[str],
    ) -> None:
        self._node = node
        self._log = log
        self._driver = driver
        self._machine = driver.machine
        self._callbacks = callbacks
        self._on_ended = on_ended
        self._awaited = awaited
        self._progress: dict[str, Progress] = {}
        self._running: dict[str, asyncio.Task[None]] = {}

    def close(self) -> None:
        for task in self._running.values():
            task.cancel()

    def on_changed(self, gid: str, is_new_saga: bool) -> None:
        if (progress := self._progress.get(gid)) is not None and progress.round is not None:
            progress.round.abandon()
        if (record := self._machine.dtm.unfinished.get(gid)) is None:
            self._progress.pop(gid, None)
            self._on_ended(gid)
            return
        if is_new_saga:
            self._progress[gid] = Progress(bytearray(record.progress), set(range(len(record.branches))))
        else:  # The backoff of an action does not apply to its compensation.
            for branch in record.branches:
                self._driver.forget_attempts(gid, branch.id)
        self._start(gid)

    def consider(self, gid: str) -> None:
        """Continues a transaction that the driver has scanned, if anything is due."""
        if (transaction := self._machine.unfinished.get(gid)) is None:
            return
        record = self._machine.dtm.unfinished[gid]
        if transaction.state == ACTIVE and record.kind != Kind.SAGA:
            if self._is_overdue(transaction) and self._driver.is_due(gid, record.check_back, self._node.clock.now_ms()):
                self._start(gid)
            return
        progress = self._progress_of(record)
        has_calls = bool(self._due_indexes(record, transaction.state, progress))
        if progress.round is None:
            if has_calls or self._has_news(gid, progress):
                self._start(gid)
        elif transaction.state == ACTIVE and self._is_overdue(transaction):
            progress.round.abandon()
        elif has_calls and progress.calling and not progress.round.limit.expired():  # A retry need not wait for a slow sibling.
            progress.round.tasks.create_task(self._call_due(progress.round, progress))

    def _start(self, gid: str) -> None:
        if gid not in self._running:
            self._running[gid] = self._node.start(self._advance(gid))

    async def _advance(self, gid: str) -> None:
        """Makes the calls that are due and logs their results, and repeats this for as long as it changes the transaction's state."""
        try:
            state = None
            await self._callbacks.client.open()
            while (transaction := self._machine.unfinished.get(gid)) is not None and transaction.state != state:
                record, state = self._machine.dtm.unfinished[gid], transaction.state
                if state == ACTIVE and record.kind != Kind.SAGA:
                    await self._time_out(record)
                    continue
                progress = self._progress_of(record)
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as tasks:
                        progress.round = Round(record, state, tasks, limit)
                        await self._call_due(progress.round, progress)
                progress.round = None
                if state == ROLLED_BACK or progress.reason:
                    _skip_unbegun(progress)
                if state == COMMITTED and gid not in self._awaited:
                    await asyncio.sleep(REPORT_INTERVAL_S - asyncio.get_running_loop().time() % REPORT_INTERVAL_S)
                if self._has_news(gid, progress):
                    await self._propose(ReportCalls(gid, bytes(progress.bits), progress.reason))
        finally:
            del self._running[gid]
            if gid in self._progress:
                self._progress[gid].round = None

    async def _propose(self, command: Decide | ReportCalls) -> None:
        with suppress(QuorateError):  # A later scan finds the work again.
            await self._log.propose(stamped(self._node.unix_ms(), pack(command.row)), timeout=CALL_TIMEOUT_S)

    def _progress_of(self, record: DtmRecord) -> Progress:
        if (progress := self._progress.get(record.gid)) is None:
            progress = self._progress[record.gid] = Progress(bytearray(record.progress), set())
        return progress

    def _has_news(self, gid: str, progress: Progress) -> bool:
        """Returns True if a report would change the log."""
        if (transaction := self._machine.unfinished.get(gid)) is None:
            return False
        if transaction.state == ACTIVE:
            return bool(progress.reason) or progress.bits != self._machine.dtm.unfinished[gid].progress
        finished = FINISHED[transaction.state]
        return any(
            bits & finished and each.state == BranchState.OPEN for bits, each in zip(progress.bits, transaction.branches, strict=True)
        )

    def _is_overdue(self, transaction: TransactionRecord) -> bool:
        now_ms = self._node.clock.now_ms()
        return bool(transaction.deadline_ms) and self._driver.deadline_ms(transaction, now_ms, self._node.unix_ms()) <= now_ms

    async def _time_out(self, record: DtmRecord) -> None:
        """Rolls back a prepared transaction, or asks the sender of a message whether its local transaction has committed."""
        response = ServiceResponse(ResponseKind.REFUSED, TIMED_OUT)
        if record.kind == Kind.MESSAGE:
            response = await self._attempt(record, Call(record.check_back, "msg", record.options.check_url, can_refuse=True))
        if response.kind in (ResponseKind.DONE, ResponseKind.REFUSED):
            ready = [branch.id for branch in record.branches]
            await self._propose(Decide(record.gid, response.kind is ResponseKind.DONE, ready, [], response.reason))

    def _due_indexes(self, record: DtmRecord, state: State, progress: Progress) -> list[int]:
        """Returns the indexes of the branches that can be called now, provided that the transaction is still in this state."""
        transaction = self._machine.unfinished.get(record.gid)
        if transaction is None or transaction.state != state or not self._log.is_leader:
            return []
        if state == ACTIVE and not progress.reason and self._is_overdue(transaction):
            progress.reason = TIMED_OUT
        if state == ROLLED_BACK:
            _skip_unbegun(progress)
        elif (state == ACTIVE and progress.reason) or (record.options.delay_ms and self._is_delayed(record)):
            return []
        finished, branches, now_ms = FINISHED[state], transaction.branches, self._node.clock.now_ms()
        left = [index for index, bits in enumerate(progress.bits) if not bits & finished and branches[index].state == BranchState.OPEN]
        ready = (index for index in _unblocked(record, left, is_forward=state != ROLLED_BACK) if index not in progress.calling)
        return [index for index in ready if self._driver.is_due(record.gid, branches[index], now_ms)]

    def _is_delayed(self, record: DtmRecord) -> bool:
        return self._node.unix_ms() < record.began_ms + record.options.delay_ms

    async def _call_due(self, calls: Round, progress: Progress) -> None:
        record, state = calls.record, calls.state
        while indexes := self._due_indexes(record, state, progress):
            index, is_forward = indexes[0], state != ROLLED_BACK
            progress.calling.add(index)
            progress.unbegun.discard(index)
            if len(indexes) > 1:
                calls.tasks.create_task(self._call_due(calls, progress))
            branch = record.branches[index]
            url = branch.forward_url if is_forward else branch.backward_url
            call = Call(record.as_branch(branch), OPS[record.kind][not is_forward], url, branch.payload, can_refuse=state == ACTIVE)
            try:
                response = await self._attempt(record, call)
            finally:
                progress.calling.remove(index)
            if response.kind is ResponseKind.DONE:
                progress.bits[index] |= DONE if is_forward else UNDONE
            elif response.kind is ResponseKind.REFUSED:
                progress.bits[index] |= REFUSED
                progress.reason = progress.reason or response.reason
            elif state == ACTIVE:
                progress.failure_count += 1
                if progress.failure_count > record.options.retry_limit > 0:
                    progress.reason = progress.reason or f"exceeded its retry_limit of {record.options.retry_limit}: {response.reason}"

    async def _attempt(self, record: DtmRecord, call: Call) -> ServiceResponse:
        """Makes a call, and schedules the next attempt unless the response is final."""
        attempts = self._driver.begin_attempt(record.gid, call.branch)
        response = await self._send(record, call) if call.url else ServiceResponse(ResponseKind.DONE)
        if response.kind in (ResponseKind.DONE, ResponseKind.REFUSED):
            self._driver.forget_attempts(record.gid, call.branch.id)
            return response
        interval_ms = record.options.retry_interval_ms
        backoff = Backoff(interval_ms, max(interval_ms, BACKOFF_MS.longest)) if interval_ms else BACKOFF_MS
        is_polling = interval_ms and response.kind is ResponseKind.WORKING
        attempts.next_ms = self._node.clock.now_ms() + backoff.delay(0 if is_polling else attempts.count - 1)
        attempts.error = response.reason
        return response

    async def _send(self, record: DtmRecord, call: Call) -> ServiceResponse:
        method = "POST" if call.payload or record.kind == Kind.XA else "GET"
        timeout_s = (record.options.call_timeout_ms or CALL_TIMEOUT_MS) / 1000
        try:
            given: dict[str, str] = json.loads(record.options.headers) if record.options.headers else {}
            headers = {"Content-Type": "application/json", **given}
            service, url = self._callbacks.allowed.find(call.url)
            secrets = url.query.values()
            url = url.extend_query(gid=record.name, trans_type=record.kind, branch_id=call.branch.id, op=call.op)
            request = HttpRequest(service, method, url, headers, call.payload, timeout_s, (ONGOING, FAILURE))
            response = await self._callbacks.client.send(request)
        except (BadRequest, NoResponse) as error:
            return ServiceResponse(ResponseKind.UNKNOWN, str(error))
        except (ValueError, TypeError) as error:  # Its message could contain a header.
            return ServiceResponse(ResponseKind.UNKNOWN, f"the request cannot be encoded: {type(error).__name__}")
        if (kind := dtm_kind(response.status, response.words)) is ResponseKind.DONE:
            return ServiceResponse(kind)
        if kind is ResponseKind.REFUSED and not call.can_refuse:
            kind = ResponseKind.UNKNOWN
        text = _masked(response.text, [*given.values(), *secrets])
        return ServiceResponse(kind, f"service {service} responded with {response.status} to {method} {url.raw_path}{text and f': {text}'}")


def _unblocked(record: DtmRecord, left: list[int], *, is_forward: bool) -> list[int]:
    """Returns those of the unfinished branches (`left`) that wait for no other one."""
    if record.kind == Kind.TCC or record.kind == Kind.XA:
        return left[-1:] if record.kind == Kind.TCC else left[:1]
    if not record.options.is_concurrent:
        return left[:1] if is_forward else left[-1:]
    if is_forward:
        unfinished = set(left)
        return [index for index in left if unfinished.isdisjoint(record.branches[index].after)]
    needed = set(b"".join(record.branches[index].after for index in left))
    return [index for index in left if index not in needed]


def _skip_unbegun(progress: Progress) -> None:
    while progress.unbegun:
        progress.bits[progress.unbegun.pop()] |= SKIPPED


def _masked(text: str, secrets: list[str]) -> str:
    """Hides the caller's headers and query values in the beginning of a response, which may end in the middle of one."""
    for word in (word for value in secrets for word in value.split() if len(word) >= SECRET_LENGTH_MIN):
        start = word[:SECRET_LENGTH_MIN]
        if start in text:
            text = f"{text.partition(start)[0]}[the rest is hidden, because it repeats a header or a parameter]"
    return text
