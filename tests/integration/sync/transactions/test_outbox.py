"""The outbox and the inbox on ordinary synchronous sessions."""

import asyncio
import threading
from contextlib import nullcontext, suppress
from queue import SimpleQueue

import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from quorate import BadRequest
from quorate.sync.transactions import Coordinator, MessageRejected, OutboxMessage, Publisher
from quorate.transactions.application.outbox import relay
from tests.support.databases import new_user
from tests.support.sync.bank import KINDS, Stop, Store, add, only_with_all
from tests.support.waiting import PATIENCE_S, wait_until

every_driver = pytest.mark.parametrize("store", [*KINDS, *only_with_all("postgresql+psycopg2", "postgresql+asyncpg")], indirect=True)


@pytest.fixture(autouse=True)
def without_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """A message is then published only if its commit wakes the relay."""
    monkeypatch.setattr(relay, "POLL_INTERVAL_S", 1000)


@every_driver
def test_a_message_is_published_if_its_session_or_connection_commits(coordinator: Coordinator, store: Store) -> None:
    bank, published = coordinator.database("bank", store.url, mode="local"), SimpleQueue()
    outbox = bank.outbox(lambda topic, message: published.put((message.body, message.id)))
    scoped = scoped_session(sessionmaker(bank.engine))

    with suppress(Stop), Session(bank.engine) as session, session.begin():
        add(session, 1)  # The first use of the coordinator comes while this transaction holds its locks.
        outbox.send(session, "orders", "lost")
        raise Stop
    for number, (begin, session) in enumerate([(bank.engine.begin, None), (sessionmaker(bank.engine).begin, None), (scoped.begin, scoped)]):
        with begin() as opened:
            id = outbox.send(session or opened, "orders", number, key="eva")
        assert (number, id) == published.get(timeout=PATIENCE_S)
        wait_until(lambda: outbox.status().waiting == 0 and outbox._inner._relay._woken._waiters, "the relay is idle")

    assert published.empty()


@pytest.mark.full
@pytest.mark.parametrize("store", ["sqlite-local", "postgresql-xa", "postgresql-local", "mariadb-xa"], indirect=True)
def test_the_session_of_a_transaction_can_send_and_deduplicate(coordinator: Coordinator, store: Store) -> None:
    bank, published, firsts = coordinator.database("bank", store.url, mode=store.mode), SimpleQueue(), []
    outbox = bank.outbox(lambda topic, message: published.put(message.body))
    for body in ("lost", "sent"):
        with suppress(Stop), coordinator.begin(), bank.session() as session:
            outbox.send(session, "orders", body)
            firsts.append(bank.is_first_delivery(session, "billing", "7"))
            if body == "lost":
                raise Stop

    assert ("sent", [True, True]) == (published.get(timeout=PATIENCE_S), firsts)


@pytest.mark.full
@every_driver
def test_the_inbox_remembers_only_committed_deliveries(coordinator: Coordinator, store: Store) -> None:
    bank, firsts = coordinator.database("bank", store.url, mode="local"), []
    for is_committed in (False, True, True):
        with Session(bank.engine) as session:
            add(session, 1)
            firsts.append(bank.is_first_delivery(session, "billing", "7"))
            if is_committed:
                session.commit()

    assert ([True, True, False], 102) == (firsts, store.balances()[0])


@pytest.mark.full
def test_sending_does_not_wait_for_the_coordinator_and_the_relay_starts_when_it_can(
    coordinator: Coordinator, store: Store, tmp_path
) -> None:
    bank, published = coordinator.database("bank", store.url, mode="local"), SimpleQueue()
    outbox = bank.outbox(lambda topic, message: published.put(message.body))
    with Coordinator(data=tmp_path / "log", service="shop"):
        with bank.engine.begin() as connection:
            outbox.send(connection, "orders", 1)
        wait_until(coordinator._lifetime._inner._change.done, "the first attempt to start has failed")
        assert 1 == outbox.status().waiting

    assert 1 == published.get(timeout=PATIENCE_S)


