"""What the modes of transactions promise, measured.

The same payment in each: 100 leave the bank, then another service takes 0.2 s, then 100 arrive at the shop. What it looks like:

    MODE             OTHERS WAIT  WRONG TOTAL  REFUSED  CUT OFF
    no coordination  37 ms        209 ms       1,900    16 ms
    two phases       256 ms       0 ms         2,000    1,038 ms
    ...

    OTHERS WAIT   the longest time that another customer waits who changes the same row, or key, at the bank
    WRONG TOTAL   for how long whoever reads both balances finds another total than 2,000
    REFUSED       the total in the end, if the shop refuses; with messages the rest waits for somebody who looks at it
    CUT OFF       as OTHERS WAIT, but most nodes of the cluster stand still for a second meanwhile
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress

from bank_and_shop import BALANCE, UPDATE, Laboratory, run, table
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate import connect
from quorate.transactions import Coordinator, Database, Refused, RolledBack

CENTS = 100
TOO_FEW = -2 * BALANCE
"""The shop refuses to have less than nothing."""
SERVICE_S = 0.2
Service = Callable[[], Awaitable[None]]


class Payments(ABC):
    """Where the two balances are."""

    pause_s = 0.002
    """Between two visits of the other customer."""

    @abstractmethod
    async def reset(self) -> None: ...

    @abstractmethod
    async def visit(self) -> None:
        """Of the other customer."""

    @abstractmethod
    async def total(self) -> int: ...


class InDatabases(Payments):
    """Rows in two databases. `service` is what takes its time."""

    def __init__(self, tx: Coordinator, lab: Laboratory) -> None:
        self._tx = tx
        self._bank, self._shop = (tx.database(name, lab.url(name), mode="xa") for name in ("bank", "shop"))
        self._withdraw, self._deposit = self._bank.action(add), self._shop.action(add)
        bank, shop = (tx.database(f"{name}_at_once", lab.url(name), mode="local") for name in ("bank", "shop"))
        self._bank_alone = bank
        self._bank_undone, self._shop_undone = (tx.database(f"{name}_undone", lab.url(name), mode="at") for name in ("bank", "shop"))
        self._step_out, self._step_in = bank.action(add), shop.action(add)
        self._step_out.cancel(take_back)
        self._step_in.cancel(take_back)
        self._reserve, self._expect = bank.action(reserve), shop.action(expect)
        self._reserve.confirm(changes("held = held - :cents"))
        self._reserve.cancel(changes("held = held - :cents, balance = balance + :cents"))
        self._expect.confirm(changes("held = held - :cents, balance = balance + :cents"))
        self._expect.cancel(changes("held = held - :cents"))

    async def reset(self) -> None:
        for database in self._bank, self._shop:
            await self._at_once(database, f"balance = {BALANCE}, held = 0")

    async def visit(self) -> None:
        await self._at_once(self._bank, "balance = balance")

    async def _at_once(self, database: Database, changed: str) -> None:
        async with AsyncSession(database.engine) as session, session.begin():
            await session.execute(text(f"UPDATE account SET {changed}"))

    async def total(self) -> int:
        """What is reserved still belongs to the customer of the bank."""

        async def read(database: Database, what: str) -> int:
            async with AsyncSession(database.engine) as session:
                return int(await session.scalar(text(f"SELECT {what} FROM account")) or 0)

        return sum(await asyncio.gather(read(self._bank, "balance + held"), read(self._shop, "balance")))

    async def uncoordinated(self, service: Service, arriving: int) -> None:
        await self._at_once(self._bank, f"balance = balance - {CENTS}")
        await service()
        await self._at_once(self._shop, f"balance = balance + {arriving}")

    async def two_phases(self, service: Service, arriving: int) -> None:
        async with self._tx.begin():
            await self._withdraw(-CENTS)
            await service()
            await self._deposit(arriving)

    async def three_phases(self, service: Service, arriving: int) -> None:
        async with self._tx.begin(phases=3):
            await self._withdraw(-CENTS)
            await service()
            await self._deposit(arriving)

    async def undone(self, service: Service, arriving: int) -> None:
        """Others are outside of any transaction, so they need not wait for the rows' global locks."""
        async with self._tx.begin():
            async with self._bank_undone.session() as session:
                await add(session, -CENTS)
            await service()
            async with self._shop_undone.session() as session:
                await add(session, arriving)

    async def reservations(self, service: Service, arriving: int) -> None:
        async with self._tx.begin():
            await self._reserve(CENTS)
            await service()
            await self._expect(arriving)

    async def messages(self, service: Service, arriving: int) -> None:
        """One local transaction, and what follows from it."""
        topic = f"payments of {arriving} at {time.monotonic()}"
        async with self._tx.begin() as deal, self._bank_alone.session() as session:
            await add(session, -CENTS)
            await deal.send(topic, arriving)
        async for message in self._tx.messages(topic, group="shop"):
            await service()
            async with AsyncSession(self._shop.engine) as session, session.begin():
                await add(session, message.body)
            await message.done()
            return

    async def steps(self, service: Service, arriving: int) -> None:
        async with self._tx.begin():
            await self._step_out(-CENTS)
            await service()
            await self._step_in(arriving)


async def add(session: AsyncSession, cents: int) -> None:
    await session.execute(text(UPDATE.format(cents)))


