"""Joins a transaction that another process began. transactions/header.py describes the header that propagates it.

Invariant: a response is sent only after all the work for its request has been prepared. The branches then wait for the decision, even if
this process dies.
"""

import asyncio
from collections.abc import Sequence
from types import TracebackType

from quorate import tracing
from quorate.backoff import Backoff
from quorate.errors import BadRequest, Unavailable
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.tasks import run_to_completion
from quorate.transactions.arguments import advise
from quorate.transactions.client.context import Status, TransactionContext
from quorate.transactions.client.current import current
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.scopes import Child, Effect, Stage
from quorate.transactions.commands import Decision, LockConflict
from quorate.transactions.errors import Closed, NotJoined, RolledBack, error_text
from quorate.transactions.header import TransactionHeader, no_vote, parse_header, voted_branches
from quorate.transactions.log import CALL_TIMEOUT_S, CoordinatorLog
from quorate.transactions.records import Branch, Mode, State
from quorate.transactions.resources import TOPICS

DECISION_BACKOFF_S = Backoff(0.01, 1.0)
"""The delays between the queries of a task that has outlived its request and waits for the caller's decision."""
RESPONSE_DELAY_S_MAX = 0.5
"""How long after the vote work waits for the decision while the request is still being served, and might be waiting for that work."""
LOOP_PATIENCE_S = 5.0
"""How long after a transaction's deadline a thread still waits for the transaction's event loop, which may have stopped."""


class JoinedTransaction(TransactionContext):
    """This process's share of a transaction that another process began. Create it with `Coordinator.join`.

    Enter it around the work for one request, and call `vote` before sending the response. Leaving the `async with` block without a vote
    rolls the work back.

    Attributes:
        gid: The id of the global transaction.

    Example:
        ```python
        async with coordinator.join(request.headers["Quorate-Transaction"]) as tx:
            response = await handle(request)
            response.headers["Quorate-Transaction"] = await tx.vote()
        ```
    """

    def __init__(self, log: CoordinatorLog, participants: Participants, invitation: TransactionHeader, suffix: str) -> None:
        super().__init__(log, participants, invitation.gid, f".{suffix}")
        self._left = invitation.left
        self._caller = invitation.trace
        self._outer: TransactionContext | None = None
        self._vote = ""
        self._voted_at = 0.0
        self._scopes.is_joined = True
        self._is_responding = True
        """True until the response is complete. The caller might need all of it before it decides."""
        self._become(Status.ACTIVE)

    async def __aenter__(self) -> "JoinedTransaction":
        self.until = asyncio.get_running_loop().time() + self._left
        self.participants.transactions.add(self._scopes, self.gid, self.until)
        self._outer = current.get()
        current.set(self)
        self._span = tracing.request_span("join transaction", {"quorate.transaction.id": self.gid}, self._caller)
        self._span.activate()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if current.get() is self:  # A generator may be closed in another context.
            current.set(self._outer)
        self._span.deactivate()
        self._is_responding = False
        try:
            if self._status is not Status.VOTED:
                await self._leave_without_vote(kind, error)
        finally:
            self.participants.transactions.remove(self._scopes)

    async def _leave_without_vote(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        self.fail(error or RolledBack("the request ended without a vote"))
        self._span.end(self.failure)
        if kind is not GeneratorExit:
            await run_to_completion(self.abandon())
        elif running_loop() is not None:  # Without an event loop, no cleanup is possible.
            self.log.spawn(self.abandon())

    async def _wait_for_decision(self) -> bool:
        await super()._wait_for_decision()
        pause_s = DECISION_BACKOFF_S.first
        while self._scopes.stage is Stage.VOTED:  # The coordinator decides by the deadline.
            is_holding_up_response = self._is_responding and self.log.loop.time() >= self._voted_at + RESPONSE_DELAY_S_MAX
            if is_holding_up_response or not isinstance(found := await self.log.outcome(self.gid, timeout=CALL_TIMEOUT_S), Decision):
                return False
            if found.state == State.ACTIVE:
                await asyncio.sleep(pause_s)
                pause_s = DECISION_BACKOFF_S.after(pause_s)
            else:
                self._scopes.advance(Stage.RELEASED if found.state == State.COMMITTED else Stage.REVOKED)
        return True

    def _on_step_ended(self, id: str) -> None:
        if id in self.branches:
            self._watch_steps([self.branches[id]])

    def _has_written(self) -> bool:
        in_sessions = any(each.work.has_written for each in self.open_branches.values())
        return in_sessions or bool(self._remote_writes) or any(each.mode != Mode.XA for each in self.branches.values())

    async def write_branches(self, branches: list[Branch]) -> None:
        """Registers branches in the coordinator's log.

        :meta private:
        """
        await self.log.register(self.gid, branches, timeout=self.left)

    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | LockConflict:
        """Registers an AT branch and requests its global row locks.

        :meta private:
        """
        return await self.log.lock(self.gid, branch, keys, lasts=None, phases=self.phases, timeout=self.left)

    async def abandon(self) -> None:
        """Rolls back the branches that are not being prepared, and logs any changes that could not be undone.

        :meta private:
        """
        await super().abandon()
        for leftover in self.leftovers():
            application_logger().error("rollback is incomplete", gid=self.gid, difference=leftover)

    async def vote(self) -> str:
        """Prepares this service's branches and returns its vote.

        If the work has failed or cannot be prepared, it is rolled back and the vote is no. A second call returns the same vote.

        Returns:
            The value for the `Quorate-Transaction` header of the response.

        Raises:
            BadRequest: If it is called inside an action or an AT session, which must end before the vote.
        """
        if self._status is not Status.VOTED:
            if asyncio.current_task() in self.working_tasks:
                raise BadRequest(
                    "vote() must not be called inside an action or an AT session, because it waits for them to end; call it "
                    "after the action or session"
                )
            self.ended_by = asyncio.current_task()
            if self.failure is None:
                try:
                    async with asyncio.timeout(self.left):
                        await self.prepare()
                except Exception as error:
                    self.fail(error)
                    # Log the reason, because the header reports only that the service failed and no exception reaches the application.
                    application_logger().warning("this service could not prepare and votes no", gid=self.gid, reason=error_text(error))
            if self.failure is not None:
                await self.abandon()
                self._vote = no_vote(self.gid)
            else:
                voted = [*self.branches, *self.votes]
                self._vote = f"{self.gid}; branches={len(voted)}" + (f"; voted={','.join(voted)}" if voted else "")
                if voted and not self._has_written():
                    self._vote += "; readonly=1"
                self._voted_at = self.log.loop.time()
                self._scopes.advance(Stage.VOTED)
            if self.refused:
                self._vote += f"; refused={','.join(self.refused)}"
            if self._status is Status.CLOSED:  # Another task may have voted meanwhile.
                self._become(Status.VOTED)
                self._span.end(self.failure)
        return self._vote


def request_header(transaction: TransactionContext) -> str:
    """Returns the `Quorate-Transaction` header for an outgoing request."""
    return str(TransactionHeader(transaction.gid, transaction.left, tracing.carried()))


async def invite(transaction: TransactionContext) -> str:
    """Prepares the transaction for a call to another service, and returns the header for that call. Any event loop can await this."""
    transaction.check_open()
    if asyncio.get_running_loop() is not transaction.log.loop:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(invite(transaction), transaction.log.loop))
    async with Child(transaction._scopes):
        await transaction.announce()
    return request_header(transaction)


