"""Tests of the programs in the guide to durable sagas. This module also stands in for their `provider`."""

import sys
from calendar import monthrange

import pytest

from quorate.transactions import Refused

DAY = 86_400
charges, reminders, problems = {}, [], []


async def charge(customer, *, key):
    if problems and problems[-1] is Refused:
        raise Refused("the card was declined")
    charges[key] = customer
    if problems:
        raise problems[-1]


async def refund(*, key):
    charges.pop(key, None)


async def remind(customer):
    reminders.append(customer)


@pytest.fixture
def billing(monkeypatch):
    monkeypatch.setitem(sys.modules, "provider", sys.modules[__name__])
    for each in charges, reminders, problems:
        each.clear()
    return __import__("subscription")


@pytest.mark.asyncio
async def test_a_subscription_runs_for_three_years(quorate_cluster, billing):
    async with billing.coordinator, billing.coordinator.run_sagas():
        run = await billing.subscription.start("customer-1", 2027, 1)
        for index in range(36):
            await quorate_cluster.wait_for_sagas_async()
            if problems:
                await quorate_cluster.advance_async(4 * DAY)
                assert (index, 2) == (len(charges), len(reminders))
                problems.clear(), reminders.clear()
                for _ in range(2):
                    await run.signal("new card", id=f"event-{index}")
                await quorate_cluster.wait_for_sagas_async()
            await quorate_cluster.advance_async(monthrange(2027 + index // 12, index % 12 + 1)[1] * DAY - 600)
            assert (index + 1, []) == (len(charges), reminders)
            problems.extend({10: [Refused], 20: [OSError]}.get(index, []))
            await (run.signal("cancel") if index == 35 else quorate_cluster.advance_async(600))

        assert ("cancelled", 36) == (await run.result(timeout=30), len(charges))


@pytest.mark.asyncio
async def test_a_subscription_ends_after_three_reminders(quorate_cluster, billing):
    problems.append(Refused)
    async with billing.coordinator, billing.coordinator.run_sagas():
        run = await billing.subscription.start("customer-1", 2027, 1)
        await quorate_cluster.advance_async(10 * DAY)

        assert ("unpaid", 3, {}) == (await run.result(timeout=30), len(reminders), charges)
