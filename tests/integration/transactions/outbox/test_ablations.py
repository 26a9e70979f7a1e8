"""What the safeguards are for: without each of them, the scenario that depends on it goes wrong."""

import pytest
from sqlalchemy import ColumnElement, false, true
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox import scenarios

on_sqlite = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


class WithoutLock(OutboxStore):
    async def lock_claims(self, connection: AsyncConnection) -> None:
        pass


class WithoutToken(OutboxStore):
    def _has_lease(self, token: str) -> ColumnElement[bool]:
        return true()


class WithoutOrder(OutboxStore):
    def _is_held_back(self, topic: ColumnElement[str], key: ColumnElement[str]) -> ColumnElement[bool]:
        return false()


class InTransactionOfItsOwn(Inbox):
    async def is_first_delivery(self, session: AsyncSession | AsyncConnection, consumer: str, message_id: str) -> bool:
        async with AsyncSession(self._connections.engine) as own, own.begin():
            return await super().is_first_delivery(own, consumer, message_id)


async def test_without_the_lock_two_relays_claim_a_message(server_shop: Connections) -> None:
    assert [[1], [1]] == await scenarios.overlapping_claims(server_shop, WithoutLock)


@on_sqlite
async def test_without_the_token_a_late_mark_ends_another_relays_lease(shop: Connections) -> None:
    assert [[2], []] == await scenarios.claims_after_late_marks(shop, WithoutToken)


@on_sqlite
async def test_without_the_order_a_message_overtakes_one_that_is_being_published(shop: Connections) -> None:
    assert [[2, 3, 4, 5], []] == await scenarios.claims_behind_a_message(shop, WithoutOrder)


@on_sqlite
async def test_an_inbox_row_outside_the_transaction_loses_the_effect(shop: Connections) -> None:
    assert [True, False, False] == await scenarios.deliveries_after_a_rollback(shop, InTransactionOfItsOwn)
