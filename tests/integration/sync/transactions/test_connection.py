"""The connection of a thread's session uses its driver only on the loop, also for streams, lost connections and rarely used methods."""

import threading
from contextlib import suppress

import pytest
from sqlalchemy import Connection, event, select, text
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session

from quorate import Unavailable
from quorate.sync.transactions import Coordinator, Database, Refused, RolledBack, allow_writes
from quorate.sync.transactions.connection import ThreadConnection
from tests.support.sync.bank import OPENING, Account, Entry, Stop, Store, add, only_with_all
from tests.support.waiting import wait_until

STREAM = {"yield_per": 1}


@pytest.fixture
def bank(coordinator: Coordinator, store: Store) -> Database:
    return coordinator.database("bank", store.url, mode=store.mode)


def disconnect(session: Session, store: Store) -> None:
    is_postgresql = store.kind == "postgresql"
    id = session.scalar(text("SELECT pg_backend_pid()" if is_postgresql else "SELECT connection_id()"))
    with allow_writes(), store.engine.connect() as other:
        other.execute(text(f"SELECT pg_terminate_backend({id}, 60000)" if is_postgresql else f"KILL {id}"))


def test_every_public_method_of_a_connection_that_can_reach_the_driver_is_overridden() -> None:
    delegating = {"commit", "rollback", "scalars"}
    about_transactions = {"get_nested_transaction", "get_transaction", "in_nested_transaction", "in_transaction"}
    methods = {name for name, value in vars(Connection).items() if callable(value) and not name.startswith("_")}

    assert {*delegating, *about_transactions, "get_execution_options", "schema_for_object"} == methods - set(vars(ThreadConnection))


def test_the_listeners_of_transactions_and_savepoints_run_on_the_loop(coordinator: Coordinator, bank: Database) -> None:
    names, threads = ["savepoint", "release_savepoint", "rollback_savepoint", "rollback"], {}
    with pytest.raises(RolledBack), coordinator.begin(), bank.session() as session:
        connection = session.connection()
        for name in names:
            event.listen(connection, name, lambda *_, name=name: threads.update({name: threading.current_thread()}))
        with pytest.raises(InvalidRequestError, match="already initialized"):
            connection.begin()
        with connection.begin_nested() as savepoint:
            assert savepoint is connection.get_nested_transaction()
        with suppress(Stop), connection.begin_nested():
            raise Stop
        connection.rollback()
        with pytest.raises(Refused, match="rolled back by the application"):
            connection.begin_nested()

    assert names == [name for name, thread in threads.items() if thread is not threading.current_thread()]


def test_an_unfinished_sqlite_stream_releases_its_lock_and_stays_readable(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin(), bank.session() as session:
        stream = session.scalars(select(Account.id).order_by(Account.id), execution_options=STREAM)
        assert 0 == next(stream)
    with Session(store.engine) as other, other.begin():
        add(other, 1)

    assert [1, 2, 3] == list(stream)


def test_a_timeout_releases_the_lock_of_an_unfinished_sqlite_stream(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with pytest.raises(RolledBack, match="timed out after"), coordinator.begin(timeout=200), bank.session() as session:
        add(session, 1)
        stream = session.scalars(select(Account.id), execution_options=STREAM)
        with coordinator.begin(timeout=0.01):
            wait_until(store.is_unlocked, "the locks are released")

    assert OPENING == store.balances()
    with pytest.raises(Refused, match="discarded"):
        stream.all()


@pytest.mark.parametrize("store", only_with_all("postgresql-xa", "postgresql+asyncpg-xa"), indirect=True)
def test_a_connection_that_is_lost_in_a_stream_is_invalidated_on_the_loop(coordinator: Coordinator, bank: Database, store: Store) -> None:
    threads = []
    with pytest.raises(RolledBack), coordinator.begin(), bank.session() as session:
        event.listen(session.connection().engine, "invalidate", lambda *_: threads.append(threading.current_thread()))
        stream = session.execute(text("SELECT generate_series(1, 999)"), execution_options=STREAM)
        disconnect(session, store)
        with pytest.raises(DBAPIError) as raised:
            stream.all()

    assert raised.value.connection_invalidated
    assert threads[0] is not threading.current_thread()


@pytest.mark.parametrize("store", only_with_all("mariadb-xa"), indirect=True)
def test_a_transaction_can_commit_after_an_error_in_a_stream(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin(), bank.session() as session:
        stream = session.execute(text("SELECT exp(seq) FROM seq_1_to_999"), execution_options=STREAM)
        with pytest.raises(DBAPIError, match="out of range"):
            stream.all()
        add(session, 1)

    assert 101 == store.balances()[0]


@pytest.mark.parametrize("store", ["mariadb-at", *only_with_all("postgresql-at")], indirect=True)
@pytest.mark.parametrize("has_pending_object", [False, True])
def test_an_at_session_whose_connection_loss_was_caught_raises_unavailable(
    coordinator: Coordinator, bank: Database, store: Store, has_pending_object: bool
) -> None:
    with pytest.raises(Unavailable, match="database bank"), coordinator.begin(), bank.session() as session:
        add(session, 1)
        disconnect(session, store)
        with pytest.raises(DBAPIError):
            session.execute(select(Account))
        if has_pending_object:
            session.add(Entry(account_id=0, note="late"))

    assert (OPENING, []) == (store.balances(), store.notes())


@pytest.mark.parametrize("store", only_with_all("mariadb-at", "postgresql-xa"), indirect=True)
def test_a_detached_connection_remains_usable(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin(), bank.session() as session:
        session.connection().detach()
        add(session, 1)

    assert 101 == store.balances()[0]


@pytest.mark.parametrize("store", only_with_all("postgresql-local"), indirect=True)
def test_a_thread_can_list_the_prepared_transactions(coordinator: Coordinator, bank: Database) -> None:
    with coordinator.begin(), bank.session() as session:
        assert isinstance(session.connection().recover_twophase(), list)
