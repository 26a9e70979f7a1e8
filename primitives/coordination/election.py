"""Leader election, in which one candidate at a time runs a function.

Candidates queue as they do for a lock, so the death of a leader wakes only one candidate. An election has the same guarantees as a lock. If
a leader may have lost its leadership, its function is cancelled. A leader's fencing token is smaller than that of any later leader.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from types import TracebackType

from quorate.cluster.client import Client
from quorate.errors import NEEDS_ASYNC_WITH, BadRequest, Forbidden, QuorateError, Unavailable
from quorate.logs import application_logger
from quorate.primitives.backends.interface import Backend, Contender, LockRequest
from quorate.primitives.backends.keys.backend import backend_of
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.coordination.locks import TTL_S, Grant, GrantBlock
from quorate.primitives.errors import LeadershipLost, LockLost
from quorate.primitives.events import Events
from quorate.tasks import BackgroundTasks, wait_until_done

BACKOFF_S = 0.5
"""The backoff after a backend error. It is short because the backend's client has already waited for a response."""
NOTE_MAX = 1_000
"""The maximum length in characters of the note that a leader publishes. The limit is small because all candidates read the note."""


@dataclass(frozen=True, slots=True)
class LeadershipStarted:
    """An `Election` event reporting that this process has become the leader."""

    name: str
    """The name of the election."""
    token: int
    """The fencing token of the term."""


@dataclass(frozen=True, slots=True)
class LeadershipEnded:
    """An `Election` event reporting that this process is no longer the leader."""

    name: str
    """The name of the election."""
    token: int
    """The fencing token of the term."""
    why: str
    """The reason why leadership was lost, or an empty string if the process resigned."""


class LeaderTerm(Grant):
    """One term of leadership, which lasts until it is released or lost. Like any `Grant`, it has a fencing token and a `lost` event."""

    error = LeadershipLost
    """The exception class that reports the loss of the term."""

    async def proclaim(self, note: str) -> None:
        """Publishes a note to all observers of the election.

        Args:
            note: The text to publish, such as the leader's address. It can have up to 1,000 characters.

        Raises:
            BadRequest: The note is too long.
        """
        if len(note) > NOTE_MAX:
            raise BadRequest(f"note must have at most {NOTE_MAX:,} characters, got {len(note):,}")
        await self.hold.proclaim(note)


LeaderFunction = Callable[[LeaderTerm], Awaitable[None]]


class Election:
    """A leader election among processes. Candidates become the leader one at a time, in order of arrival.

    Args:
        name: The name of the election.
        on: A `Client` or a `Backend`.
        ttl: The time in seconds after which the leadership of a dead leader expires.

    Example:
        ```python
        async def schedule(term: LeaderTerm) -> None:
            while True:
                await run_due_jobs(fence=term.token)
                await asyncio.sleep(1)

        async with Election("scheduler", on=client).leading(schedule):
            await serve()
        ```
    """

    def __init__(self, name: str, *, on: Client | Backend, ttl: float = TTL_S) -> None:
        self._wanted = LockRequest("election", name, ttl, timeout=None)
        self._backend = backend_of(on)
        self._backend._check(self._wanted)
        self._events: Events[LeadershipStarted | LeadershipEnded] = Events()
        self._leading: dict[int, LeadershipStarted] = {}

    def __repr__(self) -> str:
        caveat = f", {self._backend.caveat}" if self._backend.caveat else ""
        return f"<Election {self._wanted.name} on {self._backend!r}{caveat}>"

    def leading(self, function: LeaderFunction) -> "Candidacy":
        """Returns a context manager that makes this process a candidate while the `async with` block runs.

        Args:
            function: The coroutine function to run as the leader. It is called with a `LeaderTerm` each time this process is elected, and
                is cancelled when leadership is lost. If the function returns, the process remains the leader. If the function raises an
                exception, the `async with` block is cancelled and the exception propagates.

        Raises:
            LeadershipLost: The current term is found to have expired when the `async with` block exits, for example because code blocked
                the event loop.
        """
        if not callable(function):  # Otherwise the mistake would show only when this process becomes the leader.
            raise BadRequest(f"the leader function must be a function, got {function!r:.80}; pass it without calling it")
        return Candidacy(self, function)

    async def observe(self) -> AsyncIterator[Contender | None]:
        """Yields the current leader, and then yields again whenever the leader or its note changes.

        Yields:
            The leader, or None while there is no leader.
        """
        seen: tuple[int, str] | None = (0, "")
        while True:
            try:
                async for leader in self._backend.observe_first(self._wanted.kind, self._wanted.name):
                    now = (leader.token, leader.note) if leader is not None else None
                    if now != seen:
                        seen = now
                        yield leader
                return
            except Unavailable:
                if seen == (0, ""):  # Like a watch, the iteration outlasts an outage only once it has started.
                    raise
                await asyncio.sleep(BACKOFF_S)

    def events(self) -> AsyncIterator[LeadershipStarted | LeadershipEnded]:
        """Returns an async iterator over the `LeadershipStarted` and `LeadershipEnded` events of this `Election` object.

        Every `LeadershipEnded` event is preceded by the matching `LeadershipStarted` event. An iterator that is created during a term first
        yields the start of that term.
        """
        return self._events.read(self._leading.values())

    async def campaign(self) -> LeaderTerm:
        """Waits indefinitely until this process is the leader, and keeps retrying if the backend is unavailable.

        Unlike `leading`, this method cancels nothing when leadership is lost. Check the term's `lost` event and use its `token`.

        Returns:
            The term. The caller must `release` it.

        Raises:
            BadRequest: The name or the TTL is invalid.
            Forbidden: The user lacks permission for the election.
        """
        while True:
            try:
                return LeaderTerm(self._wanted, await self._backend.acquire(self._wanted))
            except (BadRequest, Forbidden):
                raise
            except LockLost:
                continue  # Only the position in the queue was lost, so the candidate joins again.
            except QuorateError as error:
                application_logger().warning("cannot campaign for leadership", name=self._wanted.name, reason=str(error))
                await asyncio.sleep(BACKOFF_S)

    async def _lead(self, term: LeaderTerm, function: LeaderFunction, stopped: asyncio.Event) -> None:
        """Runs the leader function and keeps the leadership until it is lost or given up. Exceptions from the function propagate."""
        token = term.hold.token
        self._leading[token] = LeadershipStarted(term.name, token)
        self._events.publish(self._leading[token])
        block = GrantBlock(term)
        error: BaseException | None = None
        try:
            await function(term)
            if not stopped.is_set():
                await term.lost.wait()
        except (Exception, asyncio.CancelledError) as raised:
            error = raised
            if isinstance(raised, asyncio.CancelledError) and (task := asyncio.current_task()) and not task.cancelling():
                error = RuntimeError(
                    "the leader function raised CancelledError although it was not cancelled; it may have awaited a cancelled task"
                )
                error.__cause__ = raised
        ended_by_loss = block.end(error) or (isinstance(error, LeadershipLost) and not term.hold.is_valid)
        # Before Python 3.13, a TaskGroup that has failed can leave the task's cancellation count raised, which misleads `end`.
        ended_by_loss |= isinstance(error, asyncio.CancelledError) and term.lost.is_set()
        try:
            await term.release()
        finally:
            del self._leading[token]
            reason = str(term.loss()) if term.lost.is_set() else ""
            self._events.publish(LeadershipEnded(term.name, token, reason))
            if reason:
                application_logger().warning("leadership lost", reason=reason)
            if error is not None and not ended_by_loss:
                raise error  # The error propagates even if the exit of the block has cancelled the release.


