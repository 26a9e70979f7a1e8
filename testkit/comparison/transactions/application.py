"""A process that runs transfers in one transaction mode until it is killed.

    python -m quorate.testkit.comparison.transactions.application

It reads one line of JSON from standard input: [endpoints, mode, bank URL, shop URL, whether to run transfers]. It prints "ready" once it
has started. If the last field is false, the process only completes the work that other processes have left unfinished.
"""

import asyncio
import itertools
import json
import sys
from contextlib import suppress

import uvloop

from quorate.errors import QuorateError
from quorate.testkit.comparison.transactions.transfers import KINDS
from quorate.transactions.application.api.coordinator import Coordinator

IN_FLIGHT = 8
"""The number of concurrent transfers. With several in flight, a single kill interrupts transfers at many different stages."""


async def main() -> None:
    endpoints, kind, bank, shop, works = json.loads(sys.stdin.readline())
    coordinator = Coordinator(endpoints, service="benchmark")
    transfers = KINDS[kind](coordinator, bank, shop)

    async def work(account: int) -> None:
        for cents in itertools.count(1):
            with suppress(QuorateError):
                await transfers.move(account, cents % 100)

    async with coordinator, asyncio.TaskGroup() as tasks:
        tasks.create_task(transfers.serve())
        for account in range(IN_FLIGHT if works else 0):
            tasks.create_task(work(account))
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(main())
