"""The application's transactions. In every mode, a transaction enters its number in two ledgers.

Invariant: once nothing is unfinished, a committed number is in each ledger exactly once, and a rolled-back number is in neither.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

from quorate import Client
from quorate.transactions import Coordinator, Outcome, RolledBack
from quorate.transactions.application.actions.actions import TccAction

SECOND_GROUP = "orders"
PREFIX, TOPIC, CONSUMER_GROUP = "ledger/", "ledger", "soak"
ABANDON_EVERY = 5
ENTRIES = {Outcome.COMMITTED: [[1, 1]], Outcome.ROLLED_BACK: [[0, 0]], Outcome.UNKNOWN: [[0, 0], [1, 1]]}
"""How often the two ledgers may contain the number of a transaction with each final outcome."""


class Abandoned(Exception):
    """Makes a transaction roll back after all of its writes."""


async def enter(session: AsyncSession, number: int) -> None:
    await session.execute(text("INSERT INTO ledger (number) VALUES (:number)"), {"number": number})


async def erase(session: AsyncSession, number: int) -> None:
    await session.execute(text("DELETE FROM ledger WHERE number = :number"), {"number": number})


async def reserve(session: AsyncSession, number: int) -> None:
    await enter(session, -number)


async def release(session: AsyncSession, number: int) -> None:
    await erase(session, -number)


async def confirm(session: AsyncSession, number: int) -> None:
    await session.execute(text("UPDATE ledger SET number = -number WHERE number = :reserved"), {"reserved": -number})


def discrepancies(outcomes: Mapping[int, Outcome], ledgers: Sequence[Counter[int]]) -> list[str]:
    found = []
    for number in sorted(set(outcomes).union(*ledgers)):
        entries = [ledger[number] for ledger in ledgers]
        if number not in outcomes:
            found.append(f"The ledgers contain {number}, which no transaction of this round has committed.")
        elif entries not in ENTRIES.get(outcomes[number], []):
            found.append(f"Transaction {number} is {outcomes[number].value}, but the ledgers contain it {entries} times.")
    return found


class Ledgers:
    def __init__(self, client: Client, coordinator: Coordinator, urls: Sequence[str]) -> None:
        self._coordinator = coordinator
        self._groups = client, client.group(SECOND_GROUP)
        self._keys = coordinator.keys(), coordinator.keys(SECOND_GROUP)
        self._databases = {
            mode: [coordinator.database(f"{mode}_{side}", url, mode=mode) for side, url in enumerate(urls)]
            for mode in ("xa", "at", "local")
        }
        local = self._databases["local"]
        self._sessions = [async_sessionmaker(database.engine) for database in local]
        self._outbox = local[0].outbox(lambda topic, message: coordinator.send(topic, message.body, id=message.id))
        self.actions = defaultdict[str, list[Callable[[int], Awaitable[None]]]](list)
        for xa, database in zip(self._databases["xa"], local, strict=True):
            saga, tcc = database.action(enter), database.action(reserve)
            assert isinstance(saga, TccAction) and isinstance(tcc, TccAction)
            saga.cancel(erase)
            tcc.confirm(confirm)
            tcc.cancel(release)
            for mode, action in ("3pc", xa.action(enter)), ("saga", saga), ("tcc", tcc):
                self.actions[mode].append(action)
        self._numbers = count(1)
        self._outcomes: dict[int, Outcome] = {}
        self._in_doubt: dict[int, str] = {}
        self.operations: dict[str, Callable[[], Awaitable[object]]] = {"outbox": self._use_outbox}
        self.operations |= {mode: partial(self._transact, mode) for mode in ("xa", "at", "groups", "message", *self.actions)}

    async def create(self) -> None:
        for sessions in self._sessions:
            async with sessions.begin() as session:
                await session.execute(text("CREATE TABLE ledger (id bigserial PRIMARY KEY, number bigint NOT NULL)"))

    def expect(self, outcome: Outcome) -> int:
        """Returns the number of a new transaction, and records the outcome that the audit expects of it."""
        number = next(self._numbers)
        self._outcomes[number] = outcome
        return number

    @property
    def transaction_count(self) -> int:
        return len(self._outcomes)

    async def _transact(self, mode: str) -> None:
        number = self.expect(Outcome.ROLLED_BACK)
        try:
            async with self._coordinator.begin(timeout=10, phases=3 if mode == "3pc" else 2) as transaction:
                await self._write(mode, number)
                if number % ABANDON_EVERY == 0:
                    raise Abandoned
                self._in_doubt[number] = transaction.gid
        except Abandoned:
            return
        except RolledBack:
            self._in_doubt.pop(number, None)
            raise
        del self._in_doubt[number]
        self._outcomes[number] = Outcome.COMMITTED

    async def _write(self, mode: str, number: int) -> None:
        if mode in self.actions:
            for action in self.actions[mode]:
                await action(number)
        elif mode == "groups":
            for keys in self._keys:
                await keys.put(f"{PREFIX}{number}", str(number))
        elif mode == "message":
            await self._coordinator.send(TOPIC, number)
            async with self._databases["local"][0].session() as session:
                await enter(session, number)
        else:
            for database in self._databases[mode]:
                async with database.session() as session:
                    await enter(session, number)

    async def _use_outbox(self) -> None:
        number = self.expect(Outcome.ROLLED_BACK)
        with suppress(Abandoned):
            async with self._sessions[0].begin() as session:
                await enter(session, number)
                await self._outbox.send(session, TOPIC, number)
                if number % ABANDON_EVERY == 0:
                    raise Abandoned
            self._outcomes[number] = Outcome.COMMITTED

    async def consume(self) -> None:
        """Enters the number of each message in the second ledger."""
        async for message in self._coordinator.messages(TOPIC, group=CONSUMER_GROUP):
            async with self._sessions[1].begin() as session:
                if await self._databases["local"][1].is_first_delivery(session, CONSUMER_GROUP, message.id):
                    await enter(session, message.body)
            await message.ack()

    async def problems(self) -> list[str]:
        for number, gid in self._in_doubt.items():
            self._outcomes[number] = await self._coordinator.outcome(gid)
        ledgers, found = [], []
        for sessions, group in zip(self._sessions, self._groups, strict=True):
            async with sessions() as session:
                prepared = await session.scalars(text("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"))
                found += [f"Branch {branch} is still prepared." for branch in prepared]
                ledgers.append(Counter(await session.scalars(text("SELECT number FROM ledger"))))
            ledgers[-1].update(int(item.text) for item in (await group.range(prefix=PREFIX)).items)
        return found + discrepancies(self._outcomes, ledgers)

    async def clear(self) -> None:
        """Forgets the audited transactions, so that only a leak makes the process grow."""
        self._outcomes.clear()
        self._in_doubt.clear()
        await asyncio.gather(*(group.delete_prefix(PREFIX) for group in self._groups))
        for sessions in self._sessions:
            async with sessions.begin() as session:
                await session.execute(text("DELETE FROM ledger"))
