"""Every kind of callable as an action or a handler, and the order of a step in a thread and its compensation."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from quorate.errors import BadRequest
from quorate.transactions import Coordinator, Outcome, RolledBack, branch_key
from quorate.transactions.application.actions import actions
from quorate.transactions.application.actions.functions import THREAD_COUNT_MAX, Function
from tests.support.seeds import first_in_gate
from tests.support.waiting import PATIENCE_S, until


async def double(number):
    return 2 * number


def double_synchronously(number):
    return 2 * number


def double_by_delegation(number):
    return double(number)


def double_in_a_future(number):
    future = Future()
    future.set_result(2 * number)
    return future


class Doubler:
    async def __call__(self, number):
        return 2 * number


class SynchronousDoubler:
    def __call__(self, number):
        return 2 * number


def decorated(function):
    def wrapper(*args):
        try:
            return function(*args)
        finally:
            pass

    return wrapper


def generator(number):
    yield number


async def async_generator(number):
    yield number


def returns_nothing(session):
    session.execute("UPDATE stock SET pieces = 0")


ASYNCHRONOUS = {
    "async def": double,
    "partial": partial(double),
    "object": Doubler(),
    "partial of an object": partial(Doubler()),
    "lambda": lambda number: double(number),
    "def that delegates": double_by_delegation,
    "decorated": decorated(double),
    "decorated with wraps": wraps(double)(decorated(double)),
    "mock": AsyncMock(return_value=6),
}
SYNCHRONOUS = {"def": double_synchronously, "partial": partial(double_synchronously), "object": SynchronousDoubler()}


@pytest.mark.parametrize("takes_session", [False, True])
@pytest.mark.parametrize("kind", ASYNCHRONOUS)
async def test_a_callable_that_returns_an_awaitable_is_awaited(kind: str, takes_session: bool) -> None:
    function = Function(ASYNCHRONOUS[kind], role="the handler", takes_session=takes_session)

    assert [6, 6] == [await function(3), await function(3)]


@pytest.mark.parametrize("plain", [*SYNCHRONOUS.values(), double_in_a_future])
async def test_a_synchronous_callable_returns_its_result(plain) -> None:
    assert 6 == await Function(plain, role="the handler")(3)


@pytest.mark.parametrize("plain", [*SYNCHRONOUS.values(), returns_nothing, lambda session: True])
@pytest.mark.parametrize("place", ["action", "confirm", "cancel", "check"])
async def test_a_synchronous_function_that_receives_a_session_is_refused_at_its_first_call(plain, place: str) -> None:
    shop = Coordinator(service="shop").database("shop", "postgresql+asyncpg:///shop", mode="xa" if place == "check" else "local")
    plain = partial(plain)
    plain.__name__ = "plain"  # An action cannot be anonymous.
    action = shop.action(plain if place == "action" else double)
    if place != "action":
        getattr(action, place)(plain)

    with pytest.raises(BadRequest, match="declare it with `async def`"):
        await getattr(action, "function" if place == "action" else f"_{place}")(MagicMock())


EARLIER_CALLS = {
    "returned a result": lambda: 6,
    "returned a coroutine": lambda: double(3),
    "needed the running loop": asyncio.get_running_loop,
    "needed a current loop": asyncio.get_event_loop,
}


@pytest.mark.parametrize("wrap", [partial, wraps(double)], ids=["def", "wrapper of an async def"])
@pytest.mark.parametrize("earlier", EARLIER_CALLS)
async def test_a_def_runs_in_a_thread_whatever_its_earlier_calls_did(earlier: str, wrap) -> None:
    function = Function(wrap(lambda work: work()), role="the handler")
    with suppress(RuntimeError):
        await function(EARLIER_CALLS[earlier])

    assert 6 == await function(lambda: asyncio.run(double(3)))


async def test_a_def_runs_in_a_thread_whatever_names_it_uses() -> None:
    def charge(is_async: bool):
        return asyncio.get_running_loop() if is_async else threading.current_thread()

    assert threading.current_thread() is not await Function(charge, role="the handler")(False)


async def test_only_a_running_thread_is_reported_as_overdue() -> None:
    release, reports = threading.Event(), []
    assert await Function(release.wait, role="the step").call((PATIENCE_S,), {}, timeout_s=0, on_overdue=release.set)

    class Delegating(Function):
        async def _call_in_thread(self, call):  # The thread's part takes no time.
            return call()

    with pytest.raises(TimeoutError):
        await Delegating(lambda: asyncio.Event().wait(), role="the step").call((), {}, timeout_s=0, on_overdue=lambda: reports.append(1))
    assert [] == reports


FORKING = """
import asyncio, os, signal
from quorate.transactions.application.actions.functions import Function

