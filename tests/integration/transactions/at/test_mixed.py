"""AT sessions combined with the other parts of a transaction: messages, saga steps and other processes."""

import asyncio
from contextvars import Context

import pytest

from quorate.transactions import Outcome
from quorate.transactions.application.core.calls import request_header
from tests.support.seeds import first_in_gate
from tests.support.transactions.at.shop import ALL, ITEM, ITEMS, START, Shop, Stop, in_gate_on, run
from tests.support.waiting import PATIENCE_S, until


async def has_rows(shop: Shop, select: str, rows: list[tuple[object, ...]]) -> bool:
    return rows == await shop.rows(select)


@pytest.mark.full
@in_gate_on("sqlite")
async def test_messages_are_visible_only_if_the_rows_are_committed(shop: Shop) -> None:
    await shop.execute(ITEM, ITEMS)
    async with shop.tx:
        for number in 1, 2:
            try:
                async with shop.tx.begin() as deal:
                    await deal.send("orders", number)
                    async with shop.database.session() as session:
                        await run(session, f"UPDATE item SET n = {number} WHERE id = 1")
                    if number == 1:
                        raise Stop
            except Stop:
                assert START == await shop.rows(ALL)
        async for message in shop.tx.messages("orders", group="billing"):
            assert 2 == message.body
            await message.ack()
            break

    assert (Outcome.COMMITTED, [(2,)]) == (deal.outcome, await shop.rows("SELECT n FROM item WHERE id = 1"))


@in_gate_on("mariadb")
async def test_rollback_is_correct_when_a_called_service_reverted_the_callers_change(shop: Shop) -> None:
    """The rows look as if the caller had nothing to undo, until the service's change is undone."""
    await shop.execute(ITEM, ITEMS)

    async def serve(header: str) -> None:
        async with shop.tx.join(header) as joined:
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = n - 1")
            await joined.vote()

    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = n + 1")
                await asyncio.get_running_loop().create_task(serve(request_header(deal._host)), context=Context())
                raise Stop
        await until(lambda: has_rows(shop, "SELECT gid FROM quorate_undo WHERE length(changes) > 0", []), "no undo record is left")
    assert START == await shop.rows(ALL)


@pytest.mark.full
@pytest.mark.parametrize("commit", first_in_gate([False, True]))
@in_gate_on("postgresql")
async def test_changes_of_a_called_service_are_undone_before_the_callers(shop: Shop, commit: bool) -> None:
    await shop.execute(ITEM, ITEMS)

    async def serve(header: str) -> str:
        """Another request, in another context."""
        async with shop.tx.join(header) as joined:
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = n * 2")
            return await joined.vote()

    async with shop.tx:
        try:
            async with shop.tx.begin(timeout=PATIENCE_S) as deal:
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = n + 1")
                answer = await asyncio.get_running_loop().create_task(serve(request_header(deal._host)), context=Context())
                deal._registrar.votes.extend(answer.partition("voted=")[2].split(","))
                if not commit:
                    raise Stop
        except Stop:
            await until(lambda: has_rows(shop, ALL, START), "both changes are undone")
    expected = [(22,), (42,), (62,)] if commit else [(10,), (20,), (30,)]
    assert expected == await shop.rows("SELECT n FROM item ORDER BY id")
