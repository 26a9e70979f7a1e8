"""A time limit or a signal handler interrupts a transaction: the caller sees the exception, and an undecided transaction rolls back."""

import asyncio
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from quorate import transactions
from quorate.interruptions import _WatchedHandler
from quorate.sync.bridge.calls import BridgedCall, Channel, call_in_thread, shared_channel
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions import Coordinator, Outcome
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.current import current
from quorate.transactions.application.core.registrar import Registrar
from tests.support.sync.bank import Store, add
from tests.support.waiting import until, wait_until


def expire() -> None:
    signal.raise_signal(signal.SIGVTALRM)  # pytest-timeout uses SIGALRM.


@pytest.fixture(autouse=True)
def limit() -> Iterator[None]:
    def on_signal(*_: object) -> None:
        raise TimeoutError("the limit")

    previous = signal.signal(signal.SIGVTALRM, on_signal)
    yield
    assert on_signal is signal.signal(signal.SIGVTALRM, previous)


def expire_in_a_library() -> None:
    try:
        expire()
    except OSError as error:
        raise ConnectionError(error) from None


def expire_and_fail_later() -> None:
    with suppress(TimeoutError):
        expire()
    raise ConnectionError("no response within the limit")


def expire_without_a_signal() -> None:
    raise SoftTimeLimitExceeded("the limit")


def test_an_interrupted_step_is_not_retried_but_a_failure_during_the_cleanup_is(coordinator: Coordinator) -> None:
    calls, ways = [], [expire, expire_in_a_library, expire_and_fail_later, expire_without_a_signal]

    @coordinator.action
    def charge(index: int) -> None:
        calls.append("charge")
        ways[index]()

    @coordinator.action
    def report() -> None:
        calls.append("report")
        if calls.count("report") == 1:
            raise TimeoutError

    charge.cancel(lambda index: calls.append("refund"))
    for index in range(len(ways)):
        with pytest.raises(Exception, match="the limit"), coordinator.begin() as tx:
            charge(index)
        assert Outcome.ROLLED_BACK == tx.outcome
    try:
        expire()
    except TimeoutError:
        with coordinator.begin():
            report()

    assert ["charge", "refund"] * 4 + ["report"] * 2 == calls


@pytest.mark.full
@pytest.mark.parametrize("phase", ["try", "confirm", "cancel"])
def test_the_caller_sees_a_limit_that_expires_in_a_tcc_phase(coordinator: Coordinator, tmp_path: Path, phase: str) -> None:
    finished = []

    def run(name: str) -> None:
        if name == phase and threading.current_thread() is threading.main_thread():
            expire()
        finished.append(name)

    @coordinator.database("bank", f"sqlite:///{tmp_path}/bank.db", mode="local").action
    def reserve(session: object) -> None:
        run("try")

    reserve.confirm(lambda session: run("confirm"))
    reserve.cancel(lambda session: run("cancel"))
    with pytest.raises(TimeoutError, match="the limit"), coordinator.begin():
        reserve()
        if phase == "cancel":
            raise LookupError

    wait_until(lambda: finished == ([] if phase == "try" else ["try", phase]), "a worker finishes the branch")


def test_a_limit_that_expires_before_the_decision_rolls_back(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, prepare = [], Branches.prepare

    async def prepare_slowly(context: Branches) -> None:
        await prepare(context)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGVTALRM)
        await until(lambda: context.life.scopes.failure is not None, "the thread is interrupted")
        calls.append("prepared")  # An error in this function would cause a rollback too.

    @coordinator.action
    def charge() -> None: ...

    charge.cancel(lambda: calls.append("refund"))
    monkeypatch.setattr(Branches, "prepare", prepare_slowly)
    with pytest.raises(TimeoutError, match="the limit"), coordinator.begin() as tx:
        charge()

    wait_until(lambda: tx.outcome is Outcome.ROLLED_BACK, "the transaction is rolled back")
    assert ["prepared", "refund"] == calls


@pytest.mark.full
def test_a_limit_that_expires_just_as_the_block_ends_does_not_lose_the_compensation(coordinator: Coordinator, monkeypatch) -> None:
    calls = []

    @coordinator.action
    def charge() -> None: ...

    charge.cancel(lambda: calls.append("refund"))
    with pytest.raises(TimeoutError, match="the limit"), coordinator.begin():
        charge()
        monkeypatch.setattr(Channel, "run_even_if_cancelled", lambda *_, **__: (monkeypatch.undo(), expire()))

    wait_until(lambda: calls == ["refund"], "the step is compensated")


@pytest.mark.full
@pytest.mark.parametrize("has_session", [False, pytest.param(True, marks=pytest.mark.full)])
def test_no_block_outlives_a_with_statement_that_is_interrupted_at_any_point(
    coordinator: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_session: bool
) -> None:
    bank = coordinator.database("bank", f"sqlite:///{tmp_path}/bank.db", mode="local")
    monkeypatch.setattr("quorate.sync.bridge.calls.UNWIND_S", 0.01)  # A thread also waits for a call that it has not started.

    def run(profile=None):
        try:
            sys.setprofile(profile)
            with coordinator.begin() as tx:
                if has_session:
                    with bank.session():
                        pass
        finally:
            sys.setprofile(None)
        return tx

    def interrupt(frame, event: str, _: object) -> None:
        # CPython runs signal handlers at these points, which include the start of `__exit__`.
        if event in ("call", "c_return"):
            points.append(f"{event} in {frame.f_code.co_qualname}, line {frame.f_lineno}")
            if len(points) > index:
                raise SoftTimeLimitExceeded

    run()
    for index in count():
        points = []
        with suppress(SoftTimeLimitExceeded):
            run(interrupt)

        assert (None, Outcome.COMMITTED, []) == (current.get(), run().outcome, shared_channel().blocks), points[-1]
        if len(points) <= index:
            break


