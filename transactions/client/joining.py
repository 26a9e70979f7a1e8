"""Taking part in another process's transaction. transactions/header.py describes the header by which services announce it.

The rule: an answer leaves only once everything that was done for it is prepared. Then its branches wait for the decision, whatever becomes
of this process.
"""

import asyncio
from collections.abc import Sequence
from types import TracebackType

from quorate.errors import BadRequest
from quorate.logs import application_logger
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.participation import Participation, Status, current, described
from quorate.transactions.commands import Taken
from quorate.transactions.errors import NotJoined, RolledBack
from quorate.transactions.header import Invitation, parse_header, voted_branches
from quorate.transactions.log import CoordinatorLog, settled
from quorate.transactions.records import Branch
from quorate.transactions.tasks import has_loop


class JoinedTransaction(Participation):
    """`async with` it around the work for one request; then `vote` before the answer leaves."""

    def __init__(self, log: CoordinatorLog, participants: Participants, invitation: Invitation, suffix: str) -> None:
        super().__init__(log, participants, invitation.gid, f".{suffix}")
        self._left = invitation.left
        self._around: Participation | None = None
        self._answer = ""
        self._become(Status.ACTIVE)

    async def __aenter__(self) -> "JoinedTransaction":
        self.until = asyncio.get_running_loop().time() + self._left
        self._around = current.get()
        current.set(self)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if current.get() is self:  # a generator may be closed in another context
            current.set(self._around)
        if self._status is Status.VOTED:
            return
        self.fail(error or RolledBack("its request ended without an answer"))
        if kind is not GeneratorExit:
            await settled(self.abandon())
        elif has_loop():  # Without an event loop nothing can be done any more.
            self.log.spawn(self.abandon())

    async def write_branches(self, branches: list[Branch]) -> None:
        await self.log.register(self.gid, branches, timeout=self.left)

    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | Taken:
        return await self.log.lock(self.gid, branch, keys, lasts=None, phases=self.phases, timeout=self.left)

    async def abandon(self) -> None:
        await super().abandon()
        for leftover in self.leftovers():
            application_logger().error("a rollback is incomplete", gid=self.gid, difference=leftover)

    async def vote(self) -> str:
        """Prepares this service's branches, and returns the value for the `Quorate-Transaction` header of the response.

        Raises BadRequest inside an action or an AT session, which has to end before the vote."""
        if self._status is not Status.VOTED:
            if asyncio.current_task() in self.working_tasks:
                raise BadRequest("vote() was called inside an action or an AT session, and would wait for it; call it after that block")
            self.ended_by = asyncio.current_task()
            if self.failure is None:
                try:
                    async with asyncio.timeout(self.left):
                        await self.prepare()
                except Exception as error:
                    self.fail(error)
                    # The header says only that the service failed, and no exception reaches the application.
                    application_logger().warning("this service could not prepare and votes no", gid=self.gid, reason=described(error))
            if self.failure is not None:
                await self.abandon()
                self._answer = f"{self.gid}; failed=1"
            else:
                voted = [*self.branches, *self.votes]
                self._answer = f"{self.gid}; branches={len(voted)}" + (f"; voted={','.join(voted)}" if voted else "")
            if self._status is Status.CLOSED:  # Another task may have voted meanwhile.
                self._become(Status.VOTED)
        return self._answer


def invite(transaction: Participation) -> str:
    """The header of a request."""
    return str(Invitation(transaction.gid, transaction.left))


def take_answer(transaction: Participation, header: str | None, service: str, status: int) -> None:
    """What a service answered. NotJoined if it did not take part: what it did, it did for good."""
    try:
        gid, values = parse_header(header or "")
    except BadRequest:
        gid, values = "", {}
    if gid != transaction.gid:
        why = "it failed, or lacks the middleware" if status >= 500 else "it lacks the middleware"
        missing = NotJoined(f"{service} answered {status}, and did not take part in transaction {transaction.gid}: {why}")
        transaction.fail(missing)
        raise missing
    if "failed" in values:
        transaction.fail(RolledBack(f"{service} failed in its part"))
    transaction.votes.extend(voted_branches(values))
