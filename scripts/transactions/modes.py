"""Measures the guarantees of each transaction mode.

Every mode runs the same payment: it debits 100 at the bank, calls a service that takes 0.2 s, and credits 100 at the shop. The output has
one row per mode, with these columns:

    OTHERS WAIT   the longest wait of another customer who updates the same row or key at the bank
    WRONG TOTAL   how long a reader of both balances sees a total other than 2,000
    REFUSED       the final total if the shop refuses the credit; with messages, an operator has to deal with the difference
    CUT OFF       the same as OTHERS WAIT, but with a majority of the nodes paused for one second
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress

from bank_and_shop import BALANCE, BankAndShop, run
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from quorate import connect
from quorate.testkit.closed_loop import LoadDriver
from quorate.testkit.comparison.transactions.observations import duration_ms
from quorate.testkit.comparison.transactions.transfers import (
    AtTransfers,
    SagaTransfers,
    TccTransfers,
    ThreePhaseTransfers,
    TransactionalMessageTransfers,
    Transfers,
    TwoPhaseTransfers,
    UncoordinatedTransfers,
)
from quorate.testkit.demo import table
from quorate.transactions import Coordinator, Database, Refused, RolledBack

ACCOUNT, CENTS = 1, 100
TOO_FEW = -2 * BALANCE
"""A negative amount that would overdraw the shop's account, so the shop refuses it."""
SERVICE_S = 0.2
Service = Callable[[], Awaitable[None]]


class Payments(ABC):
    """Stores the balances of the bank and the shop, and makes payments between them with one transaction mode."""

    pause_s = 0.002
    """The delay between the updates of a second customer, who contends with the payment for the bank's balance."""

    @abstractmethod
    async def reset(self) -> None: ...

    @abstractmethod
    async def visit(self) -> None:
        """Updates the bank's balance on behalf of a second customer, who contends with the payment."""

    @abstractmethod
    async def total(self) -> int: ...

    @abstractmethod
    async def pay(self, service: Service, arriving: int) -> None:
        """Debits `CENTS` at the bank, calls the slow service, and credits the shop. `arriving` is the amount to credit."""


class InDatabases(Payments):
    """Keeps the bank's balance and the shop's balance in separate databases, and updates them through a `Transfers` object."""

    def __init__(self, transfers: Transfers) -> None:
        self._transfers = transfers

    async def _execute(self, database: Database, statement: str) -> int:
        """Runs the statement outside any global transaction, so that it does not wait for the global locks of AT mode."""
        async with database.engine.begin() as connection:
            return int(await connection.scalar(text(statement)))

    async def reset(self) -> None:
        for database in self._transfers.bank, self._transfers.shop:
            await self._execute(database, f"UPDATE account SET balance = {BALANCE}, held = 0 RETURNING id")

    async def visit(self) -> None:
        await self._execute(self._transfers.bank, "UPDATE account SET balance = balance RETURNING id")

    async def total(self) -> int:
        """Returns the sum of the bank's and the shop's balances. Reserved money is included, because it still belongs to the bank's
        customer.
        """
        databases = self._transfers.bank, self._transfers.shop
        return sum(await asyncio.gather(*(self._execute(database, "SELECT balance + held FROM account") for database in databases)))

    async def pay(self, service: Service, arriving: int) -> None:
        async with self._transfers.begin():
            await self._transfers.debit(ACCOUNT, CENTS)
            await service()
            await self._transfers.credit(ACCOUNT, arriving)


class ByMessage(InDatabases):
    """Debits the bank and sends a message in one local transaction. The message's consumer awaits the service and then credits the shop."""

    async def pay(self, service: Service, arriving: int) -> None:
        transfers, topic = self._transfers, f"payments of {arriving} at {time.monotonic()}"
        async with transfers.begin() as tx:
            await transfers.debit(ACCOUNT, CENTS)
            await tx.send(topic, [ACCOUNT, arriving])
        async for message in transfers.coordinator.messages(topic, group="shop"):
            await service()
            await transfers.receive(message)
            await message.ack()
            return


