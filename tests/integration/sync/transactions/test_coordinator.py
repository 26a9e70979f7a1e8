"""The life cycle of a synchronous Coordinator, and the transactions that need no database."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

import pytest
from sqlalchemy import text

import quorate
from quorate import BadRequest, Unavailable, sync
from quorate.cluster.storage.errors import DirectoryInUse
from quorate.sync.transactions import Closed, Coordinator, NoTransaction, Outcome, Refused, RolledBack
from quorate.transactions.model.header import TransactionHeader
from tests.support.sync.bank import Stop, Store, add
from tests.support.waiting import wait_until


def test_keys_and_messages_commit_together_and_nested_blocks_share_the_outcome(tmp_path: Path) -> None:
    with sync.embedded(tmp_path) as client, client.lease(ttl=60) as lease:
        coordinator = Coordinator(client, service="shop")
        keys = coordinator.keys()
        with pytest.raises(RolledBack, match="one of its operations failed"), coordinator.begin() as failed:
            keys.put("lost", "1")
            coordinator.send("orders", "lost")
            with pytest.raises(Stop), coordinator.begin():
                raise Stop
        with coordinator.begin() as tx, coordinator.begin() as nested:
            keys.put("order/1", "new", lease=lease)
            assert keys.compare_and_swap("order/2", expected=None, value="paid")
            assert [b"new", b"paid"] == [item.value for item in keys.range(prefix="order/").items]
            tx.send("orders", {"id": 1}, key="eva")
            assert client.get("order/1") is None

        assert nested is tx
        assert (None, lease.id) == (client.get("lost"), client.get("order/1").lease)
        assert [Outcome.ROLLED_BACK, Outcome.COMMITTED] == [coordinator.outcome(each.gid) for each in (failed, tx)]
        with pytest.raises(Closed, match="its `with` block has ended"):
            tx.send("orders", "late")
        with pytest.raises(NoTransaction):
            keys.get("order/1")
        coordinator.send("orders", "alone", key="eva")
        received = []
        for message in coordinator.messages("orders", group="billing"):
            received.append((message.body, message.attempt))
            message.nack(delay=0) if len(received) == 1 else message.ack()
            if len(received) == 3:
                break
        assert [({"id": 1}, 1), ({"id": 1}, 2), ("alone", 1)] == received
        coordinator.close()
        assert client.get("order/2") is not None


@pytest.mark.full
def test_a_failed_start_is_retried_and_a_closed_coordinator_stays_closed(coordinator: Coordinator, tmp_path: Path) -> None:
    together = threading.Barrier(8)

    def begin(_: int) -> Outcome:
        together.wait()
        with coordinator.begin() as tx:
            return tx.outcome

    with Coordinator(data=tmp_path / "log", service="shop"), pytest.raises(DirectoryInUse):
        coordinator.begin()
    coordinator.keys()
    with ThreadPoolExecutor(8) as pool:
        assert [Outcome.UNDECIDED] * 8 == list(pool.map(begin, range(8)))
    with pytest.raises(BadRequest, match="action 'print' must be declared before the Coordinator is first used"):
        coordinator.action(print)
    with coordinator, pytest.raises(BadRequest, match="already been entered"), coordinator:
        pass
    with pytest.raises(BadRequest, match="has been closed; call `start"):
        coordinator.begin()

    coordinator.action(print)
    coordinator.start().send("orders", 1)


@pytest.mark.full
def test_background_work_inherits_nothing_from_the_request_that_started_the_coordinator(coordinator: Coordinator, store: Store) -> None:
    user, seen = ContextVar("user", default="nobody"), []
    bank = coordinator.database("bank", store.url, mode="local")
    outbox = bank.outbox(lambda topic, message: seen.append(user.get()))
    user.set("eva")
    with coordinator.begin(), bank.session() as session:
        outbox.send(session, "orders", 1)

    assert ["nobody"] == wait_until(lambda: seen)


@pytest.mark.full
def test_a_rollback_discards_the_acknowledgement_of_a_message(coordinator: Coordinator) -> None:
    for body in "first", "second":
        coordinator.send("orders", body, key="eva")
    received = []
    for message in coordinator.messages("orders", group="billing"):
        received.append(message.body)
        try:
            with coordinator.begin():
                message.ack()
                if len(received) == 1:
                    raise Stop
        except Stop:
            message.nack(delay=0)
        if message.body == "second":
            break

    assert ["first", "first", "second"] == received


@pytest.mark.full
def test_closing_the_coordinator_ends_a_consumer_in_another_thread(coordinator: Coordinator) -> None:
    coordinator.send("orders", 1)
    messages = coordinator.messages("orders", group="billing")
    next(messages).ack()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(next, messages)
        wait_until(lambda: messages.gi_running)
        coordinator.close()

        assert isinstance(waiting.exception(40), Unavailable)


@pytest.mark.full
@pytest.mark.parametrize("store", ["postgresql-xa", "mariadb-at"], indirect=True)
@pytest.mark.parametrize("ending", ["vote", "no vote", "deadline"])
def test_a_joined_transaction_keeps_its_work_only_if_it_votes_in_time(coordinator: Coordinator, store: Store, ending: str) -> None:
    bank = coordinator.database("bank", store.url, mode=store.mode)

    def serve(header: str) -> str:
        with coordinator.join(header) as joined:
            with bank.session() as session:
                add(session, 1)
            return joined.vote() if ending == "vote" else ""

    def serve_late(gid: str) -> str:
        with coordinator.join(str(TransactionHeader(gid, 3))) as joined:
            with suppress(Refused), bank.session() as session:
                add(session, 1)
                session.execute(text("SET LOCAL idle_in_transaction_session_timeout = 0")) if store.mode == "xa" else None
                wait_until(store.is_unlocked, "the locks are released")
            return joined.vote()

    with suppress(Refused), coordinator.begin(timeout=200) as tx, ThreadPoolExecutor() as pool:
        header = tx.invite()
        vote = pool.submit(*((serve_late, tx.gid) if ending == "deadline" else (serve, header))).result()
        with suppress(Refused):
            assert tx.record_vote(vote, service="the service") == tuple(each.id for each in coordinator.status(tx.gid).branches)

    assert (ending == "vote") == (tx.outcome is Outcome.COMMITTED)
    wait_until(lambda: store.balances()[0] == 100 + (ending == "vote"), "the joined branch is finished")


def test_the_asyncio_api_and_the_synchronous_api_cannot_be_mixed_up(coordinator: Coordinator) -> None:
    async def begin() -> None:
        coordinator.begin()

    with pytest.raises(BadRequest, match="use the asyncio API"):
        asyncio.run(begin())
    with pytest.raises(BadRequest, match=r"a client from quorate.sync.connect"):
        Coordinator(quorate.connect("127.0.0.1:1"), service="shop")
