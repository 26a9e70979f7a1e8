"""A transfer from an account at the bank to an account at the shop, implemented in every transaction mode.

An account's money is the sum of its `balance` and `held` columns. A transfer never changes the total of all accounts. `quorate compare
--transactions`, `scripts/bench transactions` and scripts/transactions/modes.py all measure these classes.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import ClassVar, Literal

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from quorate.errors import Refused
from quorate.transactions.application.actions.actions import TccAction
from quorate.transactions.application.actions.xa import XaAction
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.api.database import Database
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.topics.topics import TopicMessage

ADD = text("UPDATE account SET balance = balance + :cents WHERE id = :account")
HOLD = text("UPDATE account SET balance = balance - :cents, held = held + :cents WHERE id = :account")
SPEND = text("UPDATE account SET held = held - :cents WHERE id = :account")
BALANCE = text("SELECT balance FROM account WHERE id = :account")

CLAIM_S = 5.0
"""The duration of a relay's lease on outbox messages. It equals the time that the coordinator waits before it recovers a crashed caller's
transactions.
"""

Session = AsyncSession | AsyncConnection
Change = Callable[[Session, int, int], Awaitable[None]]
Leg = Callable[[int, int], Awaitable[object]]
"""A function that performs one half of a transfer, given the account and the amount in cents."""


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
    """Runs the TCC try phase of a deposit. This phase reserves nothing. Its only purpose is to reject a deposit that could not be confirmed
    later.
    """
    if cents < 0:
        raise Refused(f"a deposit must not be negative, got {cents}")


async def do_nothing(session: AsyncSession, account: int, cents: int) -> None:
    pass


class Transfers:
    """Runs money transfers in one transaction mode. By default, each half of a transfer is an SQL statement in a database session.

    Create the instance before entering the coordinator's `async with` block.
    """

    name: ClassVar[str]
    mode: ClassVar[Literal["xa", "local", "at"]] = "local"

    def __init__(self, coordinator: Coordinator, bank: str | AsyncEngine, shop: str | AsyncEngine) -> None:
        self.coordinator = coordinator
        self.bank = coordinator.database(f"bank_{self.name}", bank, mode=self.mode)
        self.shop = coordinator.database(f"shop_{self.name}", shop, mode=self.mode)
        self.debit, self.credit = self._legs()

    def _legs(self) -> tuple[Leg, Leg]:
        """Declares and returns the debit at the bank and the credit at the shop."""
        return partial(self._in_session, self.bank, withdraw), partial(self._in_session, self.shop, deposit)

    async def _in_session(self, database: Database, change: Change, account: int, cents: int) -> None:
        async with self.session(database) as session:
            await change(session, account, cents)

    def session(self, database: Database) -> AbstractAsyncContextManager[Session]:
        return database.session()

    def begin(self) -> AbstractAsyncContextManager[object]:
        """Returns the transaction that encloses `debit` and `credit`."""
        return self.coordinator.begin()

    async def move(self, account: int, cents: int) -> None:
        """Moves money from the bank's account to the shop's account. Returns as early as the transaction mode allows."""
        async with self.begin():
            await self.debit(account, cents)
            await self.credit(account, cents)

    async def serve(self) -> None:
        """Runs the mode's background work, if any. Every process runs this alongside its transfers."""


class UncoordinatedTransfers(Transfers):
    """Runs each transfer as two consecutive local transactions, without coordination."""

    name = "none"

    def session(self, database: Database) -> AbstractAsyncContextManager[Session]:
        return database.engine.begin()

    def begin(self) -> AbstractAsyncContextManager[object]:
        return nullcontext()


class TwoPhaseTransfers(Transfers):
    name = "xa"
    mode = "xa"


class ThreePhaseTransfers(Transfers):
    name = "3pc"
    mode = "xa"

    def _legs(self) -> tuple[Leg, Leg]:
        debit = self.bank.action(withdraw)
        assert isinstance(debit, XaAction)
        debit.check(is_covered)
        return debit, self.shop.action(deposit)

    def begin(self) -> AbstractAsyncContextManager[object]:
        return self.coordinator.begin(phases=3)


class TccTransfers(Transfers):
    """Runs transfers in TCC mode. The bank reserves the money until the confirm phase, and the shop reserves nothing."""

    name = "tcc"

    def _legs(self) -> tuple[Leg, Leg]:
        debit, credit = self.bank.action(hold), self.shop.action(expect)
        assert isinstance(debit, TccAction)
        assert isinstance(credit, TccAction)
        debit.confirm(spend)
        debit.cancel(release)
        credit.confirm(deposit)
        credit.cancel(do_nothing)
        return debit, credit


class SagaTransfers(Transfers):
    """Runs each transfer as a saga. Each step takes effect immediately and is compensated if a later step fails."""

    name = "saga"

    def _legs(self) -> tuple[Leg, Leg]:
        debit, credit = self.bank.action(withdraw), self.shop.action(deposit)
        assert isinstance(debit, TccAction)
        assert isinstance(credit, TccAction)
        debit.cancel(deposit)
        credit.cancel(withdraw)
        return debit, credit


class AtTransfers(Transfers):
    """Runs transfers in AT mode, in which each database commits immediately and keeps an undo log."""

    name = "at"
    mode = "at"


class MessageDrivenTransfers(Transfers):
    """Runs each transfer as a local transaction at the bank, followed by a message that credits the shop.

    The message can be delivered more than once. Subclasses do not use the `credit` attribute.
    """

    async def receive(self, message: OutboxMessage | TopicMessage) -> None:
        account, cents = message.body  # type: ignore[misc]
        async with self.shop.engine.begin() as connection:
            if await self.shop.is_first_delivery(connection, "shop", message.id):
                await deposit(connection, account, cents)


class OutboxTransfers(MessageDrivenTransfers):
    """Runs transfers with an outbox table in the bank's database. A relay delivers each message from the outbox to the shop."""

    name = "outbox"

    def __init__(self, coordinator: Coordinator, bank: str | AsyncEngine, shop: str | AsyncEngine) -> None:
        super().__init__(coordinator, bank, shop)
        self._outbox = self.bank.outbox(self._receive, lease=CLAIM_S)

    async def _receive(self, topic: str, message: OutboxMessage) -> None:
        await self.receive(message)

    async def move(self, account: int, cents: int) -> None:
        async with AsyncSession(self.bank.engine) as session, session.begin():
            await withdraw(session, account, cents)
            await self._outbox.send(session, "transfers", [account, cents])


class TransactionalMessageTransfers(MessageDrivenTransfers):
    """Runs transfers with a transactional message. The message is stored in the cluster's log and becomes visible when the sender's
    database transaction commits.
    """

    name = "messages"
    topic = "compare.transfers"

    async def move(self, account: int, cents: int) -> None:
        async with self.coordinator.begin() as tx:
            await tx.send(self.topic, [account, cents])
            await self.debit(account, cents)

    async def serve(self) -> None:
        async for message in self.coordinator.messages(self.topic, group="shop"):
            await self.receive(message)
            await message.ack()


KINDS = {
    kind.name: kind
    for kind in (
        UncoordinatedTransfers,
        TwoPhaseTransfers,
        ThreePhaseTransfers,
        TccTransfers,
        SagaTransfers,
        AtTransfers,
        OutboxTransfers,
        TransactionalMessageTransfers,
    )
}
