"""An exception from a signal handler leaves nothing held, wherever in Quorate's code it is raised.

CPython runs signal handlers when a Python function starts and after a C function returns. A profile function is called at the same points,
so these tests raise the exception at each of them in turn. tests/full/sync/test_signals.py sends real signals.
"""

import gc
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import count
from types import FrameType
from unittest.mock import patch

import pytest

from quorate import BadRequest, JobLost, LockLost
from quorate.interruptions import STOP_SIGNALS, InterruptionWatch
from quorate.sync import Barrier, Client, Election, InMemoryBackend, Lock, Queue, Semaphore, ServiceClient
from quorate.sync.bridge.calls import run_on_loop
from quorate.sync.bridge.runtime import current_runtime
from tests.support.sync.threads import LONG_S, client, contenders, name
from tests.support.waiting import wait_until

__all__ = ["client", "name"]


class TimeLimitExceeded(Exception):
    pass


def interrupting(operation: Callable[[], object], error: type[BaseException] = KeyboardInterrupt) -> Iterator[str]:
    """Runs the operation once for each point at which it can be interrupted, and then yields a description of that point."""
    current_runtime().prepare_call()
    for index in count():
        points: list[str] = []

        def profile(frame: FrameType, event: str, _: object, index: int = index, points: list[str] = points) -> None:
            # No Python code can handle an exception that is raised before the first statement of `__enter__`.
            if event == "c_return" or (event == "call" and frame.f_code.co_name != "__enter__"):
                points.append(f"{event} in {frame.f_code.co_qualname}, line {frame.f_lineno}")
                if len(points) > index:
                    raise error

        with suppress(error):
            try:
                sys.setprofile(profile)
                operation()
            finally:
                sys.setprofile(None)
        if len(points) <= index:
            assert index > 5
            return
        yield points[index]


def test_a_timeout_error_from_a_signal_handler_always_reaches_the_caller(request: pytest.FixtureRequest) -> None:
    """TimeoutError is an OSError, which asyncio's own loop ignores while a thread wakes it."""
    gc.disable()  # Python itself ignores an exception in a finalizer.
    request.addfinalizer(gc.enable)
    results = []

    def call() -> None:
        results[:] = [run_on_loop(int)]

    for point in interrupting(call, TimeoutError):
        assert [] == results, point


def test_a_watch_whose_construction_is_interrupted_is_freed_without_an_error() -> None:
    ignored = set()
    with patch("sys.unraisablehook", lambda report: ignored.add(report.exc_type)):
        list(interrupting(lambda: InterruptionWatch(STOP_SIGNALS)))

    assert ignored <= {KeyboardInterrupt}


BLOCKS = {
    "lock": lambda on: Lock("name", on=on, ttl=LONG_S),
    "several locks": lambda on: Lock.all("name", "other", on=on, ttl=LONG_S),
}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeLimitExceeded])
@pytest.mark.parametrize("kind", BLOCKS)
def test_an_interrupted_with_statement_leaves_its_lock_free(kind: str, error: type[BaseException]) -> None:
    lock = BLOCKS[kind](backend := InMemoryBackend())

    def hold() -> None:
        with lock:
            pass

    for point in interrupting(hold, error):
        wait_until(lambda: not contenders(backend, "name"), f"the lock is free after {point}", patience_s=5)


def test_an_interrupted_inner_block_leaves_the_outer_block_of_the_same_object_to_its_own_statement() -> None:
    semaphore = Semaphore("name", permits=2, on=(backend := InMemoryBackend()), ttl=LONG_S)

    def hold() -> None:
        with semaphore, semaphore:
            pass

    for point in interrupting(hold):
        wait_until(lambda: not contenders(backend, "name", "semaphore"), f"both permits are free after {point}", patience_s=5)


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_an_interrupted_acquisition_either_returns_its_grant_or_holds_nothing(kind: str) -> None:
    backend, grants = InMemoryBackend(), []
    acquire = Lock("name", on=backend, ttl=LONG_S).acquire if kind == "lock" else Election("name", on=backend, ttl=LONG_S).campaign

    def keep_grant() -> None:
        grants[:] = [acquire()]

    for point in interrupting(keep_grant):
        while grants:
            grants.pop().release()
        wait_until(lambda: not contenders(backend, "name", kind), f"nothing is held after {point}", patience_s=5)
    grants.pop().release()  # The last acquisition is not interrupted.


def test_an_interrupted_worker_does_not_keep_its_job() -> None:
    queue = Queue("name", on=InMemoryBackend(), ttl=LONG_S, backoff=0)

    def work() -> None:
        with queue.get():
            pass

    queue.put("job")
    for point in interrupting(work):
        queue.put("job")
        wait_until(lambda: not queue.stats().running, f"no job is running after {point}", patience_s=5)


