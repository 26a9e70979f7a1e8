"""Places orders in every transaction mode, some for more than is in stock, and then compares the accounts of the three services.

The exit code is 0 if every order took effect in all services or in none, consistent with the response that the customer received. Otherwise
it is 1.
"""

import argparse
import asyncio
import os
import random
import signal
import sys
import time
from collections import Counter
from typing import NamedTuple
from uuid import uuid4

import httpx

SHOP, WAREHOUSE, BANK = os.environ["SHOP"], os.environ["WAREHOUSE"], os.environ["BANK"]
PRICE = 100
SOLD, REFUSED = "sold", "refused"
TOO_MANY = 10**10
"""A quantity that exceeds every stock."""
MODES = ("xa", "3pc", "at", "tcc", "saga", "messages", "outbox")
BY_MESSAGE = ("messages", "outbox")
"""The modes in which the other services cannot refuse an order, so customers never order too much."""


class Customer:
    """Places orders one at a time in one mode, and records the responses."""

    def __init__(self, way: str) -> None:
        self.way = way
        self.told: dict[str, str] = {}
        """The response to each order, by order id. It is empty if there was no response or the outcome is unknown."""

    async def order(self, http: httpx.AsyncClient, enough: asyncio.Event) -> None:
        while not enough.is_set():
            too_many = self.way not in BY_MESSAGE and random.random() < 0.2
            order = uuid4().hex
            self.told[order] = ""
            try:
                answer = await http.put(
                    f"{SHOP}/orders/{self.way}/{order}", params={"pieces": TOO_MANY if too_many else random.randint(1, 5)}
                )
            except httpx.TransportError:
                await asyncio.sleep(0.5)  # The shop is down.
                continue
            if answer.status_code in (200, 409):
                self.told[order] = SOLD if answer.status_code == 200 else REFUSED


class Accounts(NamedTuple):
    """The totals that the three services report."""

    orders: dict[str, dict[str, int]]
    pieces: dict[str, int]
    cents: dict[str, int]

    def sold(self, way: str) -> int:
        return sum(self.orders[way].values())

    def agree(self, way: str) -> bool:
        return (self.pieces[way], self.cents[way]) == (self.sold(way), self.sold(way) * PRICE)


async def settled_accounts(http: httpx.AsyncClient, patience: float) -> Accounts:
    """Returns the accounts once they agree or the timeout has expired.

    Messages take time to arrive, and other processes have to finish the branches of a process that has died.
    """
    give_up = time.monotonic() + patience
    while True:
        try:
            answers = [await http.get(url) for url in (f"{SHOP}/orders", f"{WAREHOUSE}/taken", f"{BANK}/taken")]
            accounts = Accounts(*(answer.raise_for_status().json() for answer in answers))
            if all(accounts.agree(way) for way in MODES) or time.monotonic() > give_up:
                return accounts
        except httpx.HTTPError:
            if time.monotonic() > give_up:
                raise
        await asyncio.sleep(0.5)


async def main(seconds: float, patience: float) -> int:
    async with httpx.AsyncClient(timeout=30) as http:
        customers = [Customer(way) for way in MODES]
        enough = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, enough.set)
        asyncio.get_running_loop().call_later(seconds, enough.set)
        await asyncio.gather(*(customer.order(http, enough) for customer in customers))
        accounts = await settled_accounts(http, patience)

    print("MODE       SOLD  REFUSED    UNKNOWN  PIECES  WAREHOUSE       BANK")
    wrong = 0
    for way, told in ((customer.way, customer.told) for customer in customers):
        is_right = accounts.agree(way) and all((order in accounts.orders[way]) == (said == SOLD) for order, said in told.items() if said)
        wrong += not is_right
        said, sold = Counter(told.values()), accounts.sold(way)
        print(
            f"{way:8} {said[SOLD]:6} {said[REFUSED]:8} {said['']:10} {sold:7} {accounts.pieces[way]:10} {accounts.cents[way]:10}"
            f"  {'right' if is_right else 'WRONG'}"
        )
    return 1 if wrong else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=20, help="how long to place orders (default: 20); Ctrl-C stops early")
    parser.add_argument("--patience", type=float, default=60, help="how many seconds to wait for the accounts to agree (default: 60)")
    options = parser.parse_args()
    sys.exit(asyncio.run(main(options.seconds, options.patience)))
