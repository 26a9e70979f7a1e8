"""A durable step's own `sys.exit()` is a failure, but that of a signal handler ends the program even if it strikes inside a step."""

import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE_S

WORKER = """
import asyncio, signal, sys
from quorate.transactions import Coordinator

coordinator, calls = Coordinator(service="shop"), []
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))

@coordinator.action(backoff=0)
async def step():
    calls.append(1)
    if len(calls) < 3:
        raise (SystemExit(1), KeyboardInterrupt())[len(calls) - 1]
    signal.raise_signal(signal.SIGTERM)

@coordinator.saga("order", version=1)
async def order(saga):
    await step()

async def main():
    async with coordinator, coordinator.run_sagas(shutdown_timeout=0):
        await (await order.start("7")).result()

asyncio.run(main())
"""


@pytest.mark.full
def test_only_a_signal_ends_the_worker(tmp_path):
    done = subprocess.run([sys.executable, "-c", WORKER], cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)

    assert 7 == done.returncode, done.stderr
