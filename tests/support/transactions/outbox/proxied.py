"""The check that an outbox and an inbox work behind a proxy of PostgreSQL."""

from contextlib import AsyncExitStack

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from quorate.transactions import Outbox, OutboxMessage
from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.transactions.outbox.backlog import send, until_empty


async def assert_relayed_on_notification(database: str | AsyncEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Asserts that a relay is woken for each message of another process, and that the inbox lets each one be handled once."""
    monkeypatch.setattr("quorate.transactions.application.outbox.relay.POLL_INTERVAL_S", 3_600)  # Only being woken makes the relay look.
    monkeypatch.setattr(
        "quorate.transactions.application.outbox.notifications.RECONNECT_DELAY_S", 3_600
    )  # A listener's error is permanent.
    relaying, billed = Connections("bank", database), []
    sending, inbox = Connections("bank", relaying.engine.url), Inbox(relaying)

    async def bill(topic: str, message: OutboxMessage) -> None:
        for _ in range(2):
            async with relaying.engine.begin() as connection:
                if await inbox.is_first_delivery(connection, "billing", message.id):
                    billed.append(message.body)

    settings = RelaySettings(attempts=1, lease_s=60, backoff_s_max=1)
    relay, sender = Outbox(relaying, bill, settings), Outbox(sending, None, settings)
    async with AsyncExitStack() as stack:
        for connections, outbox in (relaying, relay), (sending, sender):
            stack.push_async_callback(connections.close)
            await outbox.start()
            stack.push_async_callback(outbox.stop)
        for number in range(8):
            await send(sender, sending, number)
            await until_empty(sending)

        assert (list(range(8)), 0) == (billed, (await relay.status()).dead)