function = Function(os.getpid, role="the step")
asyncio.run(function())
if os.fork() == 0:
    signal.alarm(20)
    os._exit(asyncio.run(function()) != os.getpid())
raise SystemExit(os.wait()[1] != 0)
"""


@pytest.mark.full
def test_a_def_runs_in_a_child_that_was_forked_after_its_first_call() -> None:
    subprocess.run([sys.executable, "-c", FORKING], check=True, timeout=PATIENCE_S)


async def test_a_function_that_turns_out_to_be_synchronous_with_a_session_is_not_called_again() -> None:
    calls = []
    function = Function(lambda session: calls.append(session), role="the handler", takes_session=True)

    for _ in range(2):
        with pytest.raises(BadRequest, match="async def"):
            await function("session")

    assert ["session"] == calls


@pytest.mark.parametrize("wrong", [generator, async_generator, partial(generator), None])
def test_a_generator_or_a_value_is_refused_when_declared(wrong) -> None:
    with pytest.raises(BadRequest, match=r"is a generator|must be a function"):
        Coordinator(service="shop").action(double).cancel(wrong)


async def test_a_decorated_generator_does_not_count_as_done() -> None:
    with pytest.raises(BadRequest, match="is a generator"):
        await Function(decorated(generator), role="the handler")(3)


async def test_stop_iteration_in_a_thread_is_an_error_and_not_a_hang() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        await Function(next, role="the handler")(iter(()))


async def test_a_function_whose_threads_are_all_busy_delays_no_other_function() -> None:
    release = threading.Event()
    slow = Function(release.wait, role="the handler")
    calls = asyncio.gather(*(slow(PATIENCE_S) for _ in range(THREAD_COUNT_MAX + 1)))
    await asyncio.sleep(0)

    assert 6 == await Function(double_synchronously, role="the handler")(3)
    assert 6 == await asyncio.to_thread(double_synchronously, 3)
    release.set()
    assert all(await calls)


async def test_synchronous_steps_and_handlers_run_once_in_a_thread_with_the_context(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(
        actions, "HANDLER_TIMEOUT_S", 0
    )  # A handler in a thread cannot be interrupted, so its result counts however late it is.
    tx, request, calls, keys = Coordinator(data=tmp_path, service="shop"), ContextVar("request"), [], set()

    def record(kind: str, seat: str) -> str:
        calls.append((kind, request.get(), threading.current_thread() is threading.main_thread()))
        keys.add(branch_key())
        return seat

    book = tx.action(partial(record, "book"))
    book.confirm(partial(record, "confirm"))
    book.cancel(partial(record, "cancel"))
    async with tx:
        request.set("r1")
        async with tx.begin():
            assert "12A" == await book("12A")
        with pytest.raises(LookupError):
            async with tx.begin():
                await book("12B")
                raise LookupError

    assert [(kind, "r1", False) for kind in ("book", "confirm", "book", "cancel")] == calls
    assert 2 == len(keys)


@pytest.mark.parametrize("ending", first_in_gate(["deadline", "cancellation", "the leader's order"]))
async def test_a_compensation_waits_for_the_thread_of_its_step(tmp_path: Path, ending: str) -> None:
    tx, events, release = Coordinator(data=tmp_path, service="shop"), [], threading.Event()

    @tx.action
    def book() -> None:
        events.append("started")
        release.wait(PATIENCE_S)
        events.append("booked")

    book.cancel(lambda: events.append("cancelled"))

    async def trip() -> None:
        async with deal:
            await book()

    async with tx:
        deal = tx.begin(timeout=PATIENCE_S)
        task = asyncio.create_task(trip())
        await until(lambda: events, "the step starts")
        if ending == "deadline":
            deal._timer.reschedule(0)
        elif ending == "cancellation":
            task.cancel()
        else:
            await deal._life.log.decide(deal.gid, commit=False, timeout=PATIENCE_S)
        await until(lambda: task.cancelling() or "cancelled" in events, "the step is interrupted")
        await tx.outcome(deal.gid)  # A round trip, during which a premature rollback would proceed.
        assert (["started"], Outcome.UNDECIDED) == (events, deal.outcome)
        release.set()
        [error] = await asyncio.gather(task, return_exceptions=True)

        assert (["started", "booked", "cancelled"], Outcome.ROLLED_BACK) == (events, deal.outcome)
        assert ending != "deadline" or isinstance(error, RolledBack)
