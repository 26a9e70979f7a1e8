"""Calls to joined services: their votes, and the tasks that they leave running."""

import asyncio
from contextlib import suppress
from contextvars import Context

import pytest

from quorate.transactions import (
    Closed,
    NotJoined,
    Outcome,
    RolledBack,
)
from quorate.transactions.application.core.current import current
from tests.support.transactions.simulated_shop import shop, simulated

__all__ = ["shop"]


@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_call_to_a_service_matters_to_its_attempt_only_if_it_wrote(shop, writes):
    with suppress(RolledBack):
        async with shop.coordinator, shop.begin() as tx:
            await shop.refused_after(lambda: shop.call(tx, lambda: shop.keys.put("a", "1") if writes else shop.keys.get("a")))
            await shop.call(tx, lambda: shop.keys.get("b"))

    assert writes != (tx.outcome is Outcome.COMMITTED)


@pytest.mark.parametrize("is_awaited", [False, True])
@simulated
async def test_work_after_a_vote_does_not_survive_a_rollback_even_if_the_response_waits_for_it(shop, is_awaited):
    async def serve(header):
        async with shop.coordinator.join(header) as joined:
            await joined.vote()
            sending = asyncio.create_task(shop.coordinator.send("orders", 7))
            await asyncio.wait([sending], timeout=None if is_awaited else 0.01)
        return sending

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin() as tx:
                sending = await asyncio.create_task(serve(await tx.invite()), context=Context())
                await asyncio.sleep(2)
                raise LookupError
        await asyncio.wait([sending])

    assert isinstance(sending.exception(), Closed)


@pytest.mark.parametrize("delay_s", [0, 5])
@pytest.mark.parametrize("service_count", [1, 2])
@simulated
async def test_only_the_task_that_a_failed_attempt_has_left_in_a_service_is_refused(shop, service_count, delay_s):
    tasks = []

    async def announce():
        await asyncio.sleep(delay_s)
        await shop.coordinator.send("orders", 7)

    async def call(left_count=service_count):
        if left_count:
            await shop.call(current.get().participants.transactions.block_of(current.get().life), lambda: call(left_count - 1))
        else:
            tasks.append(asyncio.create_task(announce()))

    async with shop.coordinator:
        async with shop.begin():
            await shop.refused_after(call)
            shop.body = call
            await shop.attempt()

        assert [Closed, type(None)] == list(map(type, await asyncio.gather(*tasks, return_exceptions=True)))


@pytest.mark.parametrize("commits", [False, True])
@simulated
async def test_a_slow_background_task_of_a_response_follows_a_decision_that_has_been_made(shop, commits):
    async def serve(header):
        async with shop.coordinator.join(header) as joined:
            await joined.vote()
            await asyncio.sleep(5)
            await shop.coordinator.send("orders", 7)

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin() as tx:
                serving = asyncio.create_task(serve(await tx.invite()), context=Context())
                if not commits:
                    raise LookupError
        await asyncio.wait([serving])

    assert (type(None) if commits else Closed) is type(serving.exception())


@pytest.mark.parametrize("vote, error", [(None, NotJoined), ("0" * 32, NotJoined), ("{}; failed=1", Closed)])
@simulated
async def test_anything_but_a_yes_vote_rolls_back_even_if_its_error_is_caught(shop, vote, error):
    with pytest.raises(RolledBack, match="the warehouse"):
        async with shop.coordinator, shop.begin() as tx, (nested := shop.begin()):
            await nested.invite()
            with pytest.raises(error, match="the warehouse"):
                nested.record_vote(vote and vote.format(tx.gid), service="the warehouse")
