"""A shop that stores an order and sends a message in one transaction."""

from pathlib import Path

from sqlalchemy import text

from quorate.transactions import Coordinator, Database, Outcome
from tests.support.waiting import PATIENCE_S


class Shop:
    """A program with a local database."""

    def __init__(self, folder: Path, tx: Coordinator | None = None, topic: str = "orders") -> None:
        self.tx = tx or Coordinator(data=folder / "data", service="shop")
        self.topic = topic
        self.database: Database = self.tx.database("shop", f"sqlite+aiosqlite:///{folder}/shop.db", mode="local")

    async def create(self) -> None:
        async with self.database.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))

    async def order(self, number: int) -> Outcome:
        async with self.tx.begin(timeout=PATIENCE_S) as deal:
            await self.insert(number)
            await deal.send(self.topic, {"order": number})
        return deal.outcome

    async def insert(self, number: int) -> None:
        async with self.database.session() as session:
            await session.execute(text("INSERT INTO orders VALUES (:id)"), {"id": number})

    async def orders(self) -> list[int]:
        async with self.database.engine.connect() as connection:
            return list((await connection.execute(text("SELECT id FROM orders ORDER BY id"))).scalars())

    async def messages(self, group: str = "all") -> list[object]:
        """Returns all visible messages, as a new consumer group sees them."""
        await self.tx.send(self.topic, "last")
        bodies: list[object] = []
        async for message in self.tx.messages(self.topic, group=group):
            await message.ack()
            if message.body == "last":
                break
            bodies.append(message.body)
        return bodies
