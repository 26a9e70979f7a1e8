"""Combines the coordinator commands that one process issues in one event loop iteration into one request and one log entry.

Invariant: a batch is only a first attempt. If the batch fails or is refused, each caller sends its command separately, with its own
deadline, and gets its own error. This is safe because every command of the coordinator is idempotent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from msgpack import Packer

from quorate.errors import BadRequest, QuorateError
from quorate.tasks import BackgroundTasks
from quorate.transactions.model.commands import BATCH_COUNT_MAX, BATCH_PREFIX
from quorate.transactions.model.encoding import ResultTag

COMMAND_BYTES_MAX = 4_096
"""The maximum size of a command in a batch. The cost of a larger command depends mostly on its size, so batching would not reduce it."""
TIMEOUT_S_MAX = 5.0
"""The maximum time for which a batch is retried. It bounds how long the command of a cancelled caller can still be sent."""
PAUSE_S = 5.0
"""How long commands are sent separately after a batch has been refused.

A leader refuses batches if an upgrade is unfinished, or if it is short of storage.
"""
OPEN_MIN = 5
"""The minimum number of open transactions that is required for group commit to be used.

With fewer transactions, a second command is unlikely to arrive in time to share the batch.
"""
LOOP_ITERATIONS = 12
"""The number of event loop iterations that a batch waits for more commands.

With 16 transactions in flight, waiting longer does not reduce the number of replication round trips any further.
"""
WAIT_S_MAX = 0.02
"""The maximum time that a batch waits for more commands. It is short, because rows stay locked in the meantime."""

_array_header = Packer().pack_array_header


Answer = list[Any] | None
"""The decoded result of a command, or None if the caller must send the command separately."""


class GroupCommit:
    """Batches the log commands of one process's concurrent transactions, so that they share one replication round trip.

    Replicating twenty commands together costs nearly the same as replicating one. A command that registers branches therefore waits for
    other commands, as with PostgreSQL's `commit_delay` and `commit_siblings`. The wait is measured in event loop iterations instead of
    time. An idle loop completes the iterations in microseconds, and a busy loop runs other transactions in the meantime.

    A command that requests a decision never waits, and it flushes the waiting commands. If decisions also waited, all transactions would
    soon be waiting for the same response while the process sat idle.
    """

    def __init__(self) -> None:
        self.open_count = 0
        """The number of open transactions in this process. The transactions update it themselves."""
        self._over: asyncio.Event | None = None

    async def wait(self) -> None:
        """Waits for the batch to be flushed. All waiters resume in the same loop iteration, so their commands share a log entry."""
        if self._over is None:
            if self.open_count < OPEN_MIN:
                return
            self._over = asyncio.Event()
            loop = asyncio.get_running_loop()
            loop.call_soon(self._on_turn, self._over, LOOP_ITERATIONS, loop.time() + WAIT_S_MAX)
        await self._over.wait()

    def end(self) -> None:
        """Releases all waiters immediately."""
        if self._over is not None:
            self._over.set()
            self._over = None

    def _on_turn(self, over: asyncio.Event, left_count: int, until: float) -> None:
        if over.is_set():
            return
        loop = asyncio.get_running_loop()
        if left_count > 1 and loop.time() < until:
            loop.call_soon(self._on_turn, over, left_count - 1, until)
        else:
            self.end()


class Batches:
    """Collects encoded commands and sends them together.

    `send(command, timeout)` replicates an encoded command and returns its decoded result. `owner` owns the tasks that send the batches.
    """

    def __init__(self, send: Callable[[bytes, float], Awaitable[list[Any]]], owner: BackgroundTasks) -> None:
        self._send = send
        self._owner = owner
        self._commands: list[bytes] = []
        self._answers: list[asyncio.Future[Answer]] = []
        self._timeout = TIMEOUT_S_MAX
        self._paused_until = 0.0

    def add(self, command: bytes, timeout: float) -> asyncio.Future[Answer]:
        """Adds a command to the batch of this loop iteration. The returned future is resolved within `timeout` seconds."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Answer] = loop.create_future()
        if len(command) > COMMAND_BYTES_MAX:
            answer.set_result(None)
            return answer
        if not self._commands:
            loop.call_soon(self._flush)
        self._commands.append(command)
        self._answers.append(answer)
        if timeout < self._timeout:
            self._timeout = timeout
        return answer

    def _flush(self) -> None:
        commands, answers, timeout = self._commands, self._answers, self._timeout
        self._commands, self._answers, self._timeout = [], [], TIMEOUT_S_MAX
        if len(commands) == 1 or asyncio.get_running_loop().time() < self._paused_until:
            _resolve(answers, [None] * len(answers))
            return
        for start in range(0, len(commands), BATCH_COUNT_MAX):
            part = slice(start, start + BATCH_COUNT_MAX)
            self._owner.spawn(self._replicate(commands[part], answers[part], timeout))

    async def _replicate(self, commands: list[bytes], answers: list[asyncio.Future[Answer]], timeout: float) -> None:
        results: list[Answer] = [None] * len(commands)
        try:
            match await self._send(b"".join((BATCH_PREFIX, _array_header(len(commands)), *commands)), timeout):
                case [ResultTag.OK, list(rows)] if len(rows) == len(commands):
                    results = rows
                case _:
                    self._pause()
        except BadRequest:
            self._pause()
        except QuorateError:
            pass  # Each caller retries its command, and gets its own error if the cause persists.
        finally:
            _resolve(answers, results)

    def _pause(self) -> None:
        self._paused_until = asyncio.get_running_loop().time() + PAUSE_S


def _resolve(answers: list[asyncio.Future[Answer]], results: list[Answer]) -> None:
    for answer, result in zip(answers, results):
        if not answer.done():
            answer.set_result(result)
