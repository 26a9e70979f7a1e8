"""Elections: of all processes that stand, one at a time runs a function.

    async def schedule(term: Term) -> None:
        while True:
            await run_due_jobs(fence=term.token)
            await asyncio.sleep(1)

    async with Election("scheduler", on=client).leading(schedule):
        await serve()

Candidates queue as for a lock, so the death of a leader wakes one of them. The rules are those of locks too: who may have lost the
leadership is cancelled, and its token is smaller than that of any later leader.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from types import TracebackType

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import wait_until_ended
from quorate.errors import BadRequest, Forbidden, QuorateError
from quorate.logs import program_logger
from quorate.primitives.backends.interface import Backend, Contender, LockRequest
from quorate.primitives.backends.keys.backend import place_of
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.coordination.locks import TTL_S, Block, Grant
from quorate.primitives.errors import LeadershipLost, LockLost
from quorate.primitives.events import Events

PAUSE_S = 0.5
"""After a place that did not answer: its client has waited for it already."""
NOTE_MAX = 1_000
"""All candidates read the leader's note."""


@dataclass(frozen=True, slots=True)
class LeadershipStarted:
    name: str
    token: int


@dataclass(frozen=True, slots=True)
class LeadershipEnded:
    name: str
    token: int
    why: str
    """How it was lost; empty if it was given up."""


class LeaderTerm(Grant):
    """One time of leading, from winning to the end."""

    error = LeadershipLost

    async def proclaim(self, note: str) -> None:
        """Tell everybody who observes the election: an address, for example."""
        if len(note) > NOTE_MAX:
            raise BadRequest(f"a leader's note has up to {NOTE_MAX:,} letters, not {len(note):,}")
        await self.hold.proclaim(note)


Lead = Callable[[LeaderTerm], Awaitable[None]]


class Election:
    """`ttl`: seconds that the leadership outlives a dead leader."""

    def __init__(self, name: str, *, on: Client | Backend, ttl: float = TTL_S) -> None:
        self._wanted = LockRequest("election", name, ttl, timeout=None)
        self._place = place_of(on)
        self._events: Events[LeadershipStarted | LeadershipEnded] = Events()
        self._leading: dict[int, LeadershipStarted] = {}

    def __repr__(self) -> str:
        promise = f", {self._place.promise}" if self._place.promise else ""
        return f"<Election {self._wanted.name} on {self._place!r}{promise}>"

    def leading(self, function: Lead) -> "Candidacy":
        """Stand for election while the block runs. The function is called each time that this process wins, and cancelled when it no longer
        leads. One that returns leads on. What it raises ends the block.

        Leaving the block raises LeadershipLost if the current term has expired unnoticed, as it does under blocking code."""
        return Candidacy(self, function)

    async def observe(self) -> AsyncIterator[Contender | None]:
        """Who leads now, then each new leader and each new note of it; None while nobody does."""
        seen: tuple[int, str] | None = (0, "")
        async for leader in self._place.observe_first(self._wanted.kind, self._wanted.name):
            now = (leader.token, leader.note) if leader is not None else None
            if now != seen:
                seen = now
                yield leader

    def events(self) -> AsyncIterator[LeadershipStarted | LeadershipEnded]:
        """Of this object's candidacies. Each end follows its start: who begins to read while one leads is told of its start first."""
        return self._events.read(self._leading.values())

    async def campaign(self) -> LeaderTerm:
        """Wait until this process leads, however long it takes, and `release` the term yourself. Nothing is cancelled when it is lost:
        look at `lost` and `token`."""
        while True:
            try:
                return LeaderTerm(self._wanted, await self._place.enter(self._wanted))
            except (BadRequest, Forbidden):
                raise
            except LockLost:
                continue  # the place in the queue alone
            except QuorateError as error:
                program_logger().warning("cannot stand for election", name=self._wanted.name, reason=str(error))
                await asyncio.sleep(PAUSE_S)

    async def _lead(self, term: LeaderTerm, function: Lead) -> None:
        """Runs the function and leads until the term is lost. Raises what the function raises."""
        token = term.hold.token
        self._leading[token] = LeadershipStarted(term.name, token)
        self._events.tell(self._leading[token])
        block = Block(term)
        error: BaseException | None = None
        try:
            await function(term)
            await term.lost.wait()
        except (Exception, asyncio.CancelledError) as raised:
            error = raised
        ended_by_loss = block.end(error) or (isinstance(error, LeadershipLost) and not term.hold.is_certain)
        try:
            await term.release()
        finally:
            del self._leading[token]
            why = str(term.loss()) if term.lost.is_set() else ""
            self._events.tell(LeadershipEnded(term.name, token, why))
            if why:
                program_logger().warning("leadership lost", reason=why)
            if error is not None and not ended_by_loss:
                raise error  # also if the end of the block has cancelled the release


class Candidacy:
    """While its block runs, this process stands for election, or leads."""

    def __init__(self, election: Election, function: Lead) -> None:
        self._election = election
        self._function = function
        self._task: asyncio.Task[None] | None = None
        self._term: LeaderTerm | None = None
        """The current term, until its end has been reported."""
        self._failure: BaseException | None = None

    async def __aenter__(self) -> "Candidacy":
        self._interruption = BlockCancellation()
        self.resume()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        is_interrupted = self._interruption.end(error)
        assert self._task is not None, self
        term = self._term
        self._task.cancel()
        await wait_until_ended(self._task)
        self._on_ended(self._task)  # which the event loop may not have called yet
        if self._failure is None:
            if error is None and term is not None and term.lost.is_set():
                raise term.loss()
            return
        if error is None or is_interrupted:
            raise self._failure
        error.add_note(f"The function that led has failed too: {self._failure!r}")

    async def resign(self) -> None:
        """Stop leading, and stand no more until `resume`. When this returns, the function has ended, and somebody else may lead."""
        assert self._task is not None, "a candidacy begins with its block"
        self._task.cancel()
        await asyncio.wait([self._task])

    def resume(self) -> None:
        """Stand for election again, behind all others."""
        if self._task is None or self._task.done() or self._task.cancelling():
            self._task = asyncio.create_task(self._stand(after=self._task))
            self._task.add_done_callback(self._on_ended)

    async def _stand(self, after: "asyncio.Task[None] | None") -> None:
        if after is not None:
            await asyncio.wait([after])  # the function never runs twice at once
        while True:
            self._term = await self._election.campaign()
            try:
                await self._election._lead(self._term, self._function)
            finally:
                self._term = None

    def _on_ended(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failure = error
            self._interruption.interrupt()
