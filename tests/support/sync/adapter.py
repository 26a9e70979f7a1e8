"""Runs the asyncio contract suites against `quorate.sync`.

Each call of a test runs in a new thread, and each `async with` block is a real `with` statement in such a thread. Cancelling a call
raises KeyboardInterrupt in the thread's wait, as Ctrl-C would. While a block's body runs, its thread checks the fencing token. Once that
raises, the thread stops the body and leaves the block without an exception, so the error that the test sees comes from the block's end.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from queue import SimpleQueue

import pytest
import redis
from sqlalchemy import create_engine, make_url

from quorate import QuorateError, sync
from quorate.primitives.backends.keys.backend import backend_of
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.bridge.wrappers import Wrapper
from tests.contracts import backends, coordination
from tests.support.primitives.backends import RelayedWorld
from tests.support.waiting import PATIENCE_S

CHECK_S = 0.01
NOT_APPLICABLE = {
    "test_blocking_code_that_outlasts_the_ttl_does_not_end_as_a_success": "A blocked thread does not stop the renewal of its lock.",
    "test_puts_that_start_together_keep_their_order": "Threads that start together have no order.",
    **dict.fromkeys(
        [
            "test_a_job_record_is_written_by_the_holder_and_read_and_deleted_by_anyone",
            "test_a_job_record_that_is_deleted_during_a_run_can_be_written_again",
            "test_a_former_holder_cannot_write_a_job_record",
            "test_a_job_runs_until_it_has_succeeded_once_in_its_period",
            "test_an_operator_lists_the_contenders_of_every_kind",
            "test_a_force_release_removes_one_holder_and_admits_the_next_waiter",
            "test_a_holder_notices_a_force_release",
            "test_the_time_left_is_within_the_ttl_and_is_zero_after_a_loss",
        ],
        "The test uses private members of a backend, which have no synchronous counterpart.",
    ),
}


class Interrupted(KeyboardInterrupt):
    pass


class Mailbox:
    """The queue in which a thread waits for the background loop. Unlike the real one, it can be interrupted outside the main thread."""

    def __init__(self) -> None:
        self._items: SimpleQueue[object] = SimpleQueue()
        self.put = self._items.put
        if isinstance(caller := threading.current_thread(), Caller):
            caller.waits_in(self)

    def get(self, *, timeout: float | None) -> object:
        if (item := self._items.get(timeout=timeout)) is Interrupted:
            raise Interrupted
        return item


class Caller(threading.Thread):
    """A thread that calls one function."""

    def __init__(self, function: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self.outcome: Future[object] = Future()
        self._function = function
        self._first_mailbox: Future[Mailbox] = Future()
        self.start()

    def run(self) -> None:
        try:
            self.outcome.set_result(self._function())
        except BaseException as error:
            self.outcome.set_exception(asyncio.CancelledError() if isinstance(error, Interrupted) else error)

    def waits_in(self, mailbox: Mailbox) -> None:
        if not self._first_mailbox.done():
            self._first_mailbox.set_result(mailbox)

    async def wait_for(self, outcome: Future[object]) -> object:
        """Returns the outcome. A cancellation interrupts the thread's first call, unless that call has already returned."""
        is_done, loop = asyncio.Event(), asyncio.get_running_loop()
        outcome.add_done_callback(lambda _: loop.is_closed() or loop.call_soon_threadsafe(is_done.set))
        try:
            await is_done.wait()
        except asyncio.CancelledError:
            self._first_mailbox.add_done_callback(lambda mailbox: mailbox.result().put(Interrupted))
            await is_done.wait()
        return adapted(outcome.result())


