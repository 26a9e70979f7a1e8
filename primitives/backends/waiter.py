"""The waiting logic that all backends share: the timeout, the description of a contender, and the errors of a failed acquisition."""

import asyncio
import json
import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from functools import cache
from json.encoder import encode_basestring_ascii as quoted_text
from typing import Protocol

from quorate.clock import Timing, to_ms, unix_ms
from quorate.errors import BadRequest, QuorateError
from quorate.forks import after_fork
from quorate.isolation import simulated_process
from quorate.logs import application_logger
from quorate.primitives.backends.interface import Backend, Contender, LockHandle, LockRequest
from quorate.primitives.blocks import BlockCancellation
from quorate.primitives.errors import Busy, LockLost

PARSED_LENGTH_MAX = 16_384
"""The length of a description above which the rest must be its note. Parsing a megabyte of other JSON would stall a node."""
LONG_WAIT_MS = 30_000
"""A wait that lasts this long is logged once."""
SETTLED_MS = 1_000
"""How long a lock must be held before the holder records its acquisition time and starts to watch for a force-release.

A lock that is released sooner avoids the cost of both the write and the watch.
"""
CLOSED = "was still held when its client or backend was closed"
FORCE_RELEASED = "was force-released by an operator, or its lease ended early"
"""A holder cannot tell the two apart. A lease ends early if it is revoked, or if the leader's clock jumps forward."""

DESCRIPTION_START = b'{"who": '
"""The prefix of every contender's JSON description."""

quoted = json.JSONEncoder().encode


class LockObserver(Protocol):
    """Receives the wait times of locks. metrics.py implements it."""

    def waited(self, wanted: LockRequest, seconds: float, hold: LockHandle | None) -> None: ...


observer: LockObserver | None = None
"""The observer that is notified of every lock wait in this process."""


class Waiter(ABC):
    """A contender that is waiting to acquire a lock."""

    def __init__(self, wanted: LockRequest, timing: Timing, process: str) -> None:
        """Initializes the waiter. `process` is an ID that distinguishes this process's tasks from the tasks of other processes."""
        self.wanted = wanted
        self.note = ""
        self.entered_ms = 0
        """The Unix time at which the lock was acquired after a wait, or 0."""
        self._timing = self._warning_timing = timing
        self._asked_ms = unix_ms()
        task = asyncio.current_task()
        self._task = f"{process}/{task.get_name() if task is not None else ''}"
        self._first: Contender | None = None
        self._ahead_count = 0
        self._is_session_lost = False
        self._interruption = BlockCancellation(task, may_yield=False)

    def acquire(self) -> Awaitable[LockHandle]:
        """Waits for the lock, and raises Busy after the timeout. A wait that fails or is cancelled leaves nothing behind."""
        return self._acquire_in_time() if observer is None else self._acquire_observed(observer)

    async def _acquire_observed(self, observer: LockObserver) -> LockHandle:
        began_ms, hold = self._timing.now_ms(), None
        try:
            hold = await self._acquire_in_time()
        finally:
            observer.waited(self.wanted, (self._timing.now_ms() - began_ms) / 1000, hold)
        return hold

    async def _acquire_in_time(self) -> LockHandle:
        warning = self._warning_timing.call_later(LONG_WAIT_MS, self._log_wait)
        deadline = self._timing.call_later(to_ms(self.wanted.timeout), self._on_timeout) if self.wanted.timeout else None
        try:
            hold = await self._join_and_wait()
        except GeneratorExit:
            raise  # The event loop was closed without finishing this task, so nothing can be awaited.
        except BaseException as error:
            self._leave()
            if self._interruption.end(error):
                raise self.failure_error() from None
            raise
        finally:
            warning.cancel()
            if deadline is not None:
                deadline.cancel()
        self._interruption.end(None)
        return hold

    @abstractmethod
    async def _join_and_wait(self) -> LockHandle:
        """Joins the wait queue, and returns once the lock is acquired."""

    @abstractmethod
    def _leave(self) -> None:
        """Removes the queue entry that `_join_and_wait` wrote, whether or not the last request succeeded."""

    def _on_timeout(self) -> None:
        self._interruption.interrupt()

    def on_session_lost(self) -> None:
        """Aborts the wait, because the position in the queue is lost or about to expire."""
        self._is_session_lost = True
        self._interruption.interrupt()

    def record_queue(self, first: Contender | None, ahead_count: int) -> None:
        """Records the oldest holder and the number of contenders ahead of this waiter, so that a timeout error can report them."""
        self._first, self._ahead_count = first, ahead_count

    def failure_error(self) -> QuorateError:
        if self._is_session_lost:
            return LockLost(
                f"{self.wanted}: this process was disconnected for {self.wanted.ttl:g} s or closed its client, "
                "and lost its position in the wait queue"
            )
        return Busy(self._obstacle(f"timed out after {self.wanted.timeout or 0:g} s without a response"))

    def _obstacle(self, silence: str) -> str:
        """Describes what this waiter is waiting for, in both the warning and the error. `silence` is used only if nothing is known."""
        first, waiting_count = self._first, self._ahead_count - self.wanted.permits
        if first is None and not self._ahead_count:
            return f"{self.wanted}: {silence}"
        state = "is held" if first is None else f"has been held by {first.who} for {max(0, unix_ms() - first.since_ms) / 1000:.0f} s"
        others = f"; {waiting_count} {'waiter is' if waiting_count == 1 else 'waiters are'} ahead" if waiting_count > 0 else ""
        return f"{self.wanted} {state}{others}"

    def _log_wait(self) -> None:
        if self.wanted.kind == "election" or self.wanted.is_idle:
            return  # Long waits are normal for these contenders.
        application_logger().warning("still waiting for a lock", reason=self._obstacle("there has been no response yet"))

    def description(self) -> str:
        """Returns the JSON description that other processes see. `contender_of` decodes it."""
        wanted = self.wanted
        return (  # Encoding a dictionary would take four times as long, on every acquisition.
            f'{{"who": {quoted_text(this_process())}, "task": {quoted_text(self._task)}, '
            f'"shared": {"true" if wanted.is_shared else "false"}, "asked_ms": {self._asked_ms}, "entered_ms": {self.entered_ms}, '
            f'"permits": {wanted.permits}, "note": {quoted(self.note)}}}'
        )


