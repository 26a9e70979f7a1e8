"""A shop that is killed at any moment: it stores orders and sends a message for each, and bills the orders of which it gets one.

Arguments: the database's address, and `sell`, or `finish` to only relay.
"""

import asyncio
import os
import sys
from itertools import count

from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import QuorateError, Unavailable
from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections

SETTINGS = RelaySettings(attempts=20, lease_s=3, backoff_s_max=0.2)
AGAIN_S = 0.1


async def main(url: str, *, sells: bool) -> None:
    shop = Connections("shop", url)
    inbox = Inbox(shop)

    async def bill(topic: str, message: OutboxMessage) -> None:
        try:
            async with AsyncSession(shop.engine) as session, session.begin():
                if await inbox.is_first_delivery(session, "billing", message.id):
                    insert = text("INSERT INTO bill (seller, number) VALUES (:seller, :number)")
                    await session.execute(insert, message.body)
        except (SQLAlchemyError, OSError) as error:
            raise Unavailable(f"the database was restarted: {error}") from None

    outbox = Outbox(shop, bill, SETTINGS)
    await outbox.start()
    for number in count():
        if not sells:
            await asyncio.Event().wait()
        try:
            async with AsyncSession(shop.engine) as session, session.begin():
                order = {"seller": os.getpid(), "number": number}
                await session.execute(text("INSERT INTO orders (seller, number) VALUES (:seller, :number)"), order)
                await outbox.send(session, "orders", order, key=str(os.getpid()))
                if number % 7 == 0:
                    await session.rollback()
        except SQLAlchemyError, QuorateError, OSError:
            await asyncio.sleep(AGAIN_S)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sells=sys.argv[2] == "sell"))
