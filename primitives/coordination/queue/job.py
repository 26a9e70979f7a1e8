"""A job that a worker has taken. The job is completed, retried, requeued or dead-lettered, depending on how its `async with`
block exits.
"""

import asyncio
from contextlib import suppress
from traceback import format_exception_only
from types import TracebackType
from typing import Protocol

from quorate.backoff import Backoff
from quorate.cluster.kv_api.queues import TakenJob
from quorate.enclosing import admit_write
from quorate.errors import QuorateError
from quorate.interruptions import SHUTDOWN_SIGNALS, InterruptionWatch
from quorate.logs import application_logger
from quorate.loops import running_loop
from quorate.primitives.backends.keys.store import KeyStore
from quorate.primitives.blocks import BlockCancellation, time_limit, watch_stream
from quorate.primitives.coordination.queue.claim import Claim
from quorate.primitives.coordination.queue.dead_letters import DEAD_MAX, DeadLetter, DeadLetters
from quorate.primitives.coordination.queue.layout import Layout, due_ms_after, now_ms
from quorate.primitives.coordination.queue.worker import Worker
from quorate.primitives.endings import Ending, ending_of
from quorate.primitives.errors import Busy, JobLost
from quorate.tasks import cancellation_count
from quorate.text import storable

ERROR_LENGTH_MAX = 500
"""The maximum length of a stored error message, in characters."""
RECORD_S_MAX = 1.0
"""How long to wait for a job's failure to be recorded before the job's exception propagates.

After this time, the write continues in the background. Without the wait, a program that immediately closes its client would appear to have
crashed.
"""
DEAD_RECHECK_S = 60.0
"""How long a job that has exhausted its attempts is delayed if the dead letter limit has been reached. After this delay, a worker tries
again to dead-letter the job.
"""
CRASHED = "the worker crashed, lost its lease, or did not record an error"


class JobSource(Protocol):
    """The interface through which a job accesses the settings and the storage of its `Queue`."""

    name: str
    ttl: float
    max_attempts: int | None
    backoff: float
    backoff_max: float
    _store: KeyStore
    _layout: Layout
    _worker: Worker
    _dead_letters: DeadLetters


