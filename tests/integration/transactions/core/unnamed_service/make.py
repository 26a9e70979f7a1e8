"""Creates `data` with release 0.6.0 (a72fa86d): `python -P make.py DIRECTORY`.

A service without a name has charged order 7, and its refund has failed. The log holds the owner that the release derived from the
module's path, and the checksums of the step's source.
"""

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

from quorate.transactions import Coordinator

__file__ = "/srv/shop-41/steps.py"
coordinator = Coordinator(data=sys.argv[1])


@coordinator.action
async def charge(order):
    pass


@charge.cancel
async def refund(order):
    raise ConnectionError("the payment provider is down")


async def main():
    async with coordinator:
        with suppress(ZeroDivisionError):
            async with coordinator.begin():
                await charge(7)
                raise ZeroDivisionError


asyncio.run(main())
Path(sys.argv[1], "lock").unlink()
for segment in Path(sys.argv[1], "wal").iterdir():
    os.truncate(segment, 16_384)  # The rest contains only zeros.
