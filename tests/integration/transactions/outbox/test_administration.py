"""`quorate transactions outbox`, and its queries in each database."""

import asyncio
import json
from pathlib import Path

import pytest

from quorate.errors import Refused
from quorate.transactions.application.outbox.administration import OutboxAdministration
from quorate.transactions.application.outbox.store import ReturnedMessage
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.stores import LONG_S, bodies, message, new_store, send
from tests.support.cli.command import Command, quorate

__all__ = ["quorate"]


async def new_backlog(shop: Connections) -> None:
    """A backlog with one waiting message, one claimed message and two dead letters."""
    store = await new_store(shop)
    await send(shop, store, *(message(number) for number in range(4)))
    claimed = await store.claim(3, LONG_S)
    await store.settle([], [ReturnedMessage(each, "ValueError: no such customer", is_dead=True) for each in claimed[:2]])


@pytest.mark.full(keep=1)
async def test_an_operator_sees_the_backlog_and_retries_dead_letters(shop: Connections) -> None:
    await new_backlog(shop)
    administration = OutboxAdministration(shop)
    before = await administration.status()
    again = await administration.retry(["id of 0", "id of 7"])
    removed = await administration.drop([])
    after = await administration.status()

    assert (2, [1], 2) == (before.waiting, list(before.claimed.values()), before.dead)
    assert {("id of 0", "ValueError: no such customer"), ("id of 1", "ValueError: no such customer")} == {
        (letter.id, letter.error) for letter in before.dead_letters
    }
    assert (1, 1, 3, 0) == (again, removed, after.waiting, after.dead)
    assert [3, 0] == bodies(await (await new_store(shop)).claim(10, LONG_S))


async def test_a_missing_outbox_table_is_reported(shop: Connections) -> None:
    with pytest.raises(Refused, match="no outbox table"):
        await OutboxAdministration(shop).status()


def test_the_command_lists_retries_and_drops(quorate: Command, tmp_path: Path) -> None:
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"

    async def prepare() -> None:
        shop = Connections("shop", url)
        await new_backlog(shop)
        await shop.close()

    asyncio.run(prepare())
    words = ("transactions", "outbox", "--database", "shop=env:SHOP")
    listed = quorate(*words, environment={"SHOP": url})
    known = json.loads(quorate(*words, "--json", environment={"SHOP": url}).out)
    retried = quorate(*words, "--retry", "id of 0", "--retry", "typo", environment={"SHOP": url})
    dropped = quorate(*words, "--drop", "all", environment={"SHOP": url})
    missing = quorate(*words, "--drop", "all", environment={"SHOP": url})

    assert 0 == listed.code, listed
    assert "shop" in listed.out and "ValueError: no such customer" in listed.out
    assert [("shop", 2, 2)] == [(each["database"], each["waiting"], each["dead"]) for each in known]
    assert "1 dead letter will be published again" in retried.out
    assert (1, "no dead letter matches 'typo'\n", 0) == (retried.code, retried.err, dropped.code)
    assert "1 dead letter removed" in dropped.out
    assert (1, 2) == (missing.code, quorate(*words, "--drop", "all", "--retry", "all", environment={"SHOP": url}).code)