@pytest.mark.full
def test_a_publisher_class_runs_in_daemon_threads_and_can_reject_messages(coordinator: Coordinator, store: Store) -> None:
    threads = []

    class Rejecting(Publisher):
        def publish(self, topic: str, message: OutboxMessage) -> None:
            threads.append(threading.current_thread())
            raise MessageRejected("no such topic")

        def close(self) -> None:
            threads.append(threading.current_thread())

    outbox = coordinator.database("bank", store.url, mode="local").outbox(Rejecting(), attempts=1)
    with outbox.engine.begin() as connection:
        outbox.send(connection, "orders", 1)
    wait_until(lambda: outbox.status().dead, "the message is a dead letter")
    coordinator.close()

    assert [("quorate-worker", True)] * 2 == [(thread.name, thread.daemon) for thread in threads]


def test_a_session_of_another_engine_or_api_is_refused(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")
    outbox = bank.outbox()
    with Session(store.engine) as session, pytest.raises(BadRequest, match=r"belongs to another engine; create it from bank.engine"):
        outbox.send(session, "orders", 1)
    with pytest.raises(BadRequest, match="must be a Session, a scoped_session or a Connection, got AsyncSession"):
        outbox.send(AsyncSession(), "orders", 1)
    with pytest.raises(BadRequest, match="consumer must be 1 to 64 characters"):
        bank.is_first_delivery(Session(bank.engine), "", "7")


@pytest.mark.parametrize("store", only_with_all("postgresql", "postgresql+psycopg2", "mariadb"), indirect=True)
def test_a_missing_privilege_is_reported_with_the_statements_that_grant_it(coordinator: Coordinator, store: Store, request) -> None:
    url = make_url(store.url)
    owner = coordinator.database("bank", url, mode="local")
    with owner.engine.begin() as connection:
        owner.outbox().send(connection, "orders", 1)
    coordinator.close()
    grants = [f"SELECT, INSERT ON {table}" for table in ("quorate_outbox_claims", "quorate_dead_letters")]
    user = asyncio.run(new_user(request.getfixturevalue(store.kind), "SELECT ON quorate_outbox", *grants, database=url.database))
    outbox = coordinator.database("restricted", url.set(username=user), mode="local").outbox()

    with outbox.engine.connect() as connection, pytest.raises(BadRequest, match=r"GRANT SELECT, INSERT, .* ON \S*quorate_outbox TO"):
        outbox.send(connection, "orders", 2)


@every_driver
def test_the_inbox_refuses_a_connection_that_cannot_roll_back(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")
    with suppress(BadRequest, Stop), bank.engine.execution_options(isolation_level="AUTOCOMMIT").begin() as connection:
        bank.is_first_delivery(connection, "billing", "7")
        raise Stop

    with bank.engine.begin() as connection:
        assert bank.is_first_delivery(connection, "billing", "7")


@pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)
def test_the_session_of_a_transaction_refuses_autocommit(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode=store.mode)
    with pytest.raises(BadRequest, match="AUTOCOMMIT"), coordinator.begin() as tx, bank.session() as session:
        session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})

    assert "rolled back" == tx.outcome.value


@pytest.mark.parametrize("store", ["sqlite-local"], indirect=True)
def test_a_savepoint_before_the_first_write_does_not_commit_messages(coordinator: Coordinator, store: Store) -> None:
    bank, firsts = coordinator.database("bank", store.url, mode="local"), []
    outbox = bank.outbox()
    for _ in range(2):
        with Session(bank.engine) as session, session.begin_nested():
            firsts.append(bank.is_first_delivery(session, "billing", "7"))
            outbox.send(session, "orders", "rolled back")

    assert ([True, True], 0) == (firsts, outbox.status().waiting)


@every_driver
def test_an_id_with_other_trailing_spaces_is_never_reported_as_a_duplicate(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")
    with bank.engine.begin() as connection:
        assert [True, False] == [bank.is_first_delivery(connection, "billing", "é ") for _ in range(2)]
        for id in ("é", "é  "):
            with pytest.raises(BadRequest, match="trailing spaces") if bank.engine.name in ("mariadb", "mysql") else nullcontext():
                assert bank.is_first_delivery(connection, "billing", id)
