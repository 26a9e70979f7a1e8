"""`Coordinator.outcome` reports only what a record proves, and an idempotency key lets a transaction commit only once."""

import asyncio
from contextlib import suppress
from pathlib import Path
from secrets import token_hex

import pytest
from sqlalchemy import text

from quorate import BadRequest, Client, Unavailable, Uncertain
from quorate.transactions import Coordinator, DuplicateTransaction, InDoubt, Mixed, Outcome
from quorate.transactions.application.sql.branch import LocalWork
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.application.topics.branch import MessagesWork
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.encoding import ResultTag
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import Branch, Mode
from tests.support.transactions.services import Stop, cluster, new_stock, rolled_back, stock_of, until_ended

__all__ = ["cluster"]

TAKE = text("UPDATE stock SET n = n - 3")


@pytest.mark.full
async def test_a_query_neither_affects_a_running_transaction_nor_guesses_its_outcome(cluster: Client, tmp_path: Path) -> None:
    url = await new_stock(None, tmp_path, "shop")
    caller, colleague, stranger = (
        Coordinator(cluster, service="shop"),
        Coordinator(cluster, service="shop"),
        Coordinator(cluster, service="shop"),
    )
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


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("decider", ["keys", "messages", "database"])
async def test_the_caller_settles_a_commit_that_is_in_doubt_for_everyone(
    cluster: Client, tmp_path: Path, decider: str, monkeypatch
) -> None:
    async def lost(work: object, *arguments: object, **options: object) -> None:
        if isinstance(work, LocalWork):
            await work.abandon()
        raise Uncertain("the request was lost")

    url = await new_stock(None, tmp_path, "shop")
    caller, other = Coordinator(cluster, service="shop"), Coordinator(cluster, service="shop")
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


@pytest.mark.full
async def test_a_key_is_released_by_a_rollback_and_kept_by_a_commit(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path, service="shop") as coordinator:
        with pytest.raises(Stop):
            async with coordinator.begin(idempotency_key="order 7"):
                raise Stop
        async with coordinator.begin(idempotency_key="order 7") as tx:
            await tx.send("orders", 7)

    async with Coordinator(data=tmp_path, service="shop") as restarted:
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

    async with Coordinator(cluster, service="shop") as coordinator:
        results = await asyncio.gather(*(request() for _ in range(10)), return_exceptions=True)

    assert [0, 1, 2] == runs
    assert [*["DuplicateTransaction"] * 7, "NoneType", "Stop", "Stop"] == sorted(type(each).__name__ for each in results)


async def test_a_key_stays_taken_until_the_compensation_has_run(cluster: Client) -> None:
    coordinator = Coordinator(cluster, service="shop")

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


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("decision", "note", "expected"),
    [
        pytest.param(Outcome.ROLLED_BACK, "committed: the seat stays booked", Outcome.MIXED, marks=pytest.mark.full),
        (Outcome.ROLLED_BACK, "rolled back: cancelled by phone", Outcome.ROLLED_BACK),
        (Outcome.ROLLED_BACK, "nobody knows", Outcome.MIXED),
        (Outcome.COMMITTED, "rolled back: the airline is gone", Outcome.MIXED),
        pytest.param(Outcome.COMMITTED, "committed: confirmed by phone", Outcome.COMMITTED, marks=pytest.mark.full),
    ],
)
async def test_the_outcome_and_the_key_follow_a_resolution(cluster: Client, decision: Outcome, note: str, expected: Outcome) -> None:
    log, gone = Administration(cluster), [Branch(id, Mode.ACTION, "", "book") for id in ("book.1", "book.2")]
    gid = await log.begin_without_caller(lasts=60, idempotency_key="trip", service="shop")
    await log.register(gid, gone, timeout=5)
    await log.decide(gid, commit=decision is Outcome.COMMITTED, ready=["book.1", "book.2"], timeout=5)

    async def repeated() -> Outcome:
        try:
            async with coordinator.begin(idempotency_key="trip", timeout=3600):
                return Outcome.ROLLED_BACK
        except DuplicateTransaction as duplicate:
            return duplicate.outcome

    async with Coordinator(cluster, service="shop") as coordinator:
        await log.resolve(gid, "book.1", note)
        if expected is Outcome.MIXED:
            assert [expected] * 2 == [await coordinator.outcome(gid), await repeated()]
        await log.resolve(gid, "book.2", f"{decision.value}: as decided")

        assert await log.show(gid) is None
        assert [expected] * 3 == [await coordinator.outcome(gid), await log.current_outcome(gid), await repeated()]


async def test_a_repeated_request_does_not_wait_for_a_heuristic_outcome(cluster: Client) -> None:
    coordinator = Coordinator(cluster, service="shop")

    @coordinator.action
    async def transfer() -> None: ...

    async with coordinator:
        with pytest.raises(Stop):
            async with coordinator.begin(idempotency_key="rent"):
                await transfer()
                raise Stop
        with pytest.raises(DuplicateTransaction, match="which is mixed"):
            await coordinator.begin(idempotency_key="rent", timeout=3600).__aenter__()


async def test_messages_that_an_operator_drops_after_a_local_commit_make_the_outcome_mixed(
    cluster: Client, tmp_path: Path, monkeypatch
) -> None:
    url = await new_stock(None, tmp_path, "shop")
    caller, other = Coordinator(cluster, service="shop"), Coordinator(cluster, service="shop")
    shop = caller.database("shop", url, mode="local")
    other.database("shop", url, mode="local")
    commit = LocalWork.commit

    async def drop_and_commit(work: LocalWork) -> None:
        await TopicsAdministration(cluster, "operator", token_hex).resolve(tx.gid, publish=False)
        await commit(work)

    monkeypatch.setattr(LocalWork, "commit", drop_and_commit)
    async with caller, other:
        with suppress(Mixed):
            async with caller.begin() as tx, shop.session() as session:
                await session.execute(TAKE)
                await tx.send("orders", 1)

        assert (7, [Outcome.MIXED] * 2) == (await stock_of(url), [await each.outcome(tx.gid) for each in (caller, other)])


async def test_the_all_zero_id_is_unknown(cluster: Client) -> None:
    async with Coordinator(cluster, service="shop") as coordinator:
        assert Outcome.UNKNOWN == await coordinator.outcome("0" * 32)
    assert ResultTag.UNKNOWN == (await Administration(cluster).known("0" * 32)).tag


async def test_named_services_have_keys_of_their_own(cluster: Client) -> None:
    async def order(service: str) -> Outcome:
        async with Coordinator(cluster, service=service) as coordinator, coordinator.begin(idempotency_key="7") as tx:
            pass
        return tx.outcome

    assert [Outcome.COMMITTED] * 2 == [await order("orders"), await order("billing")]
    with pytest.raises(DuplicateTransaction, match="the idempotency key '7' "):
        await order("orders")
    with pytest.raises(DuplicateTransaction):
        await Administration(cluster).begin_without_caller(lasts=60, idempotency_key="7", service="orders")


async def test_a_key_is_refused_where_it_would_have_no_effect(cluster: Client, tmp_path: Path) -> None:
    coordinator = Coordinator(cluster, service="shop")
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


@pytest.mark.full
async def test_a_transaction_is_found_by_its_label_while_it_runs_and_after_it_has_ended(cluster: Client) -> None:
    log, coordinator = Administration(cluster), Coordinator(cluster, service="shop")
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