def this_process() -> str:
    """Returns a human-readable name for this process."""
    return simulated_process.get() or _host_and_pid()


@cache
def _host_and_pid() -> str:
    return f"{socket.gethostname()} (pid {os.getpid()})"


after_fork(_host_and_pid.cache_clear)


def contender_of(description: str | bytes, token: int) -> Contender:
    """Decodes a contender's JSON description.

    Returns a placeholder if the description is malformed, for example because another Quorate version or another program wrote it.
    """
    try:
        if len(description) <= PARSED_LENGTH_MAX:
            value = json.loads(description)
        else:
            head, _, note = (description if isinstance(description, str) else description.decode()).partition(', "note": "')
            value = json.loads(head[:PARSED_LENGTH_MAX] + "}") | {"note": json.loads('"' + note[:-1])}
        return Contender(
            str(value["who"]),
            token,
            str(value["task"]),
            is_shared=bool(value["shared"]),
            asked_ms=int(value["asked_ms"]),
            entered_ms=int(value["entered_ms"]),
            permits=int(value["permits"]),
            note=str(value["note"]),
        )
    except ValueError, TypeError, LookupError, OverflowError, RecursionError:
        return Contender("an unknown process", token)


def reject_cluster_only_features(wanted: LockRequest, backend: str) -> None:
    if wanted.is_shared:
        raise BadRequest(f"{wanted}: the {backend} backend does not support read-write locks; use a Quorate cluster")
    if wanted.delay:
        raise BadRequest(f"{wanted}: the {backend} backend does not support the delay argument (lock delay); use a Quorate cluster")


def check_permits(wanted: LockRequest, oldest: Contender | None) -> None:
    """Refuses a contender that disagrees with the oldest one about a semaphore's limit, because the larger limit would apply to both."""
    if oldest is not None and oldest.permits != wanted.permits:
        raise BadRequest(
            f"{wanted} is in use with permits={oldest.permits} by {oldest.who}, got permits={wanted.permits}; pass the same number "
            "everywhere, and use a new name when you change it"
        )


async def with_checked_permits(backend: Backend, wanted: LockRequest, hold: LockHandle) -> LockHandle:
    """Applies `check_permits` after the acquisition, for a backend that does not learn the oldest contender while it joins."""
    if wanted.kind == "semaphore":
        try:
            check_permits(wanted, await anext(backend.observe_first(wanted.kind, wanted.name)))
        except Exception, asyncio.CancelledError:
            await hold.release()
            raise
    return hold


def check_name(kind: str, name: str) -> None:
    """Raises BadRequest for a name that neither Redis nor ZooKeeper can store."""
    if not name:
        raise BadRequest(f"the {kind} name must not be empty")
    try:
        str(name).encode()
    except UnicodeEncodeError:
        raise BadRequest(f"the {kind} name must be valid UTF-8 text, got {name!r:.80}") from None
