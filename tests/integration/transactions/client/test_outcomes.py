"""`Coordinator.outcome` reports only what a record proves, and an idempotency key lets a transaction commit only once."""

import asyncio
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate import BadRequest, Client, Unavailable, Uncertain
from quorate.transactions import Coordinator, DuplicateTransaction, InDoubt, Outcome
from quorate.transactions.administration import Administration
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.sql.branch import LocalWork
from quorate.transactions.topics.client.branch import MessagesWork
from tests.support.transactions.services import Stop, cluster, new_stock, rolled_back, stock_of, until_ended

__all__ = ["cluster"]

TAKE = text("UPDATE stock SET n = n - 3")


async def test_a_query_neither_affects_a_running_transaction_nor_guesses_its_outcome(cluster: Client, tmp_path: Path) -> None:
    url = await new_stock(None, tmp_path, "shop")
    caller, colleague, stranger = Coordinator(cluster), Coordinator(cluster), Coordinator(cluster)
    shop = caller.database("shop", url, mode="local")
    colleague.database("shop", url, mode="local")

    async with caller, colleague, stranger:
        async with caller.begin() as tx:
            during = [await each.outcome(tx.gid) for each in (caller, colleague, stranger)]
            async with shop.session() as session:
                await session.execute(TAKE)
        after = [await each.outcome(tx.gid) for each in (caller, colleague, stranger)]
        failed = await rolled_back(caller, lambda: caller.send("orders", 1))
        unlogged = [await each.outcome(failed) for each in (caller, colleague)]

    assert [Outcome.UNDECIDED, Outcome.UNKNOWN, Outcome.UNKNOWN] == during
    assert ([Outcome.COMMITTED, Outcome.COMMITTED, Outcome.UNKNOWN], 7) == (after, await stock_of(url))
    assert [Outcome.ROLLED_BACK, Outcome.UNKNOWN] == unlogged


@pytest.mark.parametrize("decider", ["keys", "messages", "database"])
async def test_the_caller_settles_a_commit_that_is_in_doubt_for_everyone(
    cluster: Client, tmp_path: Path, decider: str, monkeypatch
) -> None:
    async def lost(work: object, *arguments: object, **options: object) -> None:
        if isinstance(work, LocalWork):
            await work.abandon()
        raise Uncertain("the request was lost")

    url = await new_stock(None, tmp_path, "shop")
    caller, other = Coordinator(cluster), Coordinator(cluster)
    keys, shop = caller.keys(), caller.database("shop", url, mode="local")
    other.database("shop", url, mode="local")
    for kind in CoordinatorLog, MessagesWork, LocalWork:
        monkeypatch.setattr(kind, "commit", lost)

    async with caller, other:
        with pytest.raises(InDoubt):
            async with caller.begin() as tx:
                if decider == "database":
                    async with shop.session() as session:
                        await session.execute(TAKE)
                else:
                    await (keys.put("a", "1") if decider == "keys" else tx.send("orders", 1))

        assert [Outcome.ROLLED_BACK] * 2 == [await each.outcome(tx.gid) for each in (caller, other)]


async def test_a_key_is_released_by_a_rollback_and_kept_by_a_commit(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path) as coordinator:
        with pytest.raises(Stop):
            async with coordinator.begin(idempotency_key="order 7"):
                raise Stop
        async with coordinator.begin(idempotency_key="order 7") as tx:
            await tx.send("orders", 7)

    async with Coordinator(data=tmp_path) as restarted:
        with pytest.raises(DuplicateTransaction, match=f"'order 7' belongs to transaction {tx.gid}, which is committed") as duplicate:
            async with restarted.begin(idempotency_key="order 7"):
                pytest.fail("the block must not run")

    assert (tx.gid, Outcome.COMMITTED, True) == (duplicate.value.gid, duplicate.value.outcome, duplicate.value.definite)


async def test_of_concurrent_requests_with_one_key_the_first_that_succeeds_is_the_last_that_runs(cluster: Client) -> None:
    runs: list[int] = []

    async def request() -> None:
        async with coordinator.begin(idempotency_key="order 7") as tx:
            runs.append(len(runs))
            await tx.send("orders", 7)
            if len(runs) < 3:
                raise Stop

    async with Coordinator(cluster) as coordinator:
        results = await asyncio.gather(*(request() for _ in range(10)), return_exceptions=True)

    assert [0, 1, 2] == runs
    assert [*["DuplicateTransaction"] * 7, "NoneType", "Stop", "Stop"] == sorted(type(each).__name__ for each in results)


async def test_a_key_stays_taken_until_the_compensation_has_run(cluster: Client) -> None:
    coordinator = Coordinator(cluster)

    @coordinator.action
    async def book() -> None: ...

    @book.cancel
    async def cancel_booking() -> None:
        raise Unavailable("the airline is down")

    async with coordinator:
        with pytest.raises(Stop):
            async with coordinator.begin(idempotency_key="trip"):
                await book()
                raise Stop
        with pytest.raises(DuplicateTransaction) as duplicate:
            await coordinator.begin(idempotency_key="trip", timeout=0.5).__aenter__()

    assert Outcome.ROLLING_BACK == duplicate.value.outcome


async def test_named_services_have_keys_of_their_own(cluster: Client) -> None:
    async def order(service: str) -> Outcome:
        async with Coordinator(cluster, service=service) as coordinator, coordinator.begin(idempotency_key="7") as tx:
            pass
        return tx.outcome

    assert [Outcome.COMMITTED] * 2 == [await order("orders"), await order("billing")]
    with pytest.raises(DuplicateTransaction, match="the idempotency key '7' "):
        await order("orders")


async def test_a_key_is_refused_where_it_would_have_no_effect(cluster: Client, tmp_path: Path) -> None:
    coordinator = Coordinator(cluster)
    shop = coordinator.database("shop", await new_stock(None, tmp_path, "shop"), mode="local")
    async with coordinator:
        for key in "", 7, "x" * 101, "a\nb":
            with pytest.raises(BadRequest, match="idempotency_key must be a string of 1 to 100"):
                coordinator.begin(idempotency_key=key)
        with pytest.raises(BadRequest, match="only the outermost"):
            async with coordinator.begin(), coordinator.begin(idempotency_key="7"):
                pass
        with pytest.raises(BadRequest, match="not with an idempotency key"):
            async with coordinator.begin(idempotency_key="7"), shop.session():
                pass


async def test_a_transaction_is_found_by_its_label_while_it_runs_and_after_it_has_ended(cluster: Client) -> None:
    log, coordinator = Administration(cluster), Coordinator(cluster)
    keys = coordinator.keys()
    async with coordinator:
        async with coordinator.begin(label="order 7") as first:
            await keys.put("a", "1")
        await until_ended(cluster, first.gid)
        async with coordinator.begin(label="order 70"):
            await keys.put("a", "2")
        async with coordinator.begin(idempotency_key="order 7") as second:
            found = await log.with_label("order 7", limit=10)
            listed = (await log.status(limit=10)).labels

    assert [(second.gid, Outcome.UNDECIDED), (first.gid, Outcome.COMMITTED)] == list(found.items())
    assert "order 7" == listed[second.gid]
