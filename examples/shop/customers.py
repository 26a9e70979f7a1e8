"""Places orders in every transaction mode, and then compares the totals that the services report.

Some of the orders exceed the stock. The exit code is 0 if every order took effect in all services or in none, and if each order's outcome
matches the response that the customer received. Otherwise the exit code is 1.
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

SHOP, WAREHOUSE, BANK, COURIER = (os.environ[name] for name in ("SHOP", "WAREHOUSE", "BANK", "COURIER"))
PRICE = 100
SOLD, REFUSED = "sold", "refused"
TOO_MANY = 10**10
"""A quantity that is larger than any stock level."""
MODES = ("xa", "3pc", "at", "tcc", "saga", "durable", "messages", "outbox")
BY_MESSAGE = ("messages", "outbox")
"""The modes in which the warehouse and the bank cannot refuse an order. Customers never order `TOO_MANY` in these modes."""


class Customer:
    """Places orders one at a time, all with the same transaction mode, and records the responses."""

    def __init__(self, mode: str) -> None:
        self.mode = mode
        self.responses: dict[str, str] = {}
        """The response to each order, keyed by order id. The value is an empty string if there was no response or the outcome
        is unknown.
        """

    async def order(self, http: httpx.AsyncClient, enough: asyncio.Event) -> None:
        while not enough.is_set():
            too_many = self.mode not in BY_MESSAGE and random.random() < 0.2
            order = uuid4().hex
            self.responses[order] = ""
            try:
                response = await http.put(
                    f"{SHOP}/orders/{self.mode}/{order}", params={"pieces": TOO_MANY if too_many else random.randint(1, 5)}
                )
            except httpx.TransportError:
                await asyncio.sleep(0.5)  # The shop is down.
                continue
            if response.status_code in (200, 409):
                self.responses[order] = SOLD if response.status_code == 200 else REFUSED


class Accounts(NamedTuple):
    """The totals that the services report."""

    orders: dict[str, dict[str, int]]
    pieces: dict[str, int]
    cents: dict[str, int]
    shipped: int
    """The pieces that the courier has booked. Only the durable saga calls it."""

    def sold(self, mode: str) -> int:
        return sum(self.orders[mode].values())

    def agree(self, mode: str) -> bool:
        is_shipped = mode != "durable" or self.shipped == self.sold(mode)
        return is_shipped and (self.pieces[mode], self.cents[mode]) == (self.sold(mode), self.sold(mode) * PRICE)


async def settled_accounts(http: httpx.AsyncClient, timeout: float) -> Accounts:
    """Polls the totals of the services, and returns them once they agree or the timeout has expired.

    The totals can differ for a while. Messages take time to arrive, and if a process has died, other processes have to finish its
    transaction branches.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            responses = [await http.get(url) for url in (f"{SHOP}/orders", f"{WAREHOUSE}/taken", f"{BANK}/taken", f"{COURIER}/taken")]
            accounts = Accounts(*(response.raise_for_status().json() for response in responses))
            if all(accounts.agree(mode) for mode in MODES) or time.monotonic() > deadline:
                return accounts
        except httpx.HTTPError:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.5)


async def main(seconds: float, timeout: float) -> int:
    async with httpx.AsyncClient(timeout=30) as http:
        customers = [Customer(mode) for mode in MODES]
        enough = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGINT, enough.set)
        asyncio.get_running_loop().call_later(seconds, enough.set)
        await asyncio.gather(*(customer.order(http, enough) for customer in customers))
        accounts = await settled_accounts(http, timeout)

    print("MODE       SOLD  REFUSED    UNKNOWN  PIECES  WAREHOUSE       BANK")
    wrong = 0
    for mode, responses in ((customer.mode, customer.responses) for customer in customers):
        is_right = accounts.agree(mode) and all(
            (order in accounts.orders[mode]) == (outcome == SOLD) for order, outcome in responses.items() if outcome
        )
        wrong += not is_right
        counts, sold = Counter(responses.values()), accounts.sold(mode)
        print(
            f"{mode:8} {counts[SOLD]:6} {counts[REFUSED]:8} {counts['']:10} {sold:7} {accounts.pieces[mode]:10} {accounts.cents[mode]:10}"
            f"  {'right' if is_right else 'WRONG'}"
        )
    return 1 if wrong else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=20, help="how long to place orders (default: 20); Ctrl-C stops early")
    parser.add_argument("--patience", type=float, default=60, help="how many seconds to wait for the accounts to agree (default: 60)")
    options = parser.parse_args()
    sys.exit(asyncio.run(main(options.seconds, options.patience)))
