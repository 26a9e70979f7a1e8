"""Only the owner of a branch finishes it: the same database, the same service, and a release that has the branch's handlers."""

import asyncio
import shutil
from contextlib import aclosing
from contextvars import Context
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import BadRequest, Client, Refused, Unavailable
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.at.resource_manager import ATDatabase
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import Branch, Mode, pack, row_scope, unscoped
from tests.support.databases import mariadb, postgresql
from tests.support.transactions.services import cluster, new_stock, only_connected, reason_of, rolled_back, sql, stock_of, until_ended
from tests.support.waiting import until

__all__ = ["cluster", "mariadb", "postgresql"]

NO_PROCESS = "no connected process can finish it; it needs "


async def unreachable(*arguments: object) -> None:
    raise Unavailable("a short outage")


class Shop:
    """A process that declares the database "main". If it `fails`, it leaves its rollbacks unfinished."""

    def __init__(self, cluster: Client, url: str, mode: str, *, fails: bool = False) -> None:
        self.coordinator = Coordinator(cluster, service="shop")
        self.database = self.coordinator.database("main", url, mode=mode)

        @self.database.action
        async def take(session) -> None:
            await session.execute(text("UPDATE stock SET n = n - 3"))

        async def put_back(session) -> None:
            await (unreachable() if fails else session.execute(text("UPDATE stock SET n = n + 3")))

        self.take = take
        if mode == "local":
            take.cancel(put_back)
        elif fails:
            self.database._resource.undo = unreachable

    async def leave_rollback(self) -> str:
        async with self.coordinator:
            return await rolled_back(self.coordinator, self.take)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("kind", "mode"),
    [
        ("sqlite", "local"),
        pytest.param("sqlite", "at", marks=pytest.mark.full),
        ("postgresql", "at"),
        pytest.param("postgresql", "local", marks=pytest.mark.full),
        pytest.param("mariadb", "at", marks=pytest.mark.full),
        pytest.param("mariadb", "local", marks=pytest.mark.full),
    ],
)
async def test_another_database_of_the_same_name_does_not_finish_a_branch(cluster: Client, tmp_path: Path, kind, mode, request) -> None:
    server = kind != "sqlite" and request.getfixturevalue(kind)
    orders, billing = [await new_stock(server, tmp_path, name) for name in ("orders", "billing")]
    owner = Shop(cluster, orders, mode, fails=True)
    gid = await owner.leave_rollback()

    other = Shop(cluster, billing, mode)
    async with only_connected(cluster, other.coordinator):
        reason = await reason_of(cluster, gid)
        assert reason.startswith(NO_PROCESS)
        assert owner.database._resource.identity in reason
        assert (Outcome.ROLLING_BACK, 7) == (await other.coordinator.outcome(gid, timeout=0.2), await stock_of(orders))
        async with Shop(cluster, orders, mode).coordinator:
            assert Outcome.ROLLED_BACK == await until_ended(cluster, gid)

    assert [10, 10] == [await stock_of(orders), await stock_of(billing)]


async def is_blocked(other: Shop, *, by: Shop) -> bool:
    """Returns True if `other` cannot write its row while `by` holds the global lock of its own row."""

    async def write() -> bool:
        try:
            async with other.coordinator.begin() as tx:
                await other.take()
        except Refused as refusal:
            assert "main: stock 1 is locked" in refusal.message
        return tx.outcome is not Outcome.COMMITTED

    other.database._resource.images.wait_s = 0
    async with by.coordinator, other.coordinator, by.coordinator.begin():
        await by.take()
        return await asyncio.create_task(write(), context=Context())


@pytest.mark.parametrize("kind", ["sqlite", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("postgresql", "mariadb"))])
async def test_databases_of_the_same_name_have_separate_row_locks_after_the_upgrade(cluster, tmp_path, kind, request, monkeypatch) -> None:
    server = kind != "sqlite" and request.getfixturevalue(kind)
    orders, billing = [await new_stock(server, tmp_path, name) for name in ("orders", "billing")]

    assert [True, False] == [await is_blocked(Shop(cluster, url, "at"), by=Shop(cluster, orders, "at")) for url in (orders, billing)]
    monkeypatch.setattr(CoordinatorLog, "is_upgraded", False)
    assert await is_blocked(Shop(cluster, billing, "at"), by=Shop(cluster, orders, "at"))


