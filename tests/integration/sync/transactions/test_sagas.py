"""Durable sagas with plain functions: their threads, connections and shutdown."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from sqlalchemy import text

from quorate.sync import BadRequest, Refused
from quorate.sync.bridge.calls import run as run_on_bridge
from quorate.sync.transactions import Closed, Coordinator, RolledBack, SagaRun, SagaStatus, StepFailed, UnknownRun, branch_key
from quorate.transactions.application.sagas import worker
from tests.support.sync.bank import KINDS, OPENING, Store, add, only_with_all
from tests.support.waiting import PATIENCE_S, wait_until


def reach(run: SagaRun, state: str) -> SagaStatus:
    return wait_until(lambda: (status := run.status()).state == state and status, f"the run is {state}")


@pytest.mark.parametrize("store", KINDS, indirect=True)
def test_waiting_runs_hold_nothing_and_continue_after_a_restart(coordinator: Coordinator, store: Store) -> None:
    bank, local, inside = coordinator.database("bank", store.url, mode="local"), threading.local(), []

    @bank.action
    def debit(session, amount):
        add(session, -amount)
        return local.id

    debit.cancel(add)

    @coordinator.saga("pay", version=3, timeout=700, retention=90)
    def pay(saga, *, amount):
        local.id = saga.id
        inside.append(saga.id)
        try:
            seen = [debit(amount), saga.record("id", lambda: local.id), saga.wait("paid")]
            saga.commit()
            saga.sleep(0)
            return seen
        finally:
            inside.remove(saga.id)

    with coordinator, coordinator.run_sagas(concurrency=1):
        runs = [pay.start(id, amount=10) for id in "ab"]
        for run in runs:
            reach(run, "waiting")
        assert ([], True, 80) == (inside, store.is_unlocked(), store.balances()[0])
        registry = coordinator._lifetime.coordinator._sagas
        logged = run_on_bridge(lambda: registry.log.get("shop/pay/a"))
        assert (3, 700_000, 90_000, 1) == (logged.version, logged.timeout_ms, logged.retention_ms, registry.worker._concurrency)
        runs[1].cancel("unwanted")
        with pytest.raises(RolledBack, match="unwanted"):
            runs[1].result(timeout=PATIENCE_S)
    with coordinator, coordinator.run_sagas():
        pay.get("a").signal("paid", 7)
        assert ["a", "a", 7] == runs[0].result(timeout=PATIENCE_S)
        with pytest.raises(Closed):
            runs[1].signal("paid")
    assert [90, *OPENING[1:]] == store.balances()


def test_a_function_sees_refusals_and_timeouts_but_not_retries(coordinator: Coordinator) -> None:
    keys = []

    @coordinator.action
    def decline():
        raise Refused("declined")

    @coordinator.action(backoff=0.001)
    def flaky():
        keys.append(branch_key())
        return 1 / (len(keys) - 1)

    @coordinator.saga("order", version=1)
    def order(saga):
        seen = []
        for operation in (decline, lambda: saga.wait("paid", timeout=0), flaky):
            try:
                seen.append(operation())
            except Exception as error:
                seen.append(type(error).__name__)
        return seen

    with coordinator.run_sagas():
        assert ["Refused", "TimeoutError", 1] == order.start("a").result(timeout=PATIENCE_S)
    assert [keys[0]] * 2 == keys


@pytest.mark.parametrize("store", ["sqlite", *only_with_all("postgresql", "postgresql+asyncpg")], indirect=True)
def test_a_parameter_that_the_driver_rejects_is_retried_without_showing_the_statement(coordinator: Coordinator, store: Store) -> None:
    @coordinator.database("bank", store.url, mode="local").action
    def debit(session):
        session.execute(text("UPDATE account SET balance = :balance"), {"balance": object()})

    debit.cancel(print)
    order = coordinator.saga("order", version=1)(lambda saga: debit())
    with coordinator.run_sagas():
        run = order.start("a")
        [step] = wait_until(lambda: [step for step in run.status().steps if step.attempt_count > 1])
        assert "Error" in step.error and "[parameters" not in step.error


async def coroutine_function(*arguments) -> None: ...


def test_a_mistake_in_the_function_makes_its_run_stuck(coordinator: Coordinator) -> None:
    def in_other_thread(saga):
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, saga.sleep, 1).result()

    def nested(saga):
        with coordinator.begin():
            pass

    mistakes = {
        "another thread": in_other_thread,
        "not from a step": lambda saga: saga.record("a", saga.commit),
        "cannot contain `begin()`": nested,
        "without calling it": lambda saga: saga.record("a", 7),
        "is asynchronous": lambda saga: saga.record("a", coroutine_function),
        "sys.exit()": lambda saga: sys.exit(),
        "`start` cannot be called": lambda saga: wrong.start("child"),
    }
    wrong = coordinator.saga("wrong", version=1)(lambda saga: mistakes[saga.id](saga))
    with coordinator.run_sagas():
        for run in list(map(wrong.start, mistakes)):
            assert run.id in reach(run, "stuck").reason


def test_misuse_is_refused_and_leaves_the_worker_alone(coordinator: Coordinator) -> None:
    with pytest.raises(BadRequest, match="must be a plain function"):
        coordinator.saga("order", version=1)(coroutine_function)
    order = coordinator.saga("order", version=1)(lambda saga, count: count)
    with pytest.raises(UnknownRun):
        order.get("a").status()
    with pytest.raises(BadRequest, match="declared before"):
        coordinator.saga("order", version=2)(print)
    with pytest.raises(BadRequest, match="shutdown_timeout must"), coordinator.run_sagas(shutdown_timeout=-1):
        pass
    with coordinator.run_sagas():
        with pytest.raises(BadRequest, match="already runs sagas"), coordinator.run_sagas():
            pass
        with pytest.raises(BadRequest, match="cannot receive the arguments"):
            order.start("a")
        with pytest.raises(BadRequest, match="in transaction"), coordinator.begin():
            order.start("a", 1)
        assert 2 == order.start("a", 2).result(timeout=PATIENCE_S)


def test_a_step_that_hangs_does_not_block_the_shutdown_and_is_repeated(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "HANDOVER_S", 0.01)
    keys, seen, may_return = [], [], threading.Event()

    @coordinator.action
    def hang():
        keys.append(branch_key())
        return may_return.wait(PATIENCE_S)

    @coordinator.saga("order", version=1)
    def order(saga):
        try:
            seen.append(hang())
        except Exception as error:
            seen.append(error)

    with coordinator.run_sagas(shutdown_timeout=0):
        run = order.start("a")
        wait_until(lambda: keys, "the step begins")
    may_return.set()
    reach(run, "ready")
    with coordinator.run_sagas():
        run.result(timeout=PATIENCE_S)
    assert ([keys[0]] * 2, [True]) == (keys, seen)


@pytest.mark.parametrize("store", KINDS, indirect=True)
def test_a_cancel_handler_gets_a_result_that_only_the_database_has(coordinator: Coordinator, store: Store, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.sagas.journal.Journal.queue", lambda *_: None)

    @coordinator.database("bank", store.url, mode="local").action
    def debit(session):
        add(session, -7)
        return 7

    debit.cancel(lambda session, *, result: add(session, result or 0))

    @coordinator.saga("pay", version=1)
    def pay(saga):
        raise Refused(f"debited {debit()}")

    with coordinator, coordinator.run_sagas(), pytest.raises(RolledBack, match="debited 7"):
        pay.start("a").result(timeout=PATIENCE_S)
    assert list(OPENING) == store.balances()


def test_a_run_receives_signals_handles_a_failure_and_restarts(coordinator: Coordinator) -> None:
    refunds = []

    @coordinator.action(attempts=2, backoff=0)
    def charge(month):
        sys.exit("a library gives up")

    charge.cancel(refunds.append)

    @coordinator.saga("plan", version=1, concurrency=1)
    def plan(saga, month):
        if saga.receive("due", "cancel")[0] == "cancel":
            return month
        with pytest.raises(StepFailed, match="SystemExit: a library gives up"):
            saga.attempt(charge, month)
        return plan.restart(saga, month=month + 1)

    with coordinator.run_sagas():
        run = plan.start("a", 1)
        for name, id in ("due", "1"), ("due", "2"), ("due", "1"), ("cancel", None):
            run.signal(name, id=id)
        assert (3, [1, 2]) == (run.result(timeout=PATIENCE_S), refunds)


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_run_continues_without_a_thread_that_has_timed_out(coordinator: Coordinator, attempts: int) -> None:
    calls, may_return = [], threading.Event()

    @coordinator.action(timeout=0.05, attempts=attempts, backoff=0)
    def hang():
        calls.append("hang")
        return len(calls) > 1 or not may_return.wait(PATIENCE_S)

    hang.cancel(lambda: calls.append("cancel"))

    @coordinator.saga("order", version=1)
    def order(saga):
        try:
            return saga.attempt(hang)
        except StepFailed as error:
            may_return.set()
            return str(error)

    with coordinator.run_sagas(concurrency=1):
        try:
            result = order.start("a").result(timeout=PATIENCE_S)
        finally:
            may_return.set()
        if attempts == 1:
            assert "the action hang failed: TimeoutError: hang timed out after 0.05 s" == result
            assert ["hang", "cancel", "cancel"] == calls
        else:
            assert result is True


def test_a_step_that_always_hangs_leaves_few_threads_and_takes_one_slot(coordinator: Coordinator, caplog) -> None:
    calls, may_return = [], threading.Event()

    @coordinator.action(timeout=0.01, backoff=0)
    def hang():
        calls.append(may_return.is_set())
        may_return.wait(PATIENCE_S)

    order = coordinator.saga("order", version=1)(lambda saga: hang() if saga.id == "hanging" else "done")
    with coordinator.run_sagas(concurrency=2):
        try:
            order.start("hanging")
            wait_until(lambda: "too many threads hang" in caplog.text)
            assert ("done", worker.ABANDONED_PER_RUN_MAX + 1) == (order.start("other").result(timeout=PATIENCE_S), len(calls))
        finally:
            may_return.set()
