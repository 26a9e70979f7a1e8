"""With psycopg, a thread runs its statements itself, and hands a slow one to the loop."""

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from itertools import count

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import func, select, text, update
from sqlalchemy.exc import IntegrityError

from quorate.sync.bridge.calls import run_on_loop
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions import Coordinator, Database, RolledBack, direct
from quorate.transactions.application.sql.open_transaction import transaction_of
from tests.support.sync.bank import OPENING, Account, Entry, Stop, Store, add
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)]

NEVER_S = 600.0


@pytest.fixture
def bank(coordinator: Coordinator, store: Store) -> Database:
    return coordinator.database("bank", store.url, mode=store.mode)


@pytest.mark.parametrize("wait_s", [0, NEVER_S], ids=["handed over", "in the thread"])
def test_rows_counts_and_errors_do_not_depend_on_who_waits(
    coordinator: Coordinator, bank: Database, store: Store, monkeypatch: pytest.MonkeyPatch, wait_s: float
) -> None:
    monkeypatch.setattr(direct, "DIRECT_WAIT_S", wait_s)
    large = "x" * 5_000_000  # It fills the socket's buffers in both directions.
    with coordinator.begin(), bank.session() as session:
        assert large == session.scalar(select(func.lower(large)))
        assert 4 == session.connection().execute(update(Account).values(balance=7)).rowcount
        with pytest.raises(IntegrityError), session.begin_nested():
            session.execute(text("INSERT INTO account VALUES (0, 0)"))
        session.add_all(Entry(account_id=0, note=note) for note in "ab")
        session.execute(update(Account), [{"id": 0, "balance": 1}, {"id": 1, "balance": 2}])

    assert ([1, 2, 7, 7], ["a", "b"]) == (store.balances(), store.notes())


def test_the_loop_does_not_close_a_connection_under_a_thread(
    coordinator: Coordinator, bank: Database, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, states = direct.execute_blocking, []

    async def overrun(cursor, *args, **kwargs) -> None:
        run_on_loop(lambda: current_runtime().spawn(connection._time_out()))
        wait_until(lambda: not transaction_of(connection).user.is_lent, "the loop has recalled the connection")
        await original(cursor, *args, **kwargs)
        states.append(run_on_loop(lambda: cursor.connection.closed))

    monkeypatch.setattr(direct, "DIRECT_WAIT_S", NEVER_S)
    with pytest.raises(RolledBack, match="timed out"), coordinator.begin(), bank.session() as session:
        connection = session.connection()
        monkeypatch.setattr(direct, "execute_blocking", overrun)
        add(session, 1)
        wait_until(store.is_unlocked, "the locks are released")

    assert ([False], OPENING) == (states, store.balances())


def test_a_time_limit_cancels_a_statement_that_the_thread_waits_for(
    coordinator: Coordinator, bank: Database, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_signal(*_: object) -> None:
        raise Stop

    def interrupt() -> None:
        wait_until(store.has_lock_wait, "the statement is blocked")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGVTALRM)

    monkeypatch.setattr(direct, "DIRECT_WAIT_S", NEVER_S)
    previous = signal.signal(signal.SIGVTALRM, on_signal)
    try:
        with store.locking(1), ThreadPoolExecutor(1) as pool:
            with pytest.raises(RolledBack), coordinator.begin(timeout=NEVER_S), bank.session() as session:
                add(session, 1)
                pool.submit(interrupt)
                with pytest.raises(Stop):
                    add(session, 1, account=1)
                wait_until(lambda: not store.has_lock_wait(), "the statement has ended")
            assert store.is_unlocked()
    finally:
        signal.signal(signal.SIGVTALRM, previous)

    assert OPENING == store.balances()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("wait_s", [0, NEVER_S], ids=["handed over", "in the thread"])
def test_a_caught_interruption_at_any_point_never_leaves_a_response_for_the_next_statement(
    coordinator: Coordinator, bank: Database, store: Store, monkeypatch: pytest.MonkeyPatch, wait_s: float
) -> None:
    monkeypatch.setattr(direct, "DIRECT_WAIT_S", wait_s)
    committed_count = 0
    for point in count():
        left = [point]

        def interrupt(frame, kind: str, _: object, left: list[int] = left) -> None:
            is_in_driver = any(name in frame.f_code.co_filename for name in ("psycopg", "direct.py"))
            if kind in ("call", "c_return") and is_in_driver and frame.f_code.co_name != "__del__":
                left[0] -= 1
                if left[0] < 0:
                    raise SoftTimeLimitExceeded

        answer = None
        with suppress(RolledBack), coordinator.begin() as tx, bank.session() as session:
            add(session, 1)
            try:
                sys.setprofile(interrupt)
                session.scalar(text("SELECT 1"))
            except SoftTimeLimitExceeded:
                pass
            finally:
                sys.setprofile(None)
            with suppress(Exception):
                answer = session.scalar(text("SELECT 2"))
        has_committed = tx.outcome.value == "committed"
        committed_count += has_committed

        assert (2 if has_committed else None) == answer, point
        assert store.is_unlocked(), point
        if left[0] >= 0:
            break

    assert 0 < committed_count < point
    assert OPENING[0] + committed_count == store.balances()[0]


def test_threads_that_share_a_session_take_turns(coordinator: Coordinator, bank: Database, store: Store) -> None:
    def work() -> list[int]:
        return [connection.scalar(select(number)) for number in range(200)]

    with coordinator.begin(), bank.session() as session, ThreadPoolExecutor(1) as pool:
        add(session, 1)
        connection = session.connection()
        other = pool.submit(copy_context().run, work)

        assert list(range(200)) == work() == other.result()
