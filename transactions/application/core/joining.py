"""Joins a transaction that another process began. transactions/model/header.py describes the header that propagates it.

Invariant: a response is sent only after all the work for its request has been prepared. The branches then wait for the decision, even if
this process dies.
"""

import asyncio
from types import TracebackType

from quorate import tracing
from quorate.backoff import Backoff
from quorate.errors import BadRequest
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.tasks import run_to_completion
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.calls import invite, require_yes_vote
from quorate.transactions.application.core.context import TransactionContext
from quorate.transactions.application.core.current import current
from quorate.transactions.application.core.life_cycle import LifeCycle, Status
from quorate.transactions.application.core.listeners import call_listeners_when_finished
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.model.commands import Decision
from quorate.transactions.model.encoding import Forgotten
from quorate.transactions.model.errors import RolledBack, error_text
from quorate.transactions.model.header import TransactionHeader, no_vote, wrote_parameter
from quorate.transactions.model.log import CALL_TIMEOUT_S, CoordinatorLog
from quorate.transactions.model.records import State

DECISION_BACKOFF_S = Backoff(0.01, 1.0)
"""The delays between the queries of a task that has outlived its request and waits for the caller's decision."""
RESPONSE_DELAY_S_MAX = 0.5
"""How long after the vote work waits for the decision while the request is still being served, and might be waiting for that work."""


