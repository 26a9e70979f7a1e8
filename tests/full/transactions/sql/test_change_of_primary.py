"""What Quorate reports stays true through a failover or a switchover to a synchronous replica, and work continues on the new primary.

A pair of servers can change its primary only once, so all scenarios run at the same time, each in its own database.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate import Client
from quorate.errors import QuorateError
from quorate.tasks import cancel_all
from quorate.transactions import Coordinator, OutboxMessage, Outcome
from tests.support.databases import as_administrator, new_user
from tests.support.relay import relay
from tests.support.replication import Pair, cancel_waits, replicated
from tests.support.transactions.services import Stop, cluster, new_stock, stock_of
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster"]

TAKE, PUT_BACK = text("UPDATE stock SET n = n - 3 WHERE id = 1"), text("UPDATE stock SET n = n + 3 WHERE id = 1")
STOCK = {Outcome.COMMITTED: 7, Outcome.ROLLED_BACK: 10}
FAILURES = (QuorateError, DBAPIError, OSError)
TIMEOUT_S = 3
"""How long anything waits for the replica. A timeout on a slow machine only changes which outcome is checked."""


@dataclass
class Step:
    """A change to the servers, which is made once every scenario has either asked for it or failed."""

    is_wanted: bool = False
    done: asyncio.Event = field(default_factory=asyncio.Event)

    async def __call__(self) -> None:
        self.is_wanted = True
        await self.done.wait()


@dataclass
class Stage:
    name: str
    coordinator: Coordinator
    url: str
    replica_url: str
    start: Step = field(default_factory=Step)
    fault: Step = field(default_factory=Step)
    """Disconnects the replica, or makes the whole switchover."""
    promotion: Step = field(default_factory=Step)


async def succeeds(work: Callable[[], Awaitable[object]]) -> bool:
    with suppress(*FAILURES):
        await work()
        return True
    return False


async def transaction(way: str, moment: str, stage: Stage) -> None:
    coordinator = stage.coordinator
    database = coordinator.database(stage.name, stage.url, mode="local" if way == "action" else way)
    finish, attempts = coordinator._participants.finish, []

    async def take() -> None:
        async with database.session() as session:
            await session.execute(TAKE)

    if way == "action":

        @database.action
        async def take(session: AsyncSession) -> None:
            await session.execute(TAKE)

        @take.cancel
        async def put_back(session: AsyncSession) -> None:
            await session.execute(PUT_BACK)

    async def finish_after_the_fault(*arguments: object, **options: object) -> object:
        await stage.fault()
        try:
            result = await finish(*arguments, **options)
        except Exception:
            attempts.append(False)
            raise
        attempts.append(True)
        return result

    async def has_settled() -> bool:
        with suppress(*FAILURES):
            return STOCK.get(await coordinator.outcome(tx.gid, timeout=1)) == await stock_of(stage.replica_url)
        return False

    async def take_again() -> None:
        async with coordinator.begin():
            await take()

    coordinator._participants.finish = finish_after_the_fault
    async with coordinator:
        await stage.start()
        if moment == "first phase":
            await stage.fault()
        with suppress(Stop, *FAILURES):
            async with coordinator.begin(timeout=TIMEOUT_S) as tx:
                await take()
                if way == "local":
                    await tx.send(stage.name, "taken")
                if moment == "rollback":
                    raise Stop
        await stage.fault()
        await until(lambda: attempts != [False], "a failed second phase is retried, and finds the traces of its first attempt")
        reported = {tx.outcome}
        with suppress(*FAILURES):
            reported.add(await coordinator.outcome(tx.gid, timeout=1))
        await stage.promotion()

        await until(has_settled, f"the new primary agrees with the outcome, which was reported as {reported}")
        assert reported & STOCK.keys() <= {await coordinator.outcome(tx.gid)}
        before = await stock_of(stage.replica_url)
        await until(partial(succeeds, take_again), "a new transaction commits")
        assert await stock_of(stage.replica_url) < before


async def outbox(stage: Stage) -> None:
    published = []

    async def publish(topic: str, message: OutboxMessage) -> None:
        published.append(message.body)

    async def send(body: str) -> None:
        async with asyncio.timeout(TIMEOUT_S), database.engine.connect() as connection:
            if body == "taken":
                await connection.execute(TAKE)
            await box.send(connection, "orders", body)
            await connection.commit()

    async def has_followed() -> bool:
        return await succeeds(partial(send, "after")) and "after" in published

    database = stage.coordinator.database(stage.name, stage.url, mode="local")
    box = database.outbox(publish, backoff=0.5)
    async with stage.coordinator:
        await send("before")
        await until(lambda: published)
        await stage.start()
        await stage.fault()
        await succeeds(partial(send, "taken"))
        await stage.promotion()

        await until(has_followed, "the sender and the relay follow")
        assert "taken" not in published or 7 == await stock_of(stage.replica_url)


async def inbox(stage: Stage) -> None:
    """The consumer acknowledges the message as soon as one delivery has committed."""
    database = stage.coordinator.database(stage.name, stage.url, mode="local")

    async def deliver(id: str = "taken") -> None:
        async with asyncio.timeout(TIMEOUT_S), database.engine.connect() as connection:
            if await database.is_first_delivery(connection, "billing", id) and id == "taken":
                await connection.execute(TAKE)
            await connection.commit()

    async with stage.coordinator:
        await until(partial(succeeds, partial(deliver, "before")))
        await stage.start()
        await stage.fault()
        is_acknowledged = await succeeds(deliver) or await succeeds(deliver)
        await stage.promotion()

        if not is_acknowledged:
            await until(partial(succeeds, deliver))
        assert 7 == await stock_of(stage.replica_url)


SCENARIOS = {
    **{f"{way}_first": partial(transaction, way, "first phase") for way in ("xa", "local", "action", "at")},
    **{f"{way}_commit": partial(transaction, way, "commit") for way in ("xa", "at")},
    **{f"{way}_rollback": partial(transaction, way, "rollback") for way in ("action", "at")},
    "outbox": outbox,
    "inbox": inbox,
}
"""Each name says which step of which mode meets the fault."""


async def keep_cancelling(pair: Pair) -> None:
    await until(partial(cancel_waits, pair.primary), patience_s=4 * PATIENCE_S)


@pytest.mark.parametrize(
    ("kind", "driver", "event"),
    [
        ("postgresql", "asyncpg", "failover"),
        ("postgresql", "psycopg", "failover with cancelled waits"),
        ("postgresql", "asyncpg", "switchover"),
        ("mariadb", "asyncmy", "failover with AFTER_COMMIT"),
        ("mariadb", "aiomysql", "failover"),
        ("mariadb", "asyncmy", "switchover"),
        ("mariadb", "aiomysql", "switchover as an administrator"),
        pytest.param("postgresql", "psycopg", "failover", marks=pytest.mark.exhaustive),
        pytest.param("postgresql", "asyncpg", "failover with cancelled waits", marks=pytest.mark.exhaustive),
        pytest.param("postgresql", "psycopg", "switchover", marks=pytest.mark.exhaustive),
    ],
)
async def test_the_new_primary_agrees_with_every_report(cluster: Client, tmp_path: Path, monkeypatch, kind, driver, event) -> None:
    for name in ("sql.database.FINISH_TIMEOUT_S", "sql.database.ACTION_TIMEOUT_S", "at.resource_manager.ACTION_TIMEOUT_S"):
        monkeypatch.setattr(f"quorate.transactions.application.{name}", TIMEOUT_S)
    stages: dict[asyncio.Task[None], Stage] = {}

    async def make(step: str, *changes: Callable[[], Awaitable[object]]) -> None:
        await until(lambda: all(task.done() or getattr(stage, step).is_wanted for task, stage in stages.items()), step)
        for change in changes:
            await change()
        for stage in stages.values():
            getattr(stage, step).done.set()

    async def redirect() -> None:
        address.target = pair.replica.port

    async with replicated(kind) as pair, relay(pair.primary.port) as address, AsyncExitStack() as cleanup:
        cleanup.push_async_callback(lambda: cancel_all(*stages))
        user, scenarios = "admin", dict(SCENARIOS)
        if kind == "mariadb" and "administrator" not in event:  # read_only does not apply to an administrator.
            user = await new_user(pair.primary, "ALL ON `t%`.*")
        if "AFTER_COMMIT" in event:  # Commits are visible while they wait. XA PREPARE does not wait at all, as the manual warns.
            await as_administrator(pair.primary, "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_COMMIT")
            del scenarios["xa_first"], scenarios["xa_commit"]
        if "cancelled" in event or "administrator" in event:  # The server reports success for the application's own commit.
            del scenarios["inbox"]
        for name, scenario in scenarios.items():
            database = make_url(await new_stock(pair.primary, tmp_path, name)).database
            url = pair.primary.url(database, driver, user).replace(f":{pair.primary.port}/", f":{address.port}/")
            stage = Stage(name, Coordinator(cluster, service=name), url, pair.replica.url(database, driver))
            stages[asyncio.create_task(scenario(stage))] = stage

        await make("start")
        if "switchover" in event:
            await make("fault", pair.demote, pair.catch_up, pair.disconnect, pair.promote, redirect)
            await make("promotion")
        else:
            await make("fault", pair.catch_up, pair.disconnect)
            cancelling = [asyncio.create_task(keep_cancelling(pair))] if "cancelled" in event else []
            cleanup.push_async_callback(stop_cancelling := partial(cancel_all, *cancelling))
            await make("promotion", stop_cancelling, redirect, partial(asyncio.to_thread, pair.primary.kill), pair.promote)
        await asyncio.wait(stages)

        assert {} == {stage.name: task.exception() for task, stage in stages.items() if task.exception()}