class Job:
    """A job that this process has taken from a `Queue`. Process it inside `async with job:`.

    If the `async with` block exits normally, the job is done. If the block raises an exception, the job is retried after a backoff or
    becomes a dead letter. If the block is cancelled, the job is requeued immediately. The exception or cancellation then propagates.

    Raises:
        JobLost: This process's lease is found to have expired when the `async with` block is entered or exited, so another worker may have
            taken the job.
    """

    def __init__(self, queue: JobSource, claim: Claim, job: TakenJob) -> None:
        self.value = job.value
        """The payload that was passed to `Queue.put`, as bytes."""
        self.attempt = job.attempt
        """The number of this attempt. It starts at 1 and increases each time the job is taken again."""
        self._failure_count = self.attempt - 1 - job.returned_count
        """The number of earlier attempts that raised an exception or whose worker crashed."""
        self._token = job.token
        self._last_error = job.last_error
        self._queue = queue
        self._store = queue._store
        self._claim = claim
        self._cancellation: BlockCancellation | None = None
        self._is_requeued = False
        claim.on_lost = self.on_session_lost

    def __repr__(self) -> str:
        return f"<Job of {self._queue.name} attempt={self.attempt} {self.value!r:.60}>"

    @property
    def token(self) -> int:
        """The fencing token, which is larger than that of every earlier attempt.

        Raises:
            JobLost: The lease has expired.
        """
        if not self._claim.is_valid:
            raise self._loss()
        return self._token

    async def __aenter__(self) -> Job:
        if self._is_requeued:
            raise JobLost(
                f"queue {self._queue.name}: cannot process a job that has already failed or been requeued; another worker may have taken it"
            )
        if self._cancellation is not None:
            raise JobLost(f"queue {self._queue.name}: cannot process a job that is already running or has finished; enter each job once")
        _ = self.token  # Raises JobLost if the lease has expired.
        try:
            await admit_write("the end of a job", "begin the transaction inside the job's block")
        except BaseException:
            self.requeue()  # Otherwise this process would keep the job without working on it.
            raise
        self._cancellation = BlockCancellation()
        self._earlier_cancellation_count = cancellation_count()
        self._stream, self._signals = watch_stream(), InterruptionWatch(SHUTDOWN_SIGNALS)
        self._signals.__enter__()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._cancellation is not None, self
        self._stream.end()
        self._signals.__exit__(kind, error, trace)
        if self._cancellation.end(error):
            raise self._loss() from error
        if self._is_requeued:
            return
        if error is None:
            await self._finish()
            return
        self._is_requeued = True  # A retry loop around the block must not run the job without a claim.
        if isinstance(error, GeneratorExit):  # A generator or the event loop was closed, so nothing may be awaited.
            if running_loop() is not None:
                self.requeue()
        elif ending_of(error, earlier_cancellation_count=self._earlier_cancellation_count) is Ending.FAILED:
            await self._wait_briefly(self._store.background.start(self._fail(error)))
        else:
            await self._wait_briefly(self._claim.release(is_failure=False))

    def on_session_lost(self) -> None:
        """Cancels the job's `async with` block, which then raises `JobLost`. This is called when the lease could not be renewed.

        :meta private:
        """
        if self._cancellation is not None:
            self._cancellation.interrupt()

    def requeue(self) -> None:
        """Returns the job to its original position in the queue without a backoff. The attempt does not count towards `max_attempts`."""
        self._is_requeued = True
        self._claim.on_lost = None
        self._claim.release(is_failure=False)

    async def _finish(self) -> None:
        if not self._claim.is_valid:  # The job has blocked the event loop for longer than the TTL, so no timer could cancel it.
            self._claim.release(is_failure=True)
            raise self._loss()
        if not await self._queue._worker.finish(self._claim):
            raise self._loss()

    async def _fail(self, error: BaseException) -> None:
        queue, claim = self._queue, self._claim
        self._failure_count += 1
        text = storable("".join(format_exception_only(error)).strip(), ERROR_LENGTH_MAX)
        if self._is_exhausted:
            await self._dead_letter(text, has_run=True)
        elif queue.backoff:
            backoff = Backoff(queue.backoff, queue.backoff_max, jitter=0.5)
            due_ms = due_ms_after(self._store.timing, backoff.jittered(backoff.delay(self._failure_count - 1), self._store.rng))
            await claim.end(queue._layout.delaying(claim.job, due_ms, text))
        else:
            await claim.end(queue._layout.freeing(claim.job))

    @property
    def _is_exhausted(self) -> bool:
        return self._queue.max_attempts is not None and self._failure_count >= self._queue.max_attempts

    async def _dead_letter_unrun(self) -> None:
        """Dead-letters a job whose attempts were already exhausted when it was taken."""
        await self._wait_briefly(self._store.background.start(self._dead_letter(self._last_error or CRASHED, has_run=False)))

    async def _dead_letter(self, error: str, *, has_run: bool) -> None:
        queue, claim, timing = self._queue, self._claim, self._store.timing
        has_room = False
        with suppress(QuorateError):
            has_room = await queue._dead_letters.count() < DEAD_MAX
        if not has_room:
            delaying = queue._layout.delaying(claim.job, due_ms_after(timing, DEAD_RECHECK_S), error)
            await claim.end(delaying if has_run else [*delaying, claim.uncounting])
            return
        letter = DeadLetter(self._token, self.value, self._failure_count, error, now_ms(timing))
        if await claim.end([*queue._layout.removal(claim.job), queue._dead_letters.insertion(letter)]):
            application_logger().warning("a job became a dead letter", queue=queue.name, number=letter.number, error=error)

    async def _wait_briefly(self, recording: asyncio.Task[None]) -> None:
        with suppress(Busy):
            async with time_limit(self._store.timing, RECORD_S_MAX, Busy):
                await asyncio.wait([recording])

    def _loss(self) -> JobLost:
        return JobLost(
            f"queue {self._queue.name}: this process was disconnected for {self._queue.ttl:g} s or closed its client; "
            "another worker may have taken the job"
        )