class JoinedLifeCycle(LifeCycle):
    """The life cycle in a service, which learns the decision only by querying the coordinator."""

    voted_at = 0.0
    is_responding = True
    """True until the response is complete. The caller might need all of it before it decides."""

    def __init__(self, log: CoordinatorLog, invitation: TransactionHeader) -> None:
        super().__init__(log, invitation.gid)
        self.call_ids = invitation.calls
        self.scopes.mark_joined()

    def vote_yes(self) -> None:
        self.voted_at = self.log.loop.time()
        self.advance(Status.VOTED)

    def set_responding(self, is_responding: bool) -> None:
        self.is_responding = is_responding

    async def wait_for_decision(self) -> None:
        await super().wait_for_decision()
        pause_s = DECISION_BACKOFF_S.first
        while self.status is Status.VOTED:  # The coordinator decides by the deadline.
            # A call is revoked before its transaction commits, so the decision must be read first.
            found, *calls = [await self.log.outcome(id, timeout=CALL_TIMEOUT_S) for id in (self.gid, *self.call_ids)]
            if any(isinstance(each, Decision) and each.state == State.ROLLED_BACK for each in (found, *calls)):
                self.advance(Status.ABANDONED)
            elif not isinstance(found, Decision):
                return
            elif found.state == State.COMMITTED:
                if any(isinstance(each, Forgotten) for each in calls):
                    return
                self.advance(Status.COMMITTED)
            elif self.is_responding and self.log.loop.time() >= self.voted_at + RESPONSE_DELAY_S_MAX:
                return
            else:
                await asyncio.sleep(pause_s)
                pause_s = DECISION_BACKOFF_S.after(pause_s)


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

    _life: JoinedLifeCycle

    def __init__(self, log: CoordinatorLog, participants: Participants, invitation: TransactionHeader, suffix: str) -> None:
        super().__init__(Branches(Registrar(JoinedLifeCycle(log, invitation), participants), f".{suffix}"))
        self._registrar.mark_in_log()
        self._left = invitation.left
        self._caller = invitation.trace
        self._inherited_writes = invitation.wrote
        self._registrar.record_remote(written=invitation.wrote)
        self._vote = ""
        self._life.become(Status.ACTIVE)

    async def __aenter__(self) -> JoinedTransaction:
        self._life.set_timeout(self._left)
        self._registrar.participants.transactions.add(self._life, self)
        self._outer = current.get()
        current.set(self._host)
        self._life.trace(tracing.request_span("join transaction", {"quorate.transaction.id": self.gid}, self._caller))
        self._life.span.activate()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if current.get() is self._host:  # A generator may be closed in another context.
            current.set(self._outer)
        self._life.span.deactivate()
        self._life.set_responding(False)
        try:
            if not self._vote:
                await self._leave_without_vote(kind, error)
        finally:
            transactions = self._registrar.participants.transactions
            transactions.remove(self._life)
            if kind is not GeneratorExit and (self._life.commit_listeners or self._life.rollback_listeners):
                transactions.follow(self._life, call_listeners_when_finished(self._life, self._registrar.branches))
            await self._branches.release_locks(is_finished=False)  # This never blocks.

    async def _leave_without_vote(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        self._life.fail(error or RolledBack("the request ended without a vote"))
        self._life.span.end(self._life.scopes.failure)
        if kind is not GeneratorExit:
            await run_to_completion(self.abandon())
        elif running_loop() is not None:  # Without an event loop, no cleanup is possible.
            self._life.log.spawn(self.abandon())

    @property
    def has_worked(self) -> bool:
        """True if the request has begun any work in the transaction.

        :meta private:
        """
        return bool(self._registrar.branches or self._branches.open or self._registrar.votes or self._life.scopes.working_tasks)

    def fail(self, error: BaseException) -> None:
        """Makes this service vote no.

        :meta private:
        """
        self._life.fail(error)

    async def vote_for_error(self, error: Exception) -> str | None:
        """Returns the vote for an exception that has left the application, if the caller needs more than the framework's error page.

        :meta private:
        """
        return None

    def on_responded(self) -> None:
        """Notes that the caller has the whole response, so that the remaining work of the request can wait for the decision.

        :meta private:
        """
        if self._outer is None:  # A caller in the same task continues only when the request has ended.
            self._life.set_responding(False)

    async def abandon(self) -> None:
        """Rolls back the branches that are not being prepared, and logs any changes that could not be undone.

        :meta private:
        """
        await self._branches.abandon()
        for leftover in self._branches.leftovers():
            application_logger().error("rollback is incomplete", gid=self.gid, difference=leftover)

    async def invite(self) -> str:
        """Returns the header for a request to a further service. See `Transaction.invite`."""
        return await invite(self._host)

    def record_vote(self, header: str | None, *, service: str) -> tuple[str, ...]:
        """Records the vote of a further service, and returns the ids of its branches. See `Transaction.record_vote`."""
        return require_yes_vote(self._host, header, service)

    async def vote(self) -> str:
        """Prepares this service's branches and returns its vote.

        If the work has failed or cannot be prepared, it is rolled back and the vote is no. A second call returns the same vote.

        Returns:
            The value for the `Quorate-Transaction` header of the response.

        Raises:
            BadRequest: If it is called inside an action or an AT session, which must end before the vote.
        """
        if not self._vote:
            if asyncio.current_task() in self._life.scopes.working_tasks:
                raise BadRequest(
                    "vote() must not be called inside an action or an AT session, because it waits for them to end; call it "
                    "after the action or session"
                )
            self._life.end_block()
            if self._life.scopes.failure is None:
                try:
                    async with asyncio.timeout(self._life.left):
                        await self._branches.prepare()
                except Exception as error:
                    self._life.fail(error)
                    # Log the reason, because the header reports only that the service failed and no exception reaches the application.
                    application_logger().warning("this service could not prepare and votes no", gid=self.gid, reason=error_text(error))
            if self._life.scopes.failure is not None:
                await self.abandon()
                self._vote = no_vote(self.gid)
            else:
                voted = [*self._registrar.branches, *self._registrar.votes]
                self._vote = f"{self.gid}; branches={len(voted)}" + (f"; voted={','.join(voted)}" if voted else "")
                if voted and not self._branches.has_written:
                    self._vote += "; readonly=1"
                self._vote += wrote_parameter(self._branches.written().difference(self._inherited_writes))
                self._life.vote_yes()
            if self._registrar.refused:
                self._vote += f"; refused={','.join(self._registrar.refused)}"
            self._life.span.end(self._life.scopes.failure)
            await self._branches.release_locks(is_finished=False)  # A background task of the request might wait for one of them.
        return self._vote
