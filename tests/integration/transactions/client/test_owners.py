"""Only the owner of a branch finishes it: the same database, the same service, and a release that has the branch's handlers."""

import asyncio
import linecache
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import aclosing
from contextvars import Context
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import BadRequest, Client, Refused, Unavailable
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.administration import Administration
from quorate.transactions.at.resource_manager import ATDatabase
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import Branch, Mode, pack, row_scope, unscoped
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
        self.coordinator = Coordinator(cluster)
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
                tx.lock_s = 0
                await other.take()
        except Refused as refusal:
            assert "main: stock 1 is locked" in refusal.message
        return tx.outcome is not Outcome.COMMITTED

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
    monkeypatch.setattr("quorate.transactions.at.resource_manager.row_scope", lambda unique_id: b"")
    orders, billing = [Shop(cluster, await new_stock(None, tmp_path, name), "at") for name in ("orders", "billing")]

    assert await is_blocked(billing, by=orders)


def every_table_gets_the_scope(patch: pytest.MonkeyPatch) -> None:
    lock_keys = ATDatabase.lock_keys

    def scoped_keys(database: ATDatabase, rows) -> list[list[bytes]]:
        return [[row_scope(database._unique_id) + unscoped(key) for key in keys] for keys in lock_keys(database, rows)]

    patch.setattr(ATDatabase, "lock_keys", scoped_keys)


