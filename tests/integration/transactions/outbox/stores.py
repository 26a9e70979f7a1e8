"""Creates outbox stores and fills them with messages."""

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions.application.outbox.message import OutboxMessage, encode
from quorate.transactions.application.outbox.store import ClaimedMessage, OutboxStore
from quorate.transactions.application.sql.connections import Connections

LONG_S = 3_600.0
"""A lease or a delay that does not end during a test."""


async def new_store(shop: Connections, kind: type[OutboxStore] = OutboxStore) -> OutboxStore:
    store = kind(shop)
    await store.create()
    return store


def message(body: object, *, key: str | None = None, topic: str = "orders") -> OutboxMessage:
    return OutboxMessage(f"id of {body!r:.20}", topic, *encode(body), key, {"who": "Zoë"})


async def send(shop: Connections, store: OutboxStore, *messages: OutboxMessage, delay_s: float = 0) -> None:
    async with AsyncSession(shop.engine) as session, session.begin():
        for each in messages:
            await store.add(await session.connection(), each, delay_s)


def bodies(claimed: list[ClaimedMessage]) -> list[object]:
    return [each.message.body for each in claimed]
