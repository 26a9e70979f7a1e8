"""A transaction in the process that began it: the block, the votes, the decision, and carrying it out. See `Status` in participation.py.

The invariant: only this process can ask for a commit, so it may roll back at once whatever it gives up before that. A branch that cannot be
finished here is finished later, by any process that has declared it.
"""

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import TypeVar, cast

from quorate.errors import BadRequest, QuorateError, Uncertain
from quorate.logs import application_logger
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.participation import Part, Participation, PartStatus, Status, cannot_follow, current, described
from quorate.transactions.client.responses import (
    PendingResponse,
    is_ending,
    is_held_across_response,
    pending_response,
    warn_if_response_was_sent,
)
from quorate.transactions.client.verdicts import Verdict, verdict_of, wait_for_verdict
from quorate.transactions.commands import Taken
from quorate.transactions.errors import InDoubt, Mixed, Outcome, RolledBack, RollingBack
from quorate.transactions.log import CoordinatorLog, settled
from quorate.transactions.records import Branch, BranchState, Mode
from quorate.transactions.resources import TOPICS, DecidingResource
from quorate.transactions.tasks import has_loop, together
from quorate.transactions.topics.client.branch import MessagesWork

E = TypeVar("E", bound=BaseException)

DECIDE_S = 10.0
"""How long the decision is asked for, deadline or not: it is made then, and the answer is wanted."""
REMOTE_UNDO_S = 5.0
"""How long a rollback waits for the services that joined to undo their changes, before it reports ROLLING_BACK."""