def only_equal_keys_conflict(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.coordinator.row_locks.unscoped", lambda key: key)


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


@pytest.mark.parametrize(
    ("own", "others"),
    [
        pytest.param("orders", "billing", marks=pytest.mark.full),
        ("shared orders", "shared billing"),
        pytest.param("shared", "shared billing", marks=pytest.mark.full),
        pytest.param("", "billing", marks=pytest.mark.full),
    ],
)
async def test_the_steps_of_unnamed_services_are_distinguished_by_their_databases(cluster: Client, tmp_path: Path, own, others) -> None:
    calls: list[str] = []

    def with_databases(names: list[str], *, fails: bool = False):
        coordinator, step = release(cluster, calls, "cancel", fails=fails)
        for index, name in enumerate(names):
            coordinator.database(f"db{index}", f"sqlite+aiosqlite:///{tmp_path}/{name}.db", mode="local")
        return coordinator, step

    owner, book = with_databases(own.split(), fails=True)
    async with owner:
        gid = await rolled_back(owner, book)

    async with only_connected(cluster, with_databases(others.split())[0]):
        assert (await reason_of(cluster, gid)).startswith(NO_PROCESS)
        async with with_databases(own.split()[::-1])[0]:
            assert Outcome.ROLLED_BACK == await until_ended(cluster, gid)


async def test_a_shared_step_belongs_to_the_service_that_defines_its_handler(cluster: Client, tmp_path: Path, monkeypatch) -> None:
    def service(name: str, cancel: Callable[[], object]):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        module.__file__, cancel.__module__ = str(tmp_path / name / "main.py"), name
        coordinator, step = release(cluster, [])
        step.cancel(cancel)
        return coordinator, step

    owner, book = service("flights", lambda: 1 / 0)
    async with owner:
        gid = await rolled_back(owner, book)

    async with only_connected(cluster, service("hotels", lambda: None)[0]):
        assert "/flights/main with a cancel handler" in await reason_of(cluster, gid)
        async with service("flights", lambda: None)[0]:
            assert Outcome.ROLLED_BACK == await until_ended(cluster, gid)


@pytest.mark.full
async def test_a_step_runs_and_is_compensated_although_the_database_of_its_process_was_unreachable(cluster: Client, tmp_path: Path) -> None:
    calls: list[str] = []

    def with_database(name: str, *, fails: bool = False):
        coordinator, step = release(cluster, calls, "cancel", fails=fails)
        coordinator.database("main", f"sqlite+aiosqlite:///{tmp_path}/{name}/main.db", mode="local")
        return coordinator, step

    owner, book = with_database("orders", fails=True)
    async with owner:
        gid = await rolled_back(owner, book)

    async with only_connected(cluster, with_database("billing")[0]):
        assert (await reason_of(cluster, gid)).startswith(NO_PROCESS)
        (tmp_path / "orders").mkdir()
        async with with_database("orders")[0]:
            assert (Outcome.ROLLED_BACK, ["cancel"]) == (await until_ended(cluster, gid), calls)


CONTAINER = """
@coordinator.action
async def book(trip):
    calls.append("book {step}")

@book.cancel
async def cancel(trip):
    calls.append("cancel {handler}" if is_up else 1 / 0)
"""


def new_container(cluster, tmp_path, monkeypatch, calls: list[str], step: str, handler: str, *, is_up: bool = True, **options: str):
    (file := tmp_path / "main.py").write_text(source := CONTAINER.format(step=step, handler=handler))
    linecache.clearcache()
    monkeypatch.setitem(sys.modules, "main", module := ModuleType("main"))
    vars(module).update(__file__=str(file), coordinator=Coordinator(cluster, **options), calls=calls, is_up=is_up)
    exec(compile(source, file, "exec"), vars(module))
    return module


@pytest.mark.parametrize(
    ("step", "handler"),
    [pytest.param("flight", "seat", marks=pytest.mark.full), pytest.param("seat", "flight", marks=pytest.mark.full), ("seat", "seat")],
)
async def test_services_that_have_only_a_path_in_common_leave_each_others_steps_alone(
    cluster, tmp_path, monkeypatch, step, handler
) -> None:
    calls: list[str] = []
    container = partial(new_container, cluster, tmp_path, monkeypatch, calls)

    async def is_refused() -> bool:
        return "might belong to another service" in await reason_of(cluster, gid)

    flights = container("flight", "flight", is_up=False)
    async with flights.coordinator:
        gid = await rolled_back(flights.coordinator, lambda: flights.book(7))
        async with flights.coordinator.begin(idempotency_key="7"):
            pass
    hotels = container("hotel", "hotel")
    hotels.book.renamed_from("book")
    async with only_connected(cluster, hotels.coordinator):
        with pytest.raises(BadRequest, match="might belong to another service"):
            await hotels.coordinator.begin(idempotency_key="7").__aenter__()
        await until(is_refused, "the other service has refused the branch")
        advice = await reason_of(cluster, gid)

    is_rewritten = "flight" not in (step, handler)
    next_release = container(step, handler, service="flights" if is_rewritten else None)
    if is_rewritten:
        next_release.book.renamed_from(re.search(r"book\.renamed_from\('(.+)'\)", advice)[1])
    async with only_connected(cluster, next_release.coordinator):
        assert (Outcome.ROLLED_BACK, ["book flight", f"cancel {handler}"]) == (await until_ended(cluster, gid), calls)


@pytest.mark.full
async def test_without_source_checksums_a_service_with_the_same_path_compensates_the_step(cluster, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.actions.actions.source_checksum", lambda function: 0)
    calls: list[str] = []
    container = partial(new_container, cluster, tmp_path, monkeypatch, calls)
    flights = container("flight", "flight", is_up=False)
    async with flights.coordinator:
        gid = await rolled_back(flights.coordinator, lambda: flights.book(7))

    async with only_connected(cluster, container("hotel", "hotel").coordinator):
        assert (Outcome.ROLLED_BACK, ["book flight", "cancel hotel"]) == (await until_ended(cluster, gid), calls)


# Collisions


def with_step(cluster: Client, function: Callable[..., object], handler: Callable[..., object], **options: str) -> Coordinator:
    coordinator = Coordinator(cluster, **options)
    function.__name__ = "charge"
    coordinator.action(function).cancel(handler)
    return coordinator


def refund(*arguments: object) -> None: ...


def discharge(*arguments: object) -> None: ...


async def test_a_different_action_with_the_same_derived_name_is_refused_while_the_other_is_running(cluster: Client) -> None:
    battery = with_step(cluster, lambda battery, percent: None, discharge)
    async with with_step(cluster, lambda card: None, refund):
        with pytest.raises(BadRequest, match=r"the action charge@\S+/test_owners is in use .*discharge here, refund there.*rename it"):
            await battery.__aenter__()
        next_release = with_step(cluster, lambda card, cents: None, refund)
        async with next_release, with_step(cluster, lambda battery: None, discharge, service="batteries"):
            pass

    async with battery:
        pass


async def test_two_services_cannot_relay_one_outbox(cluster: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = await new_stock(None, tmp_path, "shared")

    def relay(package: str, file: str = "main", **options: str) -> Coordinator:
        async def publish(topic: str, message: object) -> None: ...

        monkeypatch.setitem(sys.modules, package, module := ModuleType(package))
        (tmp_path / package / "app").mkdir(parents=True, exist_ok=True)
        (tmp_path / package / "app" / "__init__.py").touch()
        module.__file__, publish.__module__ = str(tmp_path / package / "app" / f"{file}.py"), package
        coordinator = Coordinator(cluster, **options)
        coordinator.database(package, url, mode="local").outbox(publish)
        return coordinator

    async with relay("orders"), relay("orders", "worker"), relay("orders", service="orders"):
        with pytest.raises(BadRequest, match=r"outbox of the database .*/billing/app here, one of \S+/orders/app there.*only one"):
            await relay("billing").__aenter__()
        with pytest.raises(BadRequest, match="service: billing here, orders there"):
            await relay("orders", service="billing").__aenter__()


@pytest.mark.parametrize(("is_named", "database"), [(True, "main"), pytest.param(False, "main", marks=pytest.mark.full), (False, None)])
async def test_two_services_cannot_share_a_consumer_group(cluster: Client, tmp_path: Path, is_named: bool, database: str | None) -> None:
    orders, billing = coordinators = [Coordinator(cluster, service=name if is_named else None) for name in ("orders", "billing")]
    for coordinator, name in zip(coordinators, ("orders", "billing")):
        coordinator.database(database or name, await new_stock(None, tmp_path, name), mode="local")

    async with orders, billing, aclosing(orders.messages("events", group="worker")) as messages:
        await orders.send("events", 1)
        await anext(messages)
        with pytest.raises(BadRequest, match="the consumer group 'worker' of topic 'events' is in use"):
            await anext(billing.messages("events", group="worker"))
        async with aclosing(billing.messages("events", group="billing")) as own:
            assert 1 == (await anext(own)).body
