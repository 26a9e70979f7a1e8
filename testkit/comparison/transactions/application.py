"""A process that transfers by one kind of transaction until it is killed.

    python -m quorate.testkit.comparison.transactions.application

Its standard input is a line of JSON: [endpoints, kind, address of the bank, address of the shop]. It says "ready" when it begins. One that
is to transfer nothing (a fifth field, false) finishes what others have left.
"""

import asyncio
import itertools
import json
import sys
from contextlib import suppress

import uvloop

from quorate.errors import QuorateError
from quorate.testkit.comparison.transactions.transfers import KINDS
from quorate.transactions.api.coordinator_client import Coordinator

IN_FLIGHT = 8
"""So at each moment the process is killed in many steps at once."""


async def main() -> None:
    endpoints, kind, bank, shop, works = json.loads(sys.stdin.readline())
    tx = Coordinator(endpoints)
    transfers = KINDS[kind](tx, bank, shop)

    async def work(account: int) -> None:
        for cents in itertools.count(1):
            with suppress(QuorateError):
                await transfers.move(account, cents % 100)

    async with tx, asyncio.TaskGroup() as tasks:
        tasks.create_task(transfers.serve())
        for account in range(IN_FLIGHT if works else 0):
            tasks.create_task(work(account))
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(main())
