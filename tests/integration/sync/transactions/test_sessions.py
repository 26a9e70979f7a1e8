"""A thread works with an ordinary Session in every mode, and its transaction commits, rolls back, times out and is interrupted."""

import gc
import signal
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest
from sqlalchemy import event, func, insert, inspect, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.orm import Session, sessionmaker

from quorate import BadRequest
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions import Coordinator, Database, NoTransaction, Outcome, Refused, RolledBack
from tests.support.sync.bank import MODES, OPENING, Account, Entry, Stop, Store, add, new_store, only_with_all
from tests.support.waiting import doubling, wait_until

every_mode = pytest.mark.parametrize("store", MODES, indirect=True)
on_servers = pytest.mark.parametrize(
    "store", only_with_all(*(f"{kind}-{mode}" for kind in ("postgresql", "mariadb") for mode in ("xa", "at", "local"))), indirect=True
)


@pytest.fixture
def bank(coordinator: Coordinator, store: Store) -> Database:
    return coordinator.database("bank", store.url, mode=store.mode)


@every_mode
def test_a_block_commits_and_an_exception_rolls_back(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin() as committed, bank.session() as session:
        account = session.get_one(Account, 0)
        account.balance += 1
    with pytest.raises(Stop), coordinator.begin() as failed:
        with bank.session() as session:
            add(session, 10)
        raise Stop

    assert isinstance(session, Session)
    assert (Outcome.COMMITTED, Outcome.ROLLED_BACK) == (committed.outcome, failed.outcome)
    assert (True, 101) == (inspect(account).detached, account.balance)
    assert [101, 100, 100, 100] == store.balances()
    with pytest.raises(Refused, match="already ended"):
        add(session, 1)
    with pytest.raises(NoTransaction, match=r"`with coordinator.begin"), bank.session():
        pass


@pytest.mark.full
@every_mode
def test_the_orm_loads_lazily_flushes_automatically_and_uses_savepoints(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin(), bank.session() as session:
        session.add_all(Entry(account_id=1, note=note) for note in "ab")
        account = session.query(Account).filter_by(id=1).one()
        assert ["a", "b"] == [entry.note for entry in account.entries]
        add(session.connection(), 5, 1)
        session.expire(account)
        assert 105 == account.balance
        with pytest.raises(IntegrityError), session.begin_nested():
            account.balance = 0
            session.add(Entry(account_id=1, note="a"))
        with session.begin_nested():
            account.entries.append(Entry(note="c"))
        session.commit()
        assert 3 == session.connection().scalar(select(func.count(Entry.id)))
        assert [(3,)] == session.connection().exec_driver_sql("SELECT count(*) FROM entry").all()

    assert ([100, 105, 100, 100], ["a", "b", "c"]) == (store.balances(), store.notes())


@pytest.mark.full
@every_mode
def test_a_result_can_be_streamed_and_abandoned(coordinator: Coordinator, bank: Database, store: Store) -> None:
    notes = [f"{number:03}" for number in range(120)]
    with coordinator.begin(), bank.session() as session:
        session.execute(insert(Entry), [{"account_id": 0, "note": note} for note in notes])
        assert notes == [entry.note for entry in session.query(Entry).order_by(Entry.note).yield_per(7)]
        with session.execute(select(Entry.note).order_by(Entry.note), execution_options={"stream_results": True}) as result:
            assert [("000",), ("001",)] == result.fetchmany(2)
        add(session, 1)

    assert [101, 100, 100, 100] == store.balances()


@every_mode
def test_a_timeout_releases_the_locks_while_the_thread_is_busy(coordinator: Coordinator, bank: Database, store: Store) -> None:
    """The nested block has the timeout, because the database's own idle timeout would release the locks of the outer block's."""
    with pytest.raises(RolledBack, match="timed out after"), coordinator.begin(timeout=200), bank.session() as session:
        add(session, 1)
        assert not store.is_unlocked()
        with coordinator.begin(timeout=0.01):
            wait_until(store.is_unlocked, "the locks are released")
            with pytest.raises(Refused, match="timed out"):
                add(session, 1)

    with coordinator.begin(), bank.session() as session:
        add(session, 5)
    assert [105, 100, 100, 100] == store.balances()


@pytest.mark.full
@every_mode
def test_after_the_timeout_every_call_and_the_end_of_the_block_raise(coordinator: Coordinator, bank: Database, store: Store) -> None:
    raised = []
    for timeout in doubling(0.1, "a statement runs before the timeout"):
        ending = pytest.raises(RolledBack, match="was rolled back: timed out after")
        with ending, coordinator.begin(timeout=timeout) as tx, bank.session() as session:
            add(session, 1)
            wait_until(store.is_unlocked, "the locks are released")
            wait_until(lambda: tx._block._channel.is_cancelled, "the timeout has expired")
            session.add(Entry(account_id=0, note="late"))
            for call in (session.flush, lambda: tx.send("late", 1), bank.session().__enter__):
                with pytest.raises(RolledBack) as error:
                    call()
                raised.append(error.value)
        if raised:
            break

    assert 3 == len(raised)
    assert (OPENING, Outcome.ROLLED_BACK) == (store.balances(), tx.outcome)


@on_servers
def test_a_timeout_ends_a_blocked_statement(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with store.locking(1), pytest.raises(RolledBack, match="timed out"), coordinator.begin(timeout=200), bank.session() as session:
        add(session, 1)
        with coordinator.begin(timeout=0.2):
            add(session, 1, 1)

    wait_until(store.is_unlocked, "the locks are released")
    assert OPENING == store.balances()


@pytest.mark.full
@every_mode
def test_ctrl_c_rolls_back(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with pytest.raises(KeyboardInterrupt), coordinator.begin() as tx, bank.session() as session:
        add(session, 1)
        signal.raise_signal(signal.SIGINT)

    assert (Outcome.ROLLED_BACK, OPENING) == (tx.outcome, store.balances())
    wait_until(store.is_unlocked, "the locks are released")


@on_servers
@pytest.mark.parametrize("blocked", ["statement", "final flush"])
def test_ctrl_c_ends_a_blocked_statement_and_rolls_back(coordinator: Coordinator, bank: Database, store: Store, blocked: str) -> None:
    def interrupt() -> None:
        wait_until(store.has_lock_wait, "the statement is blocked")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    with (
        store.locking(1),
        ThreadPoolExecutor() as pool,
        pytest.raises(KeyboardInterrupt),
        coordinator.begin(timeout=200) as tx,
        bank.session() as session,
    ):
        add(session, 1)
        session.get_one(Account, 1).balance = 0
        pool.submit(interrupt)
        if blocked == "statement":
            session.flush()

    wait_until(lambda: tx.outcome is Outcome.ROLLED_BACK and store.is_unlocked(), "the transaction is rolled back")
    with coordinator.begin(), bank.session() as session:
        add(session, 5)
    assert [105, 100, 100, 100] == store.balances()


@pytest.mark.full
@every_mode
def test_an_error_in_the_final_flush_rolls_back(coordinator: Coordinator, bank: Database, store: Store) -> None:
    expected = IntegrityError if store.mode == "at" else RolledBack  # An AT session commits at the end of its own block.
    with pytest.raises(expected), coordinator.begin(), bank.session() as session:
        add(session, 1)
        session.add_all(Entry(account_id=0, note="same") for _ in range(2))

    assert OPENING == store.balances()


@pytest.mark.full
def test_the_listeners_of_every_database_run_in_the_committing_thread(coordinator: Coordinator, request, tmp_path) -> None:
    class Audited(Session): ...

    seen, maker = [], sessionmaker(class_=Audited, autoflush=False)

    @event.listens_for(maker, "before_flush")
    def audit(session: Session, *_: object) -> None:
        seen.append((threading.current_thread(), [len(account.entries) for account in session.dirty]))

    event.listen(maker, "before_commit", lambda _: seen.append((threading.current_thread(), "commit")))
    stores = [new_store(request, tmp_path, label) for label in ("postgresql-xa", "mariadb-xa", "sqlite-at")]
    banks = [coordinator.database(store.kind, store.url, mode=store.mode, sessionmaker=maker) for store in stores]
    with coordinator.begin():
        for bank in banks:
            with bank.session() as session:
                assert (True, False) == (isinstance(session, Audited), session.autoflush)
                session.get_one(Account, 0).balance = 7

    assert [(threading.current_thread(), "commit"), (threading.current_thread(), [0])] * 3 == seen
    assert [7, 7, 7] == [store.balances()[0] for store in stores]


@pytest.mark.full
@pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)
def test_a_sqlmodel_session_can_be_used(coordinator: Coordinator, store: Store) -> None:
    import sqlmodel

    bank = coordinator.database("bank", store.url, mode="xa", sessionmaker=sqlmodel.Session)
    with coordinator.begin(), bank.session() as session:
        session.exec(sqlmodel.select(Account).where(Account.id == 2)).one().balance = 1

    assert [100, 100, 1, 100] == store.balances()


@on_servers
def test_a_session_can_choose_its_isolation_level(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with coordinator.begin(), bank.session() as session:
        session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
        session.get_one(Account, 0)
        if store.kind == "postgresql":
            assert "serializable" == session.scalar(text("SELECT current_setting('transaction_isolation')"))
        else:
            assert not store.is_unlocked()


@pytest.mark.parametrize("store", only_with_all("postgresql-xa", "postgresql-at", "postgresql+asyncpg-xa"), indirect=True)
def test_an_error_in_the_middle_of_a_stream_is_a_database_error(coordinator: Coordinator, bank: Database) -> None:
    with pytest.raises(DBAPIError, match="division by zero"), coordinator.begin(), bank.session() as session:
        result = session.execute(text("SELECT 1 / (500 - n) FROM generate_series(1, 999) n"), execution_options={"yield_per": 10})
        assert 10 == len(result.fetchmany(10))
        result.all()


@pytest.mark.full
@every_mode
def test_an_ended_transaction_is_not_kept_in_memory(coordinator: Coordinator, bank: Database) -> None:
    def deposit() -> list[weakref.ref]:
        with coordinator.begin() as tx, bank.session() as session:
            add(session, 1)
            return [weakref.ref(each) for each in (tx._inner, session, session.connection())]

    def purge_cancelled_timers() -> None:
        """A cancelled timer keeps its context variables until it is the loop's next timer, or until asyncio purges over 100 of them."""
        for _ in range(1_000):
            current_runtime().loop.call_later(3_600, print).cancel()

    def is_collected() -> bool:
        current_runtime().loop.call_soon_threadsafe(purge_cancelled_timers)
        gc.collect()
        return not any(reference() for reference in references)

    deposit()  # A pooled connection can keep the context variables with which it was opened.
    wait_until(lambda: not bank._inner.engine.pool.checkedout(), "the connection is back in the pool")
    references = deposit()
    deposit()
    wait_until(is_collected, "the transaction is collected")


@on_servers
def test_a_session_cannot_end_its_transaction(coordinator: Coordinator, bank: Database, store: Store) -> None:
    with pytest.raises(BadRequest), coordinator.begin(), bank.session() as session:
        add(session, 1)
        session.execute(text("COMMIT"))
    with pytest.raises(Refused, match="begin_nested"), coordinator.begin(), bank.session() as session:
        add(session, 1)
        session.rollback()

    assert OPENING == store.balances()


@on_servers
def test_other_threads_take_part_through_a_copy_of_the_context(coordinator: Coordinator, bank: Database, store: Store) -> None:
    def deposit(account: int) -> None:
        with bank.session() as session:
            add(session, 1, account)

    for is_failing in (True, False):
        with suppress(Stop), coordinator.begin(), ThreadPoolExecutor() as pool:
            for future in [pool.submit(copy_context().run, deposit, account) for account in range(4)]:
                future.result()
            assert isinstance(pool.submit(deposit, 0).exception(), NoTransaction)
            if is_failing:
                raise Stop

    assert [101] * 4 == store.balances()


@pytest.mark.full
@pytest.mark.parametrize("labels", ["postgresql-xa mariadb-xa", "postgresql-at mariadb-at", "mariadb-xa sqlite-at"])
def test_sixteen_threads_move_money_and_none_is_lost(coordinator: Coordinator, request, tmp_path, labels: str) -> None:
    stores = [new_store(request, tmp_path, label) for label in labels.split()]
    first, second = (coordinator.database(store.kind, store.url, mode=store.mode) for store in stores)
    together = threading.Barrier(16)

    def transfer(number: int) -> int:
        moved = 0
        together.wait()
        for attempt in range(8):
            with suppress(Stop, Refused), coordinator.begin() as tx:
                for bank, amount in (first, -1), (second, 1):
                    with bank.session() as session:
                        add(session, amount, (number + attempt) % 4)
                if attempt % 4 == 3:
                    raise Stop
            moved += tx.outcome is Outcome.COMMITTED
        return moved

    with ThreadPoolExecutor(16) as pool:
        moved = sum(pool.map(transfer, range(16)))

    assert moved >= 16
    wait_until(lambda: [400 - moved, 400 + moved] == [sum(store.balances()) for store in stores], "the balances match the outcomes")
