"""`quorate limit`, and limits of real processes while the leader is killed."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple, TextIO

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.primitives.lock_command import shell
from tests.support.terminal import Terminal
from tests.support.waiting import until

__all__ = ["shell"]

RATE = 60
"""The rate per second. Three processes request more, even if each write is slow."""
USE = f"""
import asyncio, os, sys, time
from contextlib import suppress
from quorate import QuorateError, DistributedRateLimiter, connect

async def main():
    async with connect(sys.argv[1], timeout=30) as client:
        limiter = DistributedRateLimiter("their-api", rate="{RATE}/s", on=client, mode=sys.argv[2], timeout=30, fallback=False)
        while True:
            asked = time.monotonic()
            with suppress(QuorateError):
                if (await limiter.take()).allowed:
                    os.write(1, b"%d %f %f %d\\n" % (os.getpid(), asked, time.monotonic(), limiter.max_per_period))
                    continue
            await asyncio.sleep(0.002)

asyncio.run(main())
"""
"""Prints a Use in one write, which no other process can split. No fallback: the bound does not cover what a process allows by itself."""


class Use(NamedTuple):
    """A request that was allowed at some moment between `asked_s` and `answered_s`."""

    pid: float
    asked_s: float
    answered_s: float
    most: float


def test_commands_run_as_often_as_the_limit_allows_and_no_more(shell: Terminal) -> None:
    words = ("limit", "mail", "--rate", "2 per Hour", "--timeout", "0")
    done = [shell(*words, "--", "sh", "-c", "echo sent; exit 3") for _ in range(3)]

    assert [3, 3, 124] == [each.code for each in done]
    assert ["sent\n", "sent\n", ""] == [each.out for each in done]
    assert "mail allows 2/h; retry in" in done[2].err


def test_limit_waits_for_a_permit_and_reports_a_command_that_cannot_run(shell: Terminal) -> None:
    assert [0, 0, 0] == [shell("limit", "short", "--rate", "2/s", "--burst", "1").code for _ in range(3)]
    assert 127 == shell("limit", "other", "--rate", "2/s", "--", "no-such-command").code
    assert 2 == shell("limit", "other", "--rate", "often").code


@contextmanager
def using(cluster: LocalCluster, mode: str, file: TextIO) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", USE, cluster.endpoints, mode], stdout=file) as user:
        try:
            yield
            assert user.poll() is None
        finally:
            user.kill()


@pytest.mark.parametrize("mode", ["quota", "strict"])
async def test_the_rate_limit_holds_while_the_leader_is_killed(mode: str, tmp_path: Path) -> None:
    def uses(since_s: float = 0) -> list[Use]:
        whole_lines = (tmp_path / "uses").read_text().split("\n")[:-1]
        return [use for line in whole_lines if (use := Use(*map(float, line.split()))).asked_s >= since_s]

    with LocalCluster.create(tmp_path / "cluster") as cluster, (tmp_path / "uses").open("a") as file, ExitStack() as users:
        cluster.start()
        cluster.wait_ready()
        for _ in range(3):
            users.enter_context(using(cluster, mode, file))
        await until(lambda: len({use.pid for use in uses()}) == 3 and len(uses()) > 1.5 * RATE, "all three get through", blocking=True)
        cluster.kill(cluster.wait_leader())
        killed_s = time.monotonic()
        await until(lambda: len(uses(killed_s)) > 1.5 * RATE, "more get through under the next leader", blocking=True)
    found = uses()
    most = max(sum(first.asked_s <= use.asked_s and use.answered_s < first.asked_s + 1 for use in found) for first in found)

    assert most <= max(use.most for use in found)