@pytest.mark.full
async def test_without_scopes_databases_of_the_same_name_block_each_others_rows(cluster: Client, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.at.resource_manager.row_scope", lambda unique_id: b"")
    orders, billing = [Shop(cluster, await new_stock(None, tmp_path, name), "at") for name in ("orders", "billing")]

    assert await is_blocked(billing, by=orders)


def every_table_gets_the_scope(patch: pytest.MonkeyPatch) -> None:
    lock_keys = ATDatabase.lock_keys

    def scoped_keys(database: ATDatabase, rows) -> list[list[bytes]]:
        return [[row_scope(database._unique_id) + unscoped(key) for key in keys] for keys in lock_keys(database, rows)]

    patch.setattr(ATDatabase, "lock_keys", scoped_keys)


def only_equal_keys_conflict(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.node.coordinator.row_locks.unscoped", lambda key: key)


@pytest.mark.parametrize(
    "ablation", [None, *(pytest.param(each, marks=pytest.mark.full) for each in (every_table_gets_the_scope, only_equal_keys_conflict))]
)
async def test_two_schemas_share_the_row_locks_of_a_table_that_both_reach(cluster, tmp_path, postgresql, monkeypatch, ablation) -> None:
    if ablation:
        ablation(monkeypatch)
    url = await new_stock(postgresql, tmp_path, "shared")
    await sql(url, "CREATE SCHEMA tenant")
    engine = create_async_engine(url, connect_args={"server_settings": {"search_path": "tenant, public"}})
    tenant, public = Shop(cluster, engine, "at"), Shop(cluster, url, "at")
    try:
        assert (ablation is None) == await is_blocked(public, by=tenant)
    finally:
        await engine.dispose()
    assert tenant.database._resource.identity != public.database._resource.identity


async def test_a_copy_of_a_database_has_another_identity(cluster: Client, tmp_path: Path) -> None:
    async def identity_of(url: str) -> str:
        shop = Shop(cluster, url, "local")
        async with shop.coordinator:
            return shop.database._resource.identity

    url = await new_stock(None, tmp_path, "orders")
    original = await identity_of(url)
    shutil.copy(tmp_path / "orders.db", tmp_path / "copy.db")
    (tmp_path / "link.db").symlink_to(tmp_path / "orders.db")

    assert original != await identity_of(url.replace("orders.db", "copy.db"))
    assert original == await identity_of(url.replace("orders.db", "link.db"))


@pytest.mark.full
async def test_a_process_whose_url_now_leads_to_another_database_does_not_finish_the_branch(
    cluster: Client, tmp_path: Path, caplog
) -> None:
    url = await new_stock(None, tmp_path, "orders")
    owner, worker = Shop(cluster, url, "at", fails=True), Shop(cluster, url, "at")
    async with owner.coordinator, worker.coordinator:
        await sql(url, "UPDATE quorate_branches SET operation = 'another' WHERE gid = 'identity'")
        gid = await rolled_back(owner.coordinator, owner.take)

        await until(lambda: any("which is another database" in record.message for record in caplog.records), "the order is refused")
        assert (Outcome.ROLLING_BACK, 7) == (await Administration(cluster).current_outcome(gid), await stock_of(url))


def release(cluster: Client, calls: list[str], *kinds: str, name: str = "book", fails: bool = False, **options: str):
    """Returns a coordinator and its saga step, which has the given kinds of handlers. The handlers append their kind to `calls`."""
    coordinator = Coordinator(cluster, **options)

    async def function() -> None: ...

    function.__name__ = name
    step = coordinator.action(function)
    for kind in kinds:
        getattr(step, kind)(unreachable if fails else lambda kind=kind: calls.append(kind))
    return coordinator, step


@pytest.mark.full
async def test_a_release_without_the_confirm_handler_leaves_the_branch_to_one_that_has_it(cluster: Client) -> None:
    calls: list[str] = []
    new, book = release(cluster, calls, "confirm", "cancel", fails=True, service="travel")
    async with new, new.begin() as tx:
        await book()

    async with only_connected(cluster, release(cluster, calls, "cancel", service="travel")[0]):
        assert f"{NO_PROCESS}the action book@travel with a confirm handler and a cancel handler" == await reason_of(cluster, tx.gid)
        async with release(cluster, calls, "confirm", "cancel", service="travel")[0]:
            assert Outcome.COMMITTED == await until_ended(cluster, tx.gid)

    assert ["confirm"] == calls


@pytest.mark.parametrize(("action", "expected"), [("book@travel+cancel", []), ("book", ["confirm"])], ids=["recorded", "older release"])
async def test_a_confirm_handler_runs_unless_the_caller_is_known_to_have_had_none(cluster: Client, action: str, expected) -> None:
    calls: list[str] = []
    log = Administration(cluster)
    gid = await log.begin_without_caller(lasts=60)
    await log.register(gid, [Branch("book.1", Mode.ACTION, "", action, pack([[], {}]))], timeout=5)
    await log.decide(gid, commit=True, ready=["book.1"], timeout=5)

    async with release(cluster, calls, "confirm", "cancel", service="travel")[0]:
        await until_ended(cluster, gid)

    assert expected == calls


@pytest.mark.parametrize(("service", "previous_name"), [pytest.param("travel", "book", marks=pytest.mark.full), ("tickets", "book@travel")])
async def test_a_renamed_action_finishes_the_calls_of_its_previous_name(cluster: Client, service: str, previous_name: str) -> None:
    calls: list[str] = []
    old, book = release(cluster, calls, "cancel", fails=True, service="travel")
    async with old:
        gid = await rolled_back(old, book)
    log = Administration(cluster)

    async with only_connected(cluster, release(cluster, calls, "cancel", name="reserve", service=service)[0]):
        assert (await reason_of(cluster, gid)).startswith(NO_PROCESS)
        assert {gid: Outcome.ROLLING_BACK} == await log.with_action("book", limit=10)
    new, reserve = release(cluster, calls, "cancel", name="reserve", service=service)
    reserve.renamed_from(previous_name)
    async with new:
        assert Outcome.ROLLED_BACK == await until_ended(cluster, gid)

    assert (["cancel"], {}) == (calls, await log.with_action("book", limit=10))


async def test_another_service_leaves_a_step_alone_and_a_retired_one_is_still_compensated(cluster: Client, monkeypatch) -> None:
    calls: list[str] = []
    monkeypatch.setenv("QUORATE_SERVICE", "travel")
    old, book = release(cluster, calls, "cancel", fails=True)
    async with old:
        gid = await rolled_back(old, book)
    async with only_connected(cluster, release(cluster, calls, "cancel", service="library")[0]):
        advice = "if library is the same service, run `quorate transactions reassign --from travel --to library`"
        assert f"{NO_PROCESS}the action book@travel with a cancel handler; {advice}" == await reason_of(cluster, gid)

    new, retired = release(cluster, calls, "cancel")
    retired.retire()
    async with new:
        await until_ended(cluster, gid)
        with pytest.raises(BadRequest, match="book has been retired"):
            await rolled_back(new, retired)

    assert ["cancel"] == calls


@pytest.mark.full
async def test_a_step_is_compensated_by_its_service_whichever_databases_a_release_declares_or_reaches(
    cluster: Client, tmp_path: Path
) -> None:
    calls: list[str] = []
    old, book = release(cluster, calls, "cancel", fails=True, service="travel")
    old.database("main", f"sqlite+aiosqlite:///{tmp_path}/unreachable/main.db", mode="local")
    async with old:
        gid = await rolled_back(old, book)

    new, _ = release(cluster, calls, "cancel", service="travel")
    new.database("other", await new_stock(None, tmp_path, "other"), mode="local")
    async with only_connected(cluster, new):
        assert (Outcome.ROLLED_BACK, ["cancel"]) == (await until_ended(cluster, gid), calls)


# Collisions


async def test_two_services_cannot_relay_one_outbox(cluster: Client, tmp_path: Path) -> None:
    url = await new_stock(None, tmp_path, "shared")

    def relay(service: str) -> Coordinator:
        coordinator = Coordinator(cluster, service=service)
        coordinator.database(service, url, mode="local").outbox(unreachable)
        return coordinator

    async with relay("orders"), relay("orders"):
        with pytest.raises(BadRequest, match=r"outbox of the database .* of the service orders.*only one"):
            await relay("billing").__aenter__()


async def test_two_services_cannot_share_a_consumer_group(cluster: Client) -> None:
    orders, billing = [Coordinator(cluster, service=name) for name in ("orders", "billing")]

    async with orders, billing, aclosing(orders.messages("events", group="worker")) as messages:
        await orders.send("events", 1)
        await anext(messages)
        with pytest.raises(BadRequest, match="the consumer group 'worker' of topic 'events' is in use"):
            await anext(billing.messages("events", group="worker"))
        async with aclosing(billing.messages("events", group="billing")) as own:
            assert 1 == (await anext(own)).body
