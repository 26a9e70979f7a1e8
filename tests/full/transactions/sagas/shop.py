"""A shop with two releases. Run it with the endpoints, the URLs of its databases and its release; it executes sagas until SIGTERM."""

import asyncio
import signal
import sys

from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.transactions import Coordinator, Refused, branch_key

PRICE = 7


def declare(endpoints, stock_url, bank_url, release):
    """Returns the coordinator and the newest version of the saga. Only the calls to the carrier are idempotent by themselves."""
    coordinator = Coordinator(endpoints, service="shop")
    stock, bank = (
        coordinator.database(name, create_async_engine(url, pool_size=8), mode="local")
        for name, url in (("stock", stock_url), ("bank", bank_url))
    )

    @stock.action
    async def reserve(session, order):
        await session.execute(text("UPDATE stock SET free = free - 1 WHERE item = :item"), {"item": order % 20})
        return await session.scalar(text("INSERT INTO reservation (ordered) VALUES (:order) RETURNING id"), {"order": order})

    @reserve.cancel
    async def put_back(session, order):
        await session.execute(text("UPDATE stock SET free = free + 1 WHERE item = :item"), {"item": order % 20})
        await session.execute(text("DELETE FROM reservation WHERE ordered = :order"), {"order": order})

    @bank.action
    async def charge(session, order):
        await session.execute(text("INSERT INTO payment VALUES (:order, :cents)"), {"order": order, "cents": PRICE})

    @charge.cancel
    async def refund(session, order):
        await session.execute(text("INSERT INTO payment VALUES (:order, :cents)"), {"order": order, "cents": -PRICE})

    @coordinator.action
    async def ship(order):
        async with stock.engine.begin() as carrier:
            await carrier.execute(text("INSERT INTO shipment VALUES (:order, :key)"), {"order": order, "key": branch_key()})
        await asyncio.sleep(0.1)

    async def finish(saga, order):
        try:
            await saga.wait("approved", timeout=1 if order % 10 == 0 else 3_600)
        except TimeoutError:
            raise Refused("not approved") from None
        await saga.commit()
        await saga.sleep(0.5)
        await ship(order)

    @coordinator.saga("checkout", version=1)
    async def checkout(saga, order):
        reservation = await reserve(order)
        await charge(order)
        await finish(saga, order)
        return reservation

    if release == "1":
        return coordinator, checkout

    @coordinator.saga("checkout", version=2)
    async def charge_first(saga, order):
        await charge(order)
        reservation = await reserve(order)
        await finish(saga, order)
        return reservation

    return coordinator, charge_first


async def main():
    coordinator, stopping = declare(*sys.argv[1:])[0], asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with coordinator, coordinator.run_sagas(concurrency=8):
        print("ready", flush=True)
        await stopping.wait()


if __name__ == "__main__":
    asyncio.run(main())