async def in_thread(function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    caller = Caller(partial(function, *args, **kwargs))
    return await caller.wait_for(caller.outcome)


def adapted(value: object) -> object:
    return Adapted(value) if isinstance(value, Wrapper | sync.Event) else value


class Adapted:
    """Gives a synchronous object the interface of its asyncio counterpart."""

    def __init__(self, target: object, on: object = None) -> None:
        self.target = target
        self.on = on or target
        self._blocks: dict[object, WithStatement] = {}

    def __getattr__(self, name: str) -> object:
        value = getattr(self.target, name)
        return partial(in_thread, value) if callable(value) else adapted(value)

    async def __aenter__(self) -> object:
        block = self._blocks[asyncio.current_task()] = WithStatement(self.target)
        return await block.thread.wait_for(block.entered)

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._blocks.pop(asyncio.current_task()).end(error)

    def leading(self, function: Callable) -> Adapted:
        loop = asyncio.get_running_loop()

        def lead(term: sync.LeaderTerm) -> None:
            leading = asyncio.run_coroutine_threadsafe(function(Adapted(term)), loop)
            term.lost.wait()
            if not leading.cancel():
                leading.result()

        return Adapted(self.target.leading(lead))


class WithStatement:
    """A `with` statement in a thread, whose body is the body of an `async with` statement."""

    def __init__(self, manager: object) -> None:
        self.entered: Future[object] = Future()
        self._body: Future[None] = Future()
        self._task, self._loop = asyncio.current_task(), asyncio.get_running_loop()
        self._has_stopped_body = False
        self.thread = Caller(partial(self._run, manager))
        self.thread.outcome.add_done_callback(lambda outcome: self.entered.done() or self.entered.set_exception(outcome.exception()))

    def _run(self, manager: object) -> None:
        with manager as value:
            self.entered.set_result(value)
            with suppress(QuorateError):
                while isinstance(value, sync.Grant | sync.Job) and value.token and not wait([self._body], CHECK_S).done:
                    pass
            if isinstance(value, sync.Grant | sync.Job):
                self._loop.call_soon_threadsafe(self._stop_body)
            self._body.result()

    def _stop_body(self) -> None:
        if not self._body.done():
            self._has_stopped_body = self._task.cancel()

    async def end(self, error: BaseException | None) -> None:
        if self._has_stopped_body:
            self._task.uncancel()
        if error is None or self._has_stopped_body:
            self._body.set_result(None)
        else:
            self._body.set_exception(error)
        await self.thread.wait_for(self.thread.outcome)


class ThroughThreads:
    """A mixin that makes a contract suite use the synchronous classes."""

    def __init_subclass__(cls) -> None:
        for name in NOT_APPLICABLE:
            setattr(cls, name, None)

    @pytest.fixture(autouse=True)
    def synchronous_classes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        runtime = current_runtime()
        runtime.prepare_call()
        monkeypatch.setattr(runtime.threads, "mailbox", Mailbox)
        monkeypatch.setattr(backends, "tasks", partial(backends.tasks, runtime.loop))
        for suite, names in (backends, ["Election", "Lock", "Semaphore"]), (coordination, ["Barrier", "Counter", "Latch", "Queue"]):
            for name in names:
                monkeypatch.setattr(suite, name, partial(_create, getattr(sync, name)))


def _create(kind: type, name: str, *, on: Adapted, **options: object) -> Adapted:
    return Adapted(kind(name, on=on.on, **options))


class MemoryWorld:
    def __init__(self) -> None:
        self._backend = sync.InMemoryBackend()

    async def backend(self) -> Adapted:
        return Adapted(self._backend)

    @contextmanager
    def cut_off(self, backend: Adapted) -> Iterator[None]:
        Caller(self._backend.expire_leases).outcome.result()
        yield


class ServerWorld(RelayedWorld):
    """Gives each simulated process a synchronous client or backend of its own. `kind` is "cluster", "redis" or "zookeeper"."""

    def __init__(self, entered: AsyncExitStack, kind: str, *ports: int) -> None:
        super().__init__(entered)
        self._kind, self._ports = kind, ports

    async def backend(self) -> Adapted:
        relays = await self.relay(*self._ports)
        addresses = [f"127.0.0.1:{each.port}" for each in relays]
        if self._kind == "cluster":
            on = await in_thread(sync.connect(addresses, only_given=True, timeout=PATIENCE_S).start)
            backend = Adapted(sync.Backend(lambda: backend_of(on.target._inner)), on.target)
        elif self._kind == "redis":
            backend = on = Adapted(sync.RedisBackend(redis.Redis("127.0.0.1", relays[0].port)))
        else:
            backend = on = Adapted(sync.ZooKeeperBackend(addresses[0]))
        self.entered.push_async_callback(on.close)
        self.relays[backend] = relays
        return backend


class SqlWorld(RelayedWorld):
    """Gives each simulated process a synchronous backend on an Engine of its own."""

    def __init__(self, entered: AsyncExitStack, url: str) -> None:
        super().__init__(entered)
        self._url = make_url(url)

    async def backend(self) -> Adapted:
        relays = await self.relay(self._url.port)
        backend = Adapted(sync.SqlBackend(create_engine(self._url.set(port=relays[0].port))))
        self.entered.push_async_callback(backend.close)
        self.relays[backend] = relays
        return backend