@pytest.mark.full
@pytest.mark.parametrize(("place", "outcome"), [("step", Outcome.ROLLED_BACK), ("confirm", Outcome.COMMITTED)])
async def test_a_limit_that_expires_in_a_coroutine_reaches_the_caller(tmp_path: Path, place: str, outcome: Outcome) -> None:
    coordinator, places = transactions.Coordinator(data=tmp_path, service="shop"), [place]

    async def run(name: str) -> None:
        await asyncio.sleep(0)
        if name in places:
            places.clear()
            expire()

    @coordinator.action
    async def charge() -> None:
        await run("step")

    charge.confirm(partial(run, "confirm"))
    charge.cancel(lambda: None)
    async with coordinator:
        with pytest.raises(TimeoutError, match="the limit"):
            async with coordinator.begin() as tx:
                await charge()

    assert outcome == tx.outcome


@pytest.mark.full
async def test_a_coroutine_that_replaces_the_soft_time_limit_of_a_celery_worker_is_not_retried(tmp_path: Path) -> None:
    from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler

    coordinator, calls = transactions.Coordinator(data=tmp_path, service="shop"), []

    @coordinator.action
    async def charge() -> None:
        calls.append("charge")
        with suppress(SoftTimeLimitExceeded):
            signal.raise_signal(SIG_SOFT_TIMEOUT)
        raise ConnectionError

    charge.cancel(lambda: calls.append("refund"))
    previous = signal.signal(SIG_SOFT_TIMEOUT, soft_timeout_sighandler)
    try:
        with pytest.raises(ConnectionError):
            async with coordinator, coordinator.begin():
                await charge()
    finally:
        signal.signal(SIG_SOFT_TIMEOUT, previous)

    assert ["charge", "refund"] == calls


@pytest.mark.parametrize("method", ["acquire", pytest.param("release", marks=pytest.mark.full)])
def test_a_limit_that_expires_just_before_or_after_a_step_reaches_the_caller(coordinator: Coordinator, monkeypatch, method: str) -> None:
    original = getattr(_WatchedHandler, method)

    def expire_while_unwatched(handler: _WatchedHandler) -> None:
        original(handler)
        if handler._number == signal.SIGVTALRM:
            monkeypatch.undo()
            raise TimeoutError("the limit")

    @coordinator.action
    def charge() -> None: ...

    charge.cancel(lambda: None)
    with pytest.raises(TimeoutError, match="the limit"), coordinator.begin() as tx:
        monkeypatch.setattr(_WatchedHandler, method, expire_while_unwatched)
        charge()

    assert Outcome.ROLLED_BACK == tx.outcome


def test_a_thread_keeps_its_channel_after_a_function_that_it_has_run_for_the_loop() -> None:
    channel = shared_channel()
    channel.run(partial(call_in_thread, lambda: shared_channel().run(partial(asyncio.sleep, 0))))

    assert channel is shared_channel()


@pytest.mark.full
@pytest.mark.parametrize("is_granted", [True, False])
def test_a_limit_that_expires_during_a_row_lock_request_does_not_fail_later_transactions(
    coordinator: Coordinator, store: Store, monkeypatch: pytest.MonkeyPatch, is_granted: bool
) -> None:
    bank, write_lock = coordinator.database("bank", store.url, mode="at"), Registrar.write_lock

    async def expire_before_the_response(*arguments) -> None:
        monkeypatch.undo()
        if is_granted:
            await write_lock(*arguments)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGVTALRM)
        await asyncio.Event().wait()

    monkeypatch.setattr(Registrar, "write_lock", expire_before_the_response)
    with pytest.raises(TimeoutError, match="the limit"), coordinator.begin() as tx, bank.session() as session:
        add(session, 1)
    with coordinator.begin(), bank.session() as session:
        add(session, 2)

    assert (Outcome.ROLLED_BACK, 102) == (tx.outcome, store.balances()[0])


def test_an_exit_method_that_was_never_called_does_not_end_a_transaction(coordinator: Coordinator) -> None:
    tx = coordinator.begin()
    method = tx.__exit__
    tx.__enter__()
    del method
    tx.__exit__(None, None, None)

    assert Outcome.COMMITTED == tx.outcome


def test_an_interrupted_thread_is_offered_no_function_however_long_it_is_descheduled() -> None:
    runtime, is_interrupted, threads, errors = current_runtime(), asyncio.Event(), [], [KeyboardInterrupt()]

    async def roll_back() -> None:
        with suppress(asyncio.CancelledError):
            await is_interrupted.wait()
        await call_in_thread(lambda: threads.append(threading.current_thread()))

    async def run_other_tasks() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    def post_and_wait(*callback) -> None:
        runtime.loop.call_soon_threadsafe(*callback)
        asyncio.run_coroutine_threadsafe(run_other_tasks(), runtime.loop).result()
        if errors:
            raise errors.pop()

    runtime.prepare_call()
    call = BridgedCall(runtime, roll_back)
    loop = SimpleNamespace(call_soon_threadsafe=post_and_wait)
    call.runtime = SimpleNamespace(loop=loop, is_inherited=False, spawn=runtime.spawn)
    with pytest.raises(KeyboardInterrupt):
        call.wait(BridgedCall.start_task, on_interrupt=lambda _: is_interrupted.set())

    wait_until(lambda: threads, "a worker thread runs the function")
