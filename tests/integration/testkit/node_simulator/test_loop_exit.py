"""A program that used the simulated loop exits without warnings."""

import subprocess
import sys

import pytest


@pytest.mark.full
def test_closing_the_loop_prints_no_warnings() -> None:
    """Unfinished tasks are destroyed while pending. The test uses a subprocess, so that it can inspect standard error."""
    program = """
import asyncio
from random import Random
from quorate.testkit.node_simulator.loop import SimulatedLoop
from quorate.testkit.engine_simulator.world.schedule import Schedule
async def stubborn():
    try:
        await asyncio.sleep(9)
    finally:
        await asyncio.sleep(9)
loop = SimulatedLoop(Schedule(Random(1)))
loop.process("n1").spawn(stubborn())
loop.run_until_complete(asyncio.sleep(1))
loop.close()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)

    assert (0, "") == (done.returncode, done.stderr)
