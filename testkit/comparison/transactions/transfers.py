"""One transfer, from an account at the bank to one at the shop, by every kind of transaction.

Each kind has two databases of its own, with accounts whose money is `balance` and `held`. All of it together never changes.
"""

from abc import ABC, abstractmethod
from typing import ClassVar, Literal

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

from quorate.transactions.actions.actions import PreparedAction, Reservation
from quorate.transactions.api.coordinator_client import Coordinator
from quorate.transactions.outbox.message import OutboxMessage
from quorate.transactions.topics.client.topics import Message

ADD = text("UPDATE account SET balance = balance + :cents WHERE id = :account")
HOLD = text("UPDATE account SET balance = balance - :cents, held = held + :cents WHERE id = :account")
SPEND = text("UPDATE account SET held = held - :cents WHERE id = :account")
BALANCE = text("SELECT balance FROM account WHERE id = :account")

CLAIM_S = 5.0
"""How long a dead relay's messages wait: as long as a dead caller's transactions."""

Session = AsyncSession | AsyncConnection


async def deposit(session: Session, account: int, cents: int) -> None:
    await session.execute(ADD, {"account": account, "cents": cents})


async def withdraw(session: Session, account: int, cents: int) -> None:
    await session.execute(ADD, {"account": account, "cents": -cents})


async def is_covered(session: AsyncSession, account: int, cents: int) -> bool:
    return bool(await session.scalar(BALANCE, {"account": account}) >= cents)


async def hold(session: AsyncSession, account: int, cents: int) -> None:
    await session.execute(HOLD, {"account": account, "cents": cents})


async def release(session: AsyncSession, account: int, cents: int) -> None:
    await session.execute(HOLD, {"account": account, "cents": -cents})


async def spend(session: AsyncSession, account: int, cents: int) -> None:
    await session.execute(SPEND, {"account": account, "cents": cents})


async def expect(session: AsyncSession, account: int, cents: int) -> None:
    """Nothing is done before it is confirmed."""


class Transfers(ABC):
    """A kind of transaction. Made before its coordinator is entered."""

    name: ClassVar[str]
    mode: ClassVar[Literal["xa", "local", "at"]] = "local"

    def __init__(self, tx: Coordinator, bank: str, shop: str) -> None:
        """With the addresses of its databases."""
        self.tx = tx
        self.bank = tx.database(f"bank_{self.name}", bank, mode=self.mode)
        self.shop = tx.database(f"shop_{self.name}", shop, mode=self.mode)

    @abstractmethod
    async def move(self, account: int, cents: int) -> None:
        """From the bank's account to the shop's. Returns when the caller may go on."""

    async def serve(self) -> None:  # noqa: B027  # most have nothing to do
        """Runs beside all transfers, in each process."""


class Unprotected(Transfers):
    """Two local transactions, one after the other."""

    name = "none"

    async def move(self, account: int, cents: int) -> None:
        async with self.bank.engine.begin() as connection:
            await withdraw(connection, account, cents)
        async with self.shop.engine.begin() as connection:
            await deposit(connection, account, cents)


class Sessions(Transfers):
    """The program opens sessions, and does not know what becomes of them."""

    async def move(self, account: int, cents: int) -> None:
        async with self.tx.begin():
            async with self.bank.session() as session:
                await withdraw(session, account, cents)
            async with self.shop.session() as session:
                await deposit(session, account, cents)


class TwoPhases(Sessions):
    name = "xa"
    mode = "xa"


class ThreePhases(Transfers):
    name = "3pc"
    mode = "xa"

    def __init__(self, tx: Coordinator, bank: str, shop: str) -> None:
        super().__init__(tx, bank, shop)
        self._withdraw, self._deposit = self.bank.action(withdraw), self.shop.action(deposit)
        assert isinstance(self._withdraw, PreparedAction)
        self._withdraw.check(is_covered)

    async def move(self, account: int, cents: int) -> None:
        async with self.tx.begin(phases=3):
            await self._withdraw(account, cents)
            await self._deposit(account, cents)


class Reserved(Transfers):
    """The money is held until all is confirmed. Nothing has to be reserved at the shop."""

    name = "tcc"

    def __init__(self, tx: Coordinator, bank: str, shop: str) -> None:
        super().__init__(tx, bank, shop)
        self._hold, self._expect = self.bank.action(hold), self.shop.action(expect)
        assert isinstance(self._hold, Reservation)
        assert isinstance(self._expect, Reservation)
        self._hold.confirm(spend)
        self._hold.cancel(release)
        self._expect.confirm(deposit)
        self._expect.cancel(expect)

    async def move(self, account: int, cents: int) -> None:
        async with self.tx.begin():
            await self._hold(account, cents)
            await self._expect(account, cents)


class Steps(Transfers):
    """Each takes effect at once, and is taken back if a later one fails."""

    name = "saga"

    def __init__(self, tx: Coordinator, bank: str, shop: str) -> None:
        super().__init__(tx, bank, shop)
        self._withdraw, self._deposit = self.bank.action(withdraw), self.shop.action(deposit)
        assert isinstance(self._withdraw, Reservation)
        assert isinstance(self._deposit, Reservation)
        self._withdraw.cancel(deposit)
        self._deposit.cancel(withdraw)

    async def move(self, account: int, cents: int) -> None:
        async with self.tx.begin():
            await self._withdraw(account, cents)
            await self._deposit(account, cents)


class Undone(Sessions):
    """The databases commit at once."""

    name = "at"
    mode = "at"


class Announced(Transfers):
    """The bank's own transaction, and a message that has the shop do its part, perhaps more than once."""

    async def receive(self, message: OutboxMessage | Message) -> None:
        account, cents = message.body  # type: ignore[misc]
        async with self.shop.engine.begin() as connection:
            if await self.shop.first(connection, "shop", message.id):
                await deposit(connection, account, cents)


class WithOutbox(Announced):
    """The bank's own table keeps the message; a relay has the shop carry it out."""

    name = "outbox"

    def __init__(self, tx: Coordinator, bank: str, shop: str) -> None:
        super().__init__(tx, bank, shop)
        self._outbox = self.bank.outbox(self._receive, lease=CLAIM_S)

    async def _receive(self, topic: str, message: OutboxMessage) -> None:
        await self.receive(message)

    async def move(self, account: int, cents: int) -> None:
        async with AsyncSession(self.bank.engine) as session, session.begin():
            await withdraw(session, account, cents)
            await self._outbox.send(session, "transfers", [account, cents])


class WithMessages(Announced):
    """The cluster's log keeps the message, which the bank's commit makes visible."""

    name = "messages"
    topic = "compare.transfers"

    async def move(self, account: int, cents: int) -> None:
        async with self.tx.begin() as deal:
            await deal.send(self.topic, [account, cents])
            async with self.bank.session() as session:
                await withdraw(session, account, cents)

    async def serve(self) -> None:
        async for message in self.tx.messages(self.topic, group="shop"):
            await self.receive(message)
            await message.done()


KINDS = {kind.name: kind for kind in (Unprotected, TwoPhases, ThreePhases, Reserved, Steps, Undone, WithOutbox, WithMessages)}