def invite_from_thread(transaction: TransactionContext) -> str:
    """Works like `invite`, in a thread that has inherited the transaction from a task, for example through `asyncio.to_thread`."""
    transaction.check_open()
    if running_loop() is not None:
        raise BadRequest(
            f"a synchronous HTTP client would block the event loop inside transaction {transaction.gid}; use httpx.AsyncClient, or make "
            "this call in another thread with `asyncio.to_thread`"
        )
    loop = transaction.log.loop
    try:
        return asyncio.run_coroutine_threadsafe(invite(transaction), loop).result(transaction.until - loop.time() + LOOP_PATIENCE_S)
    except TimeoutError:
        raise Unavailable(f"the event loop of transaction {transaction.gid} did not respond, so the request was not sent") from None


def record_vote(transaction: TransactionContext, header: str | None, service: str, status: int) -> None:
    """Records the vote that a service returned in its response header.

    Raises NotJoined if the service did not join the transaction. In that case, the service's changes cannot be rolled back.
    """
    try:
        gid, values = parse_header(header or "")
    except BadRequest:
        gid, values = "", {}
    if gid != transaction.gid:
        reason = (
            "the service failed, or it does not use the transaction middleware"
            if status >= 500
            else "the service does not use the transaction middleware"
        )
        missing = NotJoined(f"{service} responded with status {status} and did not join transaction {transaction.gid}: {reason}")
        transaction.fail(missing)
        raise missing
    if "failed" in values:
        transaction.fail(RolledBack(f"{service} failed and voted no"))
    _record_branches(transaction, service, voted_branches(values), has_written="readonly" not in values)
    transaction.refused.extend(voted_branches(values, "refused"))
    if "failed" in values and transaction.is_closed:  # The block can no longer report this failure, and the status might be 200.
        raise Closed(f"{service} voted no after the block of transaction {transaction.gid} had ended; await the request inside the block")


def _record_branches(transaction: TransactionContext, service: str, ids: Sequence[str], *, has_written: bool) -> None:
    resources = {(service, id.rpartition(".")[0]) for id in ids}
    for _, name in resources & transaction._remote_writes:
        advise(
            name == TOPICS or name.rpartition(".")[2].isdecimal(),  # Actions and AT sessions are numbered, and their changes are visible.
            "each request has its own XA branch or key transaction, so this one cannot see what an earlier request of the transaction "
            'wrote there; if it depends on those writes, combine the requests or use mode="at"',
            f"{name} at {service}",
        )
    if ids and has_written:
        transaction._remote_writes |= resources
        transaction._scopes.record(Effect(f"a call to {service}"))
    transaction.votes.extend(ids)