class Candidacy:
    """The context manager that `Election.leading` returns. While its `async with` block runs, this process is a candidate or the leader."""

    def __init__(self, election: Election, function: LeaderFunction) -> None:
        self._election = election
        self._function = function
        self._tasks = BackgroundTasks()
        """The current campaign, and the earlier ones whose leader function has not ended yet."""
        self._stopped = asyncio.Event()
        """Set when the current campaign must end. A cancellation is not enough, because the leader function can catch it."""
        self._has_exited = False
        self._term: LeaderTerm | None = None
        """The current term of leadership. It is kept until the end of the term has been reported."""
        self._failure: BaseException | None = None

    __enter__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> "Candidacy":
        self._interruption = BlockCancellation()
        self._has_exited, self._failure = False, None
        self.resume()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        is_interrupted = self._interruption.end(error)
        term, self._has_exited = self._term, True
        for task in self._stop_campaigning():
            await wait_until_done(task)
            self._on_ended(task)  # The event loop may not have run this callback yet.
        if self._failure is None:
            if error is None and term is not None and term.lost.is_set():
                raise term.loss()
            return
        if error is None or is_interrupted:
            raise self._failure
        error.add_note(f"The leader function also failed: {self._failure!r}")

    async def resign(self) -> None:
        """Gives up leadership and withdraws from the election until `resume` is called.

        When this method returns, the leader function has ended, and another candidate can become the leader.
        """
        if tasks := self._stop_campaigning():
            await asyncio.wait(tasks)

    def _stop_campaigning(self) -> "list[asyncio.Task[object]]":
        self._stopped.set()
        for task in self._tasks.running:
            task.cancel()
        return list(self._tasks.running)

    def resume(self) -> None:
        """Rejoins the election at the back of the queue. It has no effect unless this process has resigned or released its term."""
        if self._term is not None and self._term.is_released and not self._stopped.is_set():
            self._stop_campaigning()
        if not self._has_exited and (self._stopped.is_set() or not self._tasks.running):
            self._stopped = asyncio.Event()
            self._tasks.spawn(self._campaign(self._stopped, list(self._tasks.running))).add_done_callback(self._on_ended)

    async def _campaign(self, stopped: asyncio.Event, earlier: "list[asyncio.Task[object]]") -> None:
        if earlier:
            await asyncio.wait(earlier)  # Two calls of the function must never overlap.
        while not stopped.is_set():
            self._term = await self._election.campaign()
            try:
                await self._election._lead(self._term, self._function, stopped)
            finally:
                self._term = None

    def _on_ended(self, task: "asyncio.Task[object]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failure = error
            self._interruption.interrupt()