def test_a_discarded_exit_method_does_not_release_a_lock() -> None:
    lock = Lock("name", on=InMemoryBackend(), ttl=LONG_S)
    with ExitStack() as stack:
        method = lock.__exit__
        grant = stack.enter_context(lock)
        del method
        assert hasattr(lock, "__exit__")
        assert not grant.is_released


def test_a_watch_does_not_mistake_a_time_limit_for_its_own_timeout(client: Client, name: str) -> None:
    with client.watch(name) as watch, patch("quorate.sync.client.run", side_effect=TimeoutError), pytest.raises(TimeoutError):
        watch.get()


def test_an_interrupted_party_leaves_the_barrier_usable() -> None:
    barrier = Barrier("name", parties=1, on=InMemoryBackend(), ttl=LONG_S, timeout=5)

    def meet() -> None:
        with barrier:
            pass

    for _ in interrupting(meet):
        meet()


def test_an_interrupted_with_statement_does_not_keep_its_lease_alive(client: Client) -> None:
    def hold() -> None:
        with client.lease(ttl=0.3):  # If the request for the lease is cancelled, a lease that it has created all the same expires.
            pass

    assert list(interrupting(hold))
    wait_until(lambda: not client.leases().ids)


@pytest.mark.parametrize("batch_count_max", [1, 2, 1_000])
def test_an_interrupted_watch_loses_no_change(client: Client, name: str, monkeypatch: pytest.MonkeyPatch, batch_count_max: int) -> None:
    monkeypatch.setattr("quorate.sync.bridge.wrappers.BATCH_COUNT_MAX", batch_count_max)
    revisions, seen = [client.put(name, "x").revision for _ in range(150)], []
    with client.watch(name, from_revision=revisions[0]) as watch:

        def read() -> None:
            for event in watch:
                seen[sys.maxsize :] = [event.revision]  # Unlike `append`, this is not a call, so it cannot be interrupted.
                break

        read()
        for _ in interrupting(read):
            read()

    assert revisions[: len(seen)] == seen


def test_an_interrupted_call_of_a_service_frees_its_slot_and_is_not_retried() -> None:
    service, calls = ServiceClient("billing", on=["127.0.0.1:1"], concurrency=1), []

    def interrupted(instance: object) -> None:
        calls.append(instance)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        service.call(interrupted, idempotent=True)
    for _ in interrupting(lambda: service.call(str)):
        assert service.call(str)

    assert 1 == len(calls)


def test_an_exit_method_that_was_never_called_releases_nothing(client: Client, name: str) -> None:
    """`ExitStack.pop_all` discards the method in the same way."""
    queue = Queue(name, on=InMemoryBackend(), ttl=LONG_S)
    queue.put("job")
    for manager, is_held in (
        (Lock(name, on=client, ttl=LONG_S), lambda grant: not grant.is_released),
        (queue.get(), lambda _: queue.stats().running),
        (client.lease(ttl=LONG_S), lambda lease: not lease.lost),
    ):
        method = manager.__exit__
        held = manager.__enter__()
        del method
        assert is_held(held)
        manager.__exit__(None, None, None)
        assert not is_held(held)


def test_a_stored_exit_method_that_reports_a_loss_does_not_release_the_next_block() -> None:
    lock = Lock("name", on=(backend := InMemoryBackend()), ttl=LONG_S)
    first, method = lock.__enter__(), lock.__exit__
    backend.expire_leases()
    first.lost.wait()
    second = (lambda: lock.__enter__())()  # A block belongs to the function that has entered it.
    with pytest.raises(LockLost):
        method(None, None, None)
    del method

    assert not second.is_released
    lock.__exit__(None, None, None)


def test_a_second_entry_of_a_job_is_refused_without_disturbing_the_first() -> None:
    queue = Queue("name", on=InMemoryBackend(), ttl=LONG_S)
    queue.put("job")
    with queue.get() as job:
        with pytest.raises(JobLost, match="already running"), job:
            pass
        assert 1 == queue.stats().running
    with pytest.raises(JobLost, match="has finished"), job:
        pass


def test_a_second_entry_of_a_lease_is_refused_without_revoking_it(client: Client) -> None:
    with client.lease(ttl=LONG_S) as lease:
        with pytest.raises(BadRequest, match="already in use"), lease:
            pass
        assert not lease.lost


def test_a_signal_at_the_end_of_a_loop_leaves_the_lock_free(request: pytest.FixtureRequest) -> None:
    """The interpreter must call `__exit__` here. Python 3.13 and 3.14 do not."""
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGVTALRM, previous))
    backend = InMemoryBackend()

    def work() -> None:
        with Lock("name", on=backend, ttl=LONG_S):
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.01)
            for number in count():
                if number < 0:
                    work()

    with suppress(KeyboardInterrupt):
        work()
    wait_until(lambda: not contenders(backend, "name"))
