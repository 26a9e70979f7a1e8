"""Clients of this release and of the previous one share queues, barriers and latches, on nodes of either release."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import Barrier, Client, Latch, Queue, connect
from quorate.cluster.local import LocalCluster
from tests.contracts.backends import LONG_S
from tests.support.older_release import install_older_release
from tests.support.primitives.jobs import fail, take_all
from tests.support.waiting import PATIENCE_S, until

PROGRAM = """
import asyncio, sys
from quorate import Barrier, Busy, Latch, Queue, connect

async def main():
    async with connect(sys.argv[1], timeout=60) as client:
        assert "quorate._renamed" in sys.modules, "this is not the older release"
        queue = Queue(sys.argv[2], on=client, ttl=300, backoff=0.01)
{}
asyncio.run(main())
"""
TAKE_ALL = """
        while True:
            try:
                async with await queue.get(timeout=0) as job:
                    print(job.value.decode())
            except Busy:
                break
"""
RunOlder = Callable[[str], Awaitable[list[bytes]]]


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install_older_release(tmp_path_factory.mktemp("older"))


@pytest.fixture(scope="module", params=["older nodes", "current nodes"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, older: dict[str, str]) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path_factory.mktemp("nodes") / "cluster") as cluster:
        cluster.start(environment=older if request.param == "older nodes" else None)
        cluster.wait_ready(timeout_s=PATIENCE_S)
        yield cluster


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
def queue(request: pytest.FixtureRequest, client: Client) -> Queue:
    return Queue(request.node.name, on=client, ttl=LONG_S, backoff=LONG_S)


@pytest.fixture
def run_older(cluster: LocalCluster, older: dict[str, str], queue: Queue, tmp_path: Path) -> RunOlder:
    """Runs statements in a process of the older release, and returns the lines that they print."""

    async def run(statements: str) -> list[bytes]:
        command = sys.executable, "-c", PROGRAM.format(statements), cluster.endpoints, queue.name
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | older, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)
        try:
            printed, _ = await process.communicate()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
        assert 0 == process.returncode
        return printed.splitlines()

    return run


async def test_jobs_of_both_releases_are_delivered_whole_and_in_order(queue: Queue, run_older: RunOlder) -> None:
    await queue.put("first")
    await run_older("        for number in range(100): await queue.put(bytes([number]) * 5000)")
    await queue.put("last")

    assert [b"first", *(bytes([number]) * 5000 for number in range(100)), b"last"] == [value for value, _ in await take_all(queue)]


async def test_an_older_worker_does_new_jobs_in_order_and_leaves_delayed_ones_alone(queue: Queue, run_older: RunOlder) -> None:
    await queue.put("failed")
    await fail(await queue.get())
    await queue.put("delayed", delay=LONG_S)
    await asyncio.gather(*(queue.put(str(number)) for number in range(300)))

    assert [b"%d" % number for number in range(300)] == await run_older(TAKE_ALL)
    await queue.put("last")
    assert ([(b"last", 1)], 2) == (await take_all(queue), await queue.size())


async def test_producers_and_workers_of_both_releases_do_each_job_once(queue: Queue, client: Client, run_older: RunOlder) -> None:
    """Each worker fails the first attempt of every job that ends in 7."""
    statements = """
        async def work():
            async for job in queue:
                try:
                    async with job:
                        assert job.attempt > 1 or not job.value.endswith(b"7")
                        print(job.value.decode())
                except AssertionError:
                    pass
        workers = [asyncio.create_task(work()) for _ in range(3)]
        await Latch(queue.name, count=1, on=client).count_down()
        for number in range(200): await queue.put(f"older {number}")
        await Latch(queue.name + "/end", count=1, on=client).wait()
        for worker in workers: worker.cancel()
        await asyncio.wait(workers)
    """
    done: list[bytes] = []

    async def work() -> None:
        async for job in Queue(queue.name, on=client, ttl=LONG_S, backoff=0.01):
            with suppress(AssertionError):
                async with job:
                    assert job.attempt > 1 or not job.value.endswith(b"7")
                    done.append(job.value)

    async def is_finished() -> bool:
        counts = {item.key[-3:]: item.version for item in (await client.range(prefix=f"_quorate/queue/{queue.name}\0count/")).items}
        return counts.get(b"one") == counts[b"put"] == 400

    running = asyncio.ensure_future(run_older(statements))
    await Latch(queue.name, count=1, on=client).wait()
    workers = [asyncio.create_task(work()) for _ in range(3)]
    for number in range(200):
        await queue.put(f"newer {number}")
    await until(is_finished)
    await Latch(queue.name + "/end", count=1, on=client).count_down()
    done += await running
    for worker in workers:
        worker.cancel()

    assert sorted(b"%s %d" % (release, number) for release in (b"older", b"newer") for number in range(200)) == sorted(done)


async def test_parties_of_both_releases_meet_at_a_large_barrier(queue: Queue, client: Client, run_older: RunOlder) -> None:
    statements = """
        async def party():
            for round in range(3):
                async with Barrier(queue.name, parties=30, on=client, ttl=300) as number:
                    print(round * 30 + number)
        await asyncio.gather(*(party() for _ in range(10)))
    """
    numbers: list[int] = []

    async def party() -> None:
        for round in range(3):
            async with Barrier(queue.name, parties=30, on=client, ttl=LONG_S) as number:
                numbers.append(round * 30 + number)

    printed, *_ = await asyncio.gather(run_older(statements), *(party() for _ in range(20)))

    assert list(range(90)) == sorted([*numbers, *map(int, printed)])


async def test_each_release_opens_a_large_latch_for_the_other(queue: Queue, client: Client, run_older: RunOlder) -> None:
    statements = """
        for _ in range(40): await Latch("there", count=40, on=client).count_down()
        await Latch("back", count=40, on=client).wait()
    """

    async def answer() -> None:
        await Latch("there", count=40, on=client).wait()
        await asyncio.gather(*(Latch("back", count=40, on=client).count_down() for _ in range(40)))

    await asyncio.gather(answer(), run_older(statements))
