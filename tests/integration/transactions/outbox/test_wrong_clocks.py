"""Messages that were written, claimed or postponed while the database's clock was wrong are published once it is right again."""

import pytest
from sqlalchemy import select

from quorate.transactions.application.outbox import administration, store
from quorate.transactions.application.outbox.administration import OutboxAdministration
from quorate.transactions.application.outbox.store import OutboxStore, ReturnedMessage
from quorate.transactions.application.outbox.tables import OUTBOX, now_ms
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import Receiver, relaying
from tests.integration.transactions.outbox.stores import LONG_S, bodies, message, new_store, send

DAY_MS = 24 * 3_600_000


def with_clock(shop: Connections, error_ms: int) -> tuple[OutboxStore, OutboxAdministration]:
    """Returns a store and an administration whose statements see the database's clock shifted."""
    with pytest.MonkeyPatch.context() as patch:
        for module in store, administration:
            patch.setattr(module, "now_ms", lambda dialect: now_ms(dialect) + error_ms)
        return OutboxStore(shop), OutboxAdministration(shop)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("error_ms", [DAY_MS, *(pytest.param(days * DAY_MS, marks=pytest.mark.full) for days in (3650, -3650))])
async def test_every_kind_of_wait_ends_after_the_clock_is_corrected(shop: Connections, error_ms: int) -> None:
    right = await new_store(shop)
    wrong, operator = with_clock(shop, error_ms)
    await send(shop, wrong, *(message(body, key=body) for body in ("postponed", "released", "dead")))
    postponed, released, dead = await wrong.claim(3, LONG_S)
    await send(shop, wrong, message("claimed"))
    await wrong.claim(1, 0.001)
    await wrong.settle(
        [], [ReturnedMessage(postponed, "down", 0.01), ReturnedMessage(released, is_tried=False), ReturnedMessage(dead, is_dead=True)]
    )
    await operator.retry(())
    await send(shop, wrong, message("delayed"), delay_s=0.001)
    await send(shop, wrong, message("written", key="postponed"))
    await send(shop, right, message("later", key="postponed"))
    receiver = Receiver()
    async with relaying(shop, receiver):
        await receiver.until_received("postponed", "released", "dead", "claimed", "delayed", "written", "later")

    assert ["postponed", "written", "later"] == [body for body in receiver.received if body in ("postponed", "written", "later")]


async def test_a_correction_keeps_the_length_of_a_delay_and_of_another_relays_lease(shop: Connections) -> None:
    right = await new_store(shop)
    wrong, _ = with_clock(shop, DAY_MS)
    for each in right, wrong:
        await send(shop, each, message("delayed"), delay_s=LONG_S)
    await send(shop, right, message("claimed"), message("claimed"))
    await right.claim(1, LONG_S)
    await send(shop, wrong, message("due"))
    await right.correct_times(0, 0)

    assert ["claimed", "due"] == bodies(await right.claim(10, LONG_S))
    async with shop.engine.connect() as connection:
        assert max(await connection.scalars(select(OUTBOX.c.due_at - now_ms(shop.dialect)))) <= LONG_S * 1000