async def take_back(session: AsyncSession, cents: int) -> None:
    await add(session, -cents)


def changes(changed: str) -> Callable[[AsyncSession, int], Awaitable[None]]:
    async def change(session: AsyncSession, cents: int) -> None:
        await session.execute(text(f"UPDATE account SET {changed}"), {"cents": cents})

    return change


async def reserve(session: AsyncSession, cents: int) -> None:
    await changes("held = held + :cents, balance = balance - :cents")(session, cents)


async def expect(session: AsyncSession, cents: int) -> None:
    await changes("held = held + :cents")(session, cents)


class InGroups(Payments):
    """A key in each of two groups of the cluster."""

    pause_s = 0.5  # each visit makes a payment that has read the key begin again

    def __init__(self, tx: Coordinator, lab: Laboratory, running: AsyncExitStack) -> None:
        self._tx = tx
        self._keys = [tx.keys(name) for name in ("bank", "shop")]
        self._endpoints = lab.cluster.endpoints
        self._running = running

    async def reset(self) -> None:
        client = await self._running.enter_async_context(connect(self._endpoints, timeout=30))
        self._groups = [client.group(name) for name in ("bank", "shop")]
        for group in self._groups:
            await group.put("balance", str(BALANCE))

    async def visit(self) -> None:
        """Reads the balance and writes it again, unless somebody has changed it meanwhile."""
        item, is_written = await self._groups[0].get("balance"), False
        while item is not None and not is_written:
            is_written, _, item = await self._groups[0].compare_and_swap("balance", expected=item.mod_revision, value=item.value)

    async def total(self) -> int:
        items = await asyncio.gather(*(group.get("balance") for group in self._groups))
        return sum(int(item.text) for item in items if item is not None)

    async def pay(self, service: Service, arriving: int) -> None:
        is_paid = False
        while not is_paid:
            with suppress(RolledBack):  # others have changed what it had read
                async with self._tx.begin():
                    await self._add(0, -CENTS)
                    await service()
                    await self._add(1, arriving)
                is_paid = True

    async def _add(self, index: int, cents: int) -> None:
        item = await self._keys[index].get("balance")
        balance = int(item.text if item is not None else 0) + cents
        if balance < 0:
            raise Refused("less than nothing")
        await self._keys[index].put("balance", str(balance))


class Measured:
    """What others meet while a payment is made."""

    def __init__(self, payments: Payments) -> None:
        self._payments = payments
        self.waited_s = 0.0
        self.wrong_s = 0.0

    async def during(self, payment: Awaitable[None]) -> "Measured":
        await self._payments.reset()
        others = [asyncio.create_task(self._visit()), asyncio.create_task(self._read())]
        with suppress(IntegrityError, Refused):
            await payment
        for other in others:
            other.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        return self

    async def _visit(self) -> None:
        while True:
            began_s = time.perf_counter()
            try:
                await self._payments.visit()
            finally:
                self.waited_s = max(self.waited_s, time.perf_counter() - began_s)
            await asyncio.sleep(self._payments.pause_s)

    async def _read(self) -> None:
        seen_s = time.perf_counter()
        while True:
            is_wrong = await self._payments.total() != 2 * BALANCE
            now_s = time.perf_counter()
            self.wrong_s += is_wrong * (now_s - seen_s)
            seen_s = now_s


async def modes(lab: Laboratory, seconds: float) -> None:
    await lab.execute("DROP TRIGGER slow_vote ON account", database="shop")
    tx = Coordinator(lab.cluster.endpoints)

    async def service() -> None:
        await asyncio.sleep(SERVICE_S)

    def service_while_cut_off() -> Service:
        """Once, however often the payment is begun."""
        to_stop = list(lab.cluster.names[:2])

        async def cut_off() -> None:
            stopped = [to_stop.pop() for _ in to_stop[:]]
            for name in stopped:
                await asyncio.to_thread(lab.cluster.pause, name)
            asyncio.get_running_loop().call_later(seconds, lambda: [lab.cluster.resume(name) for name in stopped])
            await service()

        return cut_off

    async with AsyncExitStack() as running:
        databases, groups = InDatabases(tx, lab), InGroups(tx, lab, running)
        await running.enter_async_context(tx)
        rows = [("MODE", "OTHERS WAIT", "WRONG TOTAL", "REFUSED", "CUT OFF")]
        for name, payments, pay in (
            ("no coordination", databases, databases.uncoordinated),
            ("two phases", databases, databases.two_phases),
            ("three phases", databases, databases.three_phases),
            ("keys", groups, groups.pay),
            ("undone SQL (AT)", databases, databases.undone),
            ("reservations (TCC)", databases, databases.reservations),
            ("steps (saga)", databases, databases.steps),
            ("messages", databases, databases.messages),
        ):
            await Measured(payments).during(pay(service, CENTS))  # opens connections
            good = await Measured(payments).during(pay(service, CENTS))
            await Measured(payments).during(pay(service, TOO_FEW))
            total = await payments.total()
            cut_off = await Measured(payments).during(pay(service_while_cut_off(), CENTS))
            rows.append((name, ms(good.waited_s), ms(good.wrong_s), f"{total:,}", ms(cut_off.waited_s)))
        table(*rows)


def ms(seconds: float) -> str:
    return f"{1000 * seconds:,.0f} ms"


if __name__ == "__main__":
    run(__doc__, modes, seconds=1)
