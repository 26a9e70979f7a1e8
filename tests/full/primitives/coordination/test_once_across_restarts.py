"""A periodic job succeeds once, although its hosts are killed, stopped or replaced and the cluster restarts."""

import signal

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.sync.programs import Program, Start, cluster, name, start
from tests.support.waiting import PATIENCE_S

__all__ = ["cluster", "name", "start"]

SYNC_HOST = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))

@sync.OncePerPeriod(name, on=sync.connect(**on), **options)
def job():
    say("running")
    pause()
    return "ran"

result = job()
say(result or result.reason)
"""
ASYNC_HOST = """
import asyncio, quorate

async def job():
    say("running")
    await asyncio.to_thread(pause)
    return "ran"

async def main():
    async with quorate.connect(**on) as client:
        result = await quorate.OncePerPeriod(name, on=client, **options)(job)()
    say(result or result.reason)

asyncio.run(main())
"""
PERIOD = "5200w"
"""About a century, so that no period ends during a test."""


def host(start: Start, cluster: LocalCluster, source: str, **options: object) -> Program:
    options = {"period": PERIOD, "timezone": "UTC", "ttl": 300, "timeout": None} | options
    return start(repr({"endpoints": cluster.endpoints, "timeout": PATIENCE_S}), source, first=f"options = {options}")


def test_a_run_that_a_deployment_stops_is_repeated_once_and_then_remembered(start: Start, cluster: LocalCluster) -> None:
    old = host(start, cluster, SYNC_HOST)
    assert "running" == old.hear()
    assert "busy" == host(start, cluster, ASYNC_HOST, timeout=0).hear()

    new = host(start, cluster, ASYNC_HOST)
    old.process.terminate()
    assert "running" == new.hear()
    new.resume()
    assert "ran" == new.hear()

    cluster.kill("n1")
    cluster.start("n1")
    assert ["done", "done"] == [host(start, cluster, source).hear() for source in (SYNC_HOST, ASYNC_HOST)]


@pytest.mark.parametrize(("at_most_once", "expected"), [(False, "running"), (True, "done")])
def test_a_killed_run_is_repeated_unless_it_is_at_most_once(start: Start, cluster: LocalCluster, at_most_once: bool, expected: str) -> None:
    killed = host(start, cluster, ASYNC_HOST, at_most_once=at_most_once, ttl=3)
    assert "running" == killed.hear()
    killed.process.send_signal(signal.SIGKILL)

    assert expected == host(start, cluster, SYNC_HOST, at_most_once=at_most_once).hear()
