"""Joins a transaction that another process began. transactions/header.py describes the header that propagates it.

Invariant: a response is sent only after all the work for its request has been prepared. The branches then wait for the decision, even if
this process dies.
"""

import asyncio
from collections.abc import Sequence
from types import TracebackType

from quorate import tracing
from quorate.errors import BadRequest, Unavailable
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.tasks import run_to_completion
from quorate.transactions.client.context import Status, TransactionContext, current, error_text
from quorate.transactions.client.participants import Participants
from quorate.transactions.commands import LockConflict
from quorate.transactions.errors import Closed, NotJoined, RolledBack
from quorate.transactions.header import TransactionHeader, no_vote, parse_header, voted_branches
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import Branch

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
        self._become(Status.ACTIVE)

    async def __aenter__(self) -> "JoinedTransaction":
        self.until = asyncio.get_running_loop().time() + self._left
        self._outer = current.get()
        current.set(self)
        self._span = tracing.request_span("join transaction", {"quorate.transaction.id": self.gid}, self._caller)
        self._span.activate()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if current.get() is self:  # A generator may be closed in another context.
            current.set(self._outer)
        self._span.deactivate()
        if self._status is Status.VOTED:
            return
        self.fail(error or RolledBack("the request ended without a vote"))
        self._span.end(self.failure)
        if kind is not GeneratorExit:
            await run_to_completion(self.abandon())
        elif running_loop() is not None:  # Without an event loop, no cleanup is possible.
            self.log.spawn(self.abandon())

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
    transaction.votes.extend(voted_branches(values))
    transaction.refused.extend(voted_branches(values, "refused"))
    if "failed" in values and transaction.is_closed:  # The block can no longer report this failure, and the status might be 200.
        raise Closed(f"{service} voted no after the block of transaction {transaction.gid} had ended; await the request inside the block")