class InGroups(Payments):
    """Keeps the bank's balance and the shop's balance as keys in two different groups of the cluster."""

    pause_s = 0.5  # Each update forces a payment that has read the key to retry.

    def __init__(self, coordinator: Coordinator, setup: BankAndShop, running: AsyncExitStack) -> None:
        self._coordinator = coordinator
        self._keys = [coordinator.keys(name) for name in ("bank", "shop")]
        self._endpoints = setup.cluster.endpoints
        self._running = running

    async def reset(self) -> None:
        client = await self._running.enter_async_context(connect(self._endpoints, timeout=30))
        self._groups = [client.group(name) for name in ("bank", "shop")]
        for group in self._groups:
            await group.put("balance", str(BALANCE))

    async def visit(self) -> None:
        """Reads the balance and writes it back with compare-and-swap."""
        item, is_written = await self._groups[0].get("balance"), False
        while item is not None and not is_written:
            is_written, _, item = await self._groups[0].compare_and_swap("balance", expected=item.mod_revision, value=item.value)

    async def total(self) -> int:
        items = await asyncio.gather(*(group.get("balance") for group in self._groups))
        return sum(int(item.text) for item in items if item is not None)

    async def pay(self, service: Service, arriving: int) -> None:
        is_paid = False
        while not is_paid:
            with suppress(RolledBack):  # Another client has changed a key that the transaction read.
                async with self._coordinator.begin():
                    await self._add(0, -CENTS)
                    await service()
                    await self._add(1, arriving)
                is_paid = True

    async def _add(self, index: int, cents: int) -> None:
        item = await self._keys[index].get("balance")
        balance = int(item.text if item is not None else 0) + cents
        if balance < 0:
            raise Refused(f"insufficient funds: the transfer would leave a balance of {balance} cents")
        await self._keys[index].put("balance", str(balance))


async def observe(payments: Payments, service: Service) -> tuple[float, float]:
    """Makes one payment and returns two durations in milliseconds.

    The first is the longest wait of a concurrent customer. The second is the total time during which readers saw a wrong sum of the
    balances.
    """
    visits = LoadDriver()

    async def is_wrong() -> bool:
        return await payments.total() != 2 * BALANCE

    async def visit_again_and_again() -> None:
        while not visits.stopping.is_set():
            await visits.repeat([payments.visit()])
            await asyncio.sleep(payments.pause_s)

    await payments.reset()
    async with visits.running([visit_again_and_again()]):
        wrong_ms = await duration_ms(payments.pay(service, CENTS), is_wrong)
    return max(visits.latencies_ms()), wrong_ms


async def modes(setup: BankAndShop, seconds: float) -> None:
    await setup.execute("DROP TRIGGER slow_vote ON account", database="shop")
    coordinator = Coordinator(setup.cluster.endpoints, service="demo")

    async def service() -> None:
        await asyncio.sleep(SERVICE_S)

    def service_while_cut_off() -> Service:
        """Returns a function that stands in for the slow service and pauses a majority of the nodes when it is called. If the payment is
        retried, the nodes are not paused again.
        """
        to_stop = list(setup.cluster.names[:2])

        async def cut_off() -> None:
            stopped = [to_stop.pop() for _ in to_stop[:]]
            for name in stopped:
                await asyncio.to_thread(setup.cluster.pause, name)
            asyncio.get_running_loop().call_later(seconds, lambda: [setup.cluster.resume(name) for name in stopped])
            await service()

        return cut_off

    async with AsyncExitStack() as running:
        urls = setup.url("bank"), setup.url("shop")
        all_payments = {
            "no coordination": InDatabases(UncoordinatedTransfers(coordinator, *urls)),
            "two-phase commit": InDatabases(TwoPhaseTransfers(coordinator, *urls)),
            "three-phase commit": InDatabases(ThreePhaseTransfers(coordinator, *urls)),
            "keys": InGroups(coordinator, setup, running),
            "AT mode": InDatabases(AtTransfers(coordinator, *urls)),
            "TCC": InDatabases(TccTransfers(coordinator, *urls)),
            "saga": InDatabases(SagaTransfers(coordinator, *urls)),
            "messages": ByMessage(TransactionalMessageTransfers(coordinator, *urls)),
        }
        await running.enter_async_context(coordinator)
        rows = [("MODE", "OTHERS WAIT", "WRONG TOTAL", "REFUSED", "CUT OFF")]
        for name, payments in all_payments.items():
            await observe(payments, service)  # This warms up the connections.
            waited_ms, wrong_ms = await observe(payments, service)
            with suppress(IntegrityError, Refused):
                await payments.pay(service, TOO_FEW)
            total = await payments.total()
            cut_off_ms, _ = await observe(payments, service_while_cut_off())
            rows.append((name, f"{waited_ms:,.0f} ms", f"{wrong_ms:,.0f} ms", f"{total:,}", f"{cut_off_ms:,.0f} ms"))
        table(*rows)


if __name__ == "__main__":
    run(__doc__, modes, seconds=1)