class Transaction(Participation):
    """Made by `Coordinator.begin`."""

    def __init__(self, log: CoordinatorLog, participants: Participants, *, timeout: float, phases: int) -> None:
        super().__init__(log, participants, "")
        self.phases = phases
        self._timeout = timeout
        self._timer: asyncio.Timeout
        self._around: Participation | None = None
        """That in whose block this one stands."""
        self._response: PendingResponse | None = None
        """The HTTP response before which the block must end, if a dependency or a middleware holds it."""
        self._holder: asyncio.Task[object] | None = None
        """The task that entered the block, until the block ends."""
        self._inner_response: PendingResponse | None = None
        self._is_in_log = False
        """True once the first entry has been sent to the log, even without an answer. That happens on demand, whatever the status."""
        self._is_announced = False
        """Whether other services may have joined."""
        self._results: dict[str, Branch] = {}
        """The branches that this process has tried to finish, with their resulting state and note."""

    def __repr__(self) -> str:
        return f"<Transaction {self.gid} {self.outcome.value}>"

    async def __aenter__(self) -> "Transaction":
        if self._status is not Status.NEW:
            raise BadRequest(f"transaction {self.gid} can be entered once; call `begin()` for each")
        around = self._around = current.get()
        # A task may outlive the block in which it was made: its transactions are its own.
        is_nested = around is not None and around.log is self.log and not around.is_closed
        self.gid = around.gid if around is not None and is_nested else self.log.new_gid()
        self._become(Status.NESTED if is_nested else Status.ACTIVE)
        self.until = asyncio.get_running_loop().time() + self._timeout
        self._timer = asyncio.timeout(self._timeout)
        await self._timer.__aenter__()
        self._holder = asyncio.current_task()
        if (response := pending_response()) is not None and is_held_across_response():
            self._response = response
            self._response.blocks.append(self._end_before_response)
        if is_nested:
            return cast(Transaction, around)  # A Joined also has `gid`, `send`, `outcome` and `differences`.
        current.set(self)
        self.log.gathering.open_count += 1
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if kind is GeneratorExit and not has_loop():
            return  # the event loop has gone without ending this task: nothing can be awaited
        try:
            if self._response is not None and self._end_before_response not in self._response.blocks:  # The response has ended it.
                if error is not None and self._status is not Status.NESTED and self._note not in getattr(error, "__notes__", ()):
                    error.add_note(self._note)
                return
            if self._response is not None:
                self._response.blocks.remove(self._end_before_response)
            elif error is None and self._status is not Status.NESTED:
                warn_if_response_was_sent()
            await self._leave(kind, error, trace)
        finally:
            if current.get() is self:  # a generator may be closed in another context
                current.set(self._around)

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if the transaction commits, and never otherwise. See `Coordinator.send`."""
        if self._around is not None and self._status is Status.NESTED:
            await self._around.send(topic, body, key=key, id=id)
        else:
            await super().send(topic, body, key=key, id=id)

    def inner_response(self) -> PendingResponse | None:
        """An `@app.middleware("http")` that begins the transaction leaves its block while the endpoint's task is still responding."""
        if self._holder is asyncio.current_task() or self.is_closed:
            return None
        self._inner_response = self._inner_response or PendingResponse()
        return self._inner_response

    async def _end_before_response(self, error: BaseException | None) -> None:
        """Leaves the block on behalf of the task that holds it."""
        if self._status is not Status.NESTED:
            current.set(self)  # The actions that three phases defer look for it. The caller's context is a copy.
        await self._leave(None if error is None else type(error), error, None)

    async def _leave(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        is_nested = self._status is Status.NESTED
        try:
            await self._timer.__aexit__(kind, error, trace)  # never waits
        except TimeoutError:
            late = f"its {self._timeout:g} s are over"
            if is_nested:
                raise self._fail_around(RolledBack(f"transaction {self.gid}: {late}; it is rolled back")) from error
            await settled(self._roll_back(late))
            raise self._rolled_back(late) from error
        else:
            if is_nested:
                if error is not None:
                    self._fail_around(error)
            elif kind is GeneratorExit:  # of a generator that is closed, or of a task that was destroyed, which cannot wait
                self.log.spawn(self._roll_back("its generator was closed"))
            else:
                await self._end(error)
        finally:
            self._holder = None  # The task's context refers to this transaction, so both would be left to the garbage collector.
            if not is_nested:
                self.log.gathering.open_count -= 1

    async def _end(self, error: BaseException | None) -> None:
        self.ended_by = asyncio.current_task()
        try:
            await settled(self._commit() if error is None else self._roll_back(f"{type(error).__name__}: {error}"))
        except asyncio.CancelledError as cancellation:
            cancellation.add_note(self._note)
            raise
        finally:
            if error is not None:
                error.add_note(self._note)

    @property
    def _note(self) -> str:
        return f"transaction {self.gid}: {self.outcome.value}"

    @property
    def _differences_text(self) -> str:
        """Names the branches that have not carried out the decision; empty if there are none."""
        return f"; {'; '.join(self.differences)}; see `quorate transactions show {self.gid}`" if self.differences else ""

    def _fail_around(self, error: E) -> E:
        assert self._around is not None, self
        self._around.fail(error)
        return error

    def _rolled_back(self, why: str) -> QuorateError:
        """What to raise after a rollback."""
        if self.outcome is Outcome.MIXED:
            return Mixed(f"transaction {self.gid}: {why}; the rollback is incomplete{self._differences_text}", gid=self.gid)
        if self.outcome is Outcome.ROLLING_BACK:
            return RollingBack(f"transaction {self.gid}: rolling back: {why}{self._differences_text}", gid=self.gid)
        return RolledBack(f"transaction {self.gid}: rolled back: {why}{self._differences_text}")

    async def announce(self) -> None:
        self._is_announced = True
        async with self._registering:  # its first entry may be under way
            if not self._is_in_log:
                await self.write_branches([])

    @property
    def can_be_decided_here(self) -> bool:  # type: ignore[override]
        return not self._is_in_log and self.phases == 2

    def _deciding_part(self) -> Part | None:
        """The one whose own commit is the decision; the messages are told who decides."""
        messages = self.parts.get(TOPICS)
        deciding = self.parts.get(self.local.name) if self.local is not None else None
        if messages is not None:
            assert isinstance(messages.work, MessagesWork), messages
            if deciding is not None:
                assert isinstance(deciding.resource, DecidingResource), deciding
                messages.work.decider = deciding.resource.identity
            elif len(self.parts) == 1 and self.can_be_decided_here and not self.branches:
                messages.work.decider, deciding = None, messages
        if deciding is not None:
            deciding.status = PartStatus.DECIDING
        return deciding

    async def write_branches(self, branches: list[Branch]) -> None:
        local = self.local
        if local is not None and not (branches and all(branch.resource in (local.name, TOPICS) for branch in branches)):
            raise cannot_follow(local.name)
        if self._is_in_log:
            await self.log.register(self.gid, branches, timeout=self.left)
        elif branches and self.phases == 2 and all(self._asks_for_decision(branch) for branch in branches):
            return  # one entry of the log both begins and commits it
        else:
            self._is_in_log = True
            await self.log.begin(self.gid, branches, phases=self.phases, lasts=self.left)

    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | Taken:
        if self.local is not None:
            raise cannot_follow(self.local.name)
        lasts = None if self._is_in_log else self.left
        self._is_in_log = True
        return await self.log.lock(self.gid, branch, keys, lasts=lasts, phases=self.phases, timeout=self.left)

    def _asks_for_decision(self, branch: Branch) -> bool:
        return branch.mode == Mode.XA and self.participants.resources[branch.resource].asks_for_decisions

    async def _end_inner_sessions(self, reason: BaseException | None) -> None:
        if self._inner_response is not None:
            is_ending.set(True)  # The caller is a task of its own, so this lasts until the transaction has ended.
            try:
                await self._inner_response.end_blocks(reason)
            except Exception as error:
                self.fail(error)

    async def _commit(self) -> None:
        await self._end_inner_sessions(self.failure)
        if self.failure is not None:
            await self._roll_back(f"{type(self.failure).__name__}: {self.failure}")
            raise self._rolled_back(f"a part of it failed: {described(self.failure)}") from self.failure
        deciding = self._deciding_part()
        try:
            async with asyncio.timeout(self.left):
                await self.prepare()
        except Exception as error:
            why = "its time is over" if isinstance(error, TimeoutError) else described(error)
            await self._roll_back(why)
            raise self._rolled_back(why) from error
        if not self._is_in_log and not self.branches:
            self.outcome = Outcome.COMMITTED  # nothing was done in it
            self._become(Status.ENDED)
            return
        self._become(Status.DECIDING)
        if deciding is not None:
            await self._decide_by(deciding)
            return
        try:
            if self._is_in_log:
                ready = [*self.branches, *self.votes]
                decision, why = await self.log.decide(self.gid, commit=True, ready=ready, refused=self.refused, timeout=DECIDE_S)
            else:
                self._is_in_log = True
                decision, why = await self.log.commit(self.gid, self.branches.values(), timeout=DECIDE_S)
        except QuorateError as error:
            self._become(Status.IN_DOUBT)
            raise InDoubt(f"transaction {self.gid}: the coordinator does not say whether it is committed: {error}", gid=self.gid) from error
        await self._finish(commit=decision is Outcome.COMMITTED)
        if decision is not Outcome.COMMITTED:
            raise self._rolled_back(why)
        if self.outcome is Outcome.MIXED:
            raise Mixed(f"transaction {self.gid}: a participant did otherwise than decided{self._differences_text}", gid=self.gid)

    async def _decide_by(self, part: Part) -> None:
        """Its commit is the decision, and the log of transactions has no entry of it."""
        try:
            await part.work.commit()
        except Uncertain as error:
            self._become(Status.IN_DOUBT)
            raise InDoubt(f"transaction {self.gid}: nobody can say yet whether it is committed: {error}", gid=self.gid) from error
        except QuorateError as error:
            await self._roll_back(described(error))
            raise self._rolled_back(described(error)) from error
        del self.branches[part.id]  # it has nothing left to finish
        await self._finish(commit=True)

    async def _roll_back(self, why: str) -> None:
        self.outcome = Outcome.ROLLING_BACK
        await self._end_inner_sessions(RolledBack(why))
        await self.abandon()
        if self._is_in_log:
            try:
                await self.log.decide(self.gid, commit=False, refused=self.refused, reason=why, timeout=DECIDE_S)
            except QuorateError as error:
                # Nobody else can ask for a commit, so the log will say the same, at the deadline at the latest.
                application_logger().warning("the coordinator was not told of a rollback", gid=self.gid, reason=str(error))
        await self._finish(commit=False)

    async def _finish(self, *, commit: bool) -> None:
        """Carry out the decision. What was built on another branch is taken back before that; everything else at the same time."""
        self._become(Status.COMMITTING if commit else Status.ROLLING_BACK)
        self.outcome = Outcome.COMMITTED if commit else Outcome.ROLLING_BACK
        in_turn: dict[str, list[Branch]] = {}
        others = []
        for branch in reversed(self.branches.values()):
            if commit and branch.mode == Mode.AT:
                self.log.spawn(self._finish_branch(branch, commit=True))  # Nobody needs to wait for the removal of its undo record.
            elif commit or branch.undone_in_turn is None:
                others.append(self._finish_branch(branch, commit=commit))
            else:
                in_turn.setdefault(branch.undone_in_turn, []).append(branch)
        await together([*others, *map(self._take_back, in_turn.values())])
        leftovers = self.leftovers()
        self.parts.clear()  # their tasks know this transaction: sessions would be left to the garbage collector
        self.outcome, self.differences = await self._verdict(Outcome.COMMITTED if commit else Outcome.ROLLED_BACK)
        if leftovers:
            self.outcome, self.differences = Outcome.MIXED, (*leftovers, *self.differences)
        self._become(Status.ENDED)
        if self.outcome is Outcome.MIXED:
            # The application may be handling an exception of its own, and never look at the outcome.
            application_logger().error("a transaction ended mixed", gid=self.gid, difference="; ".join(self.differences))

    async def _verdict(self, decision: Outcome) -> Verdict:
        """Judges the branches of this process and, after a rollback, those of the services that joined."""
        own = verdict_of(decision, (self.branches | self._results).values(), self.participants)
        if decision is Outcome.COMMITTED or not self._is_announced or own.outcome is Outcome.MIXED:
            return own
        finished = {id: branch for id, branch in self._results.items() if branch.state != BranchState.OPEN}
        try:
            return await wait_for_verdict(self.log, self.participants, self.gid, decision, finished=finished, wait_s=REMOTE_UNDO_S)
        except QuorateError as error:
            return Verdict(Outcome.ROLLING_BACK, (*own.differences, f"the state of the services that joined is unknown ({error})"))

    async def _take_back(self, steps: list[Branch]) -> None:
        for step in steps:
            if not await self._finish_branch(step, commit=False):
                return  # whoever does it later goes on from there

    async def _finish_branch(self, branch: Branch, *, commit: bool) -> bool:
        """Whether it is done. If not, the coordinator has it done again."""
        try:
            state, note = await self.participants.finish(self.log.id, self.gid, branch, commit=commit)
        except Exception as error:
            application_logger().warning(
                "a branch could not be finished yet; it is tried again", gid=self.gid, branch=branch.id, commit=commit, reason=str(error)
            )
            self._results[branch.id] = branch._replace(note=described(error))
            if self._is_in_log:
                await self.log.failed(self.gid, branch.id, f"{type(error).__name__}: {error}")
            return False
        self._results[branch.id] = branch._replace(state=state, note=note)
        if branch.mode == Mode.AT and not commit:
            await self.log.undone(self.gid, branch.id, state, note)
        elif self._is_in_log:
            self.log.finished(self.gid, branch.id, state, note)
        return True
