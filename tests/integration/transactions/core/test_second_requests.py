"""A transaction never commits after one of its requests has missed what another one wrote to the same XA database."""

import asyncio
from contextlib import AsyncExitStack, suppress
from contextvars import Context

import pytest
from sqlalchemy import text

from quorate import BadRequest, QuorateError, embedded
from quorate.transactions import Coordinator, Outcome
from tests.support.databases import mariadb, postgresql
from tests.support.transactions.services import until_ended
from tests.support.transactions.sql.ledger import Application, Ledger, ledger, on

__all__ = ["ledger", "mariadb", "postgresql"]

CREATE = "INSERT INTO account VALUES (70, 0)"
PAY = "UPDATE account SET balance = 7 WHERE id = 70"
READ = "SELECT balance FROM account WHERE id = 70"


async def request(caller, service: Coordinator, work, header: str = "") -> None:
    async def serve(header: str) -> str:
        async with service.join(header) as joined:
            with suppress(BadRequest):  # A handler that swallows the refusal must not save the transaction.
                await work(joined)
            return await joined.vote()

    caller.record_vote(await asyncio.create_task(serve(header or await caller.invite()), context=Context()), service=repr(work))


def run(process: Application, statement: str):
    return lambda _: process.work(lambda session: session.execute(text(statement)))


def call(process: Application, statement: str):
    return lambda tx: request(tx, process.tx, run(process, statement))


def through(gateway: Coordinator, step):
    return lambda tx: request(tx, gateway, step)


def concurrently(first: Application, second: Application):
    async def both(tx) -> None:
        headers = [await tx.invite(), await tx.invite()]
        for process, statement, header in zip((first, second), (CREATE, "UPDATE account SET balance = 0 WHERE id = 1"), headers):
            await request(tx, process.tx, run(process, statement), header)

    return both


REFUSED = {
    "in one process": lambda a, b, gateway, other: [call(a, CREATE), call(a, PAY)],
    "in two processes": lambda a, b, gateway, other: [call(a, CREATE), call(b, PAY)],
    "a read": lambda a, b, gateway, other: [call(a, CREATE), call(b, READ)],
    "the first through a gateway": lambda a, b, gateway, other: [through(gateway, call(a, CREATE)), call(b, PAY)],
    "the second through a gateway": lambda a, b, gateway, other: [call(a, CREATE), through(gateway, call(b, PAY))],
    "the caller writes first": lambda a, b, gateway, other: [run(a, CREATE), call(b, PAY)],
    "the caller writes last": lambda a, b, gateway, other: [run(a, "SELECT 1"), call(b, CREATE), run(a, PAY)],
    "concurrent writes": lambda a, b, gateway, other: [concurrently(a, b)],
}
ALLOWED = {
    "reads before a write": lambda a, b, gateway, other: [call(a, READ), call(b, READ), call(a, CREATE)],
    "two sessions in a request": lambda a, b, gateway, other: [
        lambda tx: request(tx, a.tx, lambda joined: asyncio.gather(run(a, CREATE)(joined), run(a, CREATE.replace("70", "71"))(joined)))
    ],
    "another service's rows": lambda a, b, gateway, other: [call(a, CREATE), call(other, CREATE.replace("70", "71"))],
}


@on("", "postgresql:xa mariadb:xa")
async def test_a_request_is_refused_if_it_would_miss_the_writes_of_another(ledger: Ledger, way: str) -> None:
    async with embedded(ledger.data) as client, AsyncExitStack() as running:
        a, b, other = [Application(Coordinator(client, service=name), way, ledger.url) for name in ("bank", "bank", "audit")]
        gateway = Coordinator(client)
        for coordinator in a.tx, b.tx, other.tx, gateway:
            await running.enter_async_context(coordinator)

        for name, steps in (REFUSED | ALLOWED).items():
            with suppress(QuorateError):
                async with a.tx.begin(timeout=600) as tx:
                    for step in steps(a, b, gateway, other):
                        await step(tx)
            outcome = await until_ended(client, tx.gid)

            assert ((Outcome.COMMITTED, 0) if name in ALLOWED else (Outcome.ROLLED_BACK, None)) == (outcome, await ledger.scalar(READ)), (
                name
            )
            await ledger.execute("DELETE FROM account WHERE id >= 70")


@on("", "sqlite:at postgresql:at")
async def test_at_mode_lets_a_request_build_on_another(ledger: Ledger, way: str) -> None:
    async with embedded(ledger.data) as client:
        a, b = [Application(Coordinator(client, service="bank"), way, ledger.url) for _ in range(2)]
        async with a.tx, b.tx, a.tx.begin() as tx:
            await call(a, CREATE)(tx)
            await call(b, PAY)(tx)

    assert 7 == await ledger.scalar(READ)


@pytest.mark.full
@pytest.mark.parametrize("read", [lambda keys: keys.get("order"), lambda keys: keys.range(prefix="ord")], ids=["get", "range"])
async def test_a_request_that_has_missed_the_keys_of_another_does_not_commit(tmp_path, read) -> None:
    async with embedded(tmp_path) as client:
        coordinator = Coordinator(client)
        keys = coordinator.keys()
        async with coordinator:
            with pytest.raises(QuorateError):
                async with coordinator.begin(timeout=2) as tx:
                    await request(tx, coordinator, lambda _: keys.put("order", "new"))
                    await request(tx, coordinator, lambda _: read(keys))
