"""Real nodes, a leader that is killed under load, and a history that the checker accepts."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from quorate import connect
from quorate.clock import BootClock
from quorate.cluster.kv_api import commands
from quorate.cluster.local import LocalCluster
from quorate.errors import QuorateError
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity
from tests.support.cluster.processes import running_cluster

CLIENTS = 12
OPERATIONS = 80


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", engine=engine) as made:
        yield made


async def work(client: RecordedClient, number: int, half_way: asyncio.Event) -> None:
    rng = Random(number)
    for step in range(OPERATIONS):
        if step == OPERATIONS // 2:
            half_way.set()
        key, value = f"k{rng.randrange(6)}", f"{number}-{step}"
        try:
            match rng.randrange(8):
                case 0 | 1:
                    await client.put(key, value, timeout=3)
                case 2:
                    await client.delete(key, timeout=3)
                case 3:
                    await client.compare_and_swap(key, expected=None, value=value, timeout=3)
                case 4:
                    await client.range(prefix="k", limit=2, timeout=3)
                case 5:
                    then = [commands.put(b"k0", value.encode()), commands.get(b"k1")]
                    await client.transaction([commands.absent(key.encode())], then, [commands.delete(key.encode())], timeout=3)
                case _:
                    await client.get(key, timeout=3)
        except QuorateError:
            continue  # the history has recorded the error


@pytest.mark.every_engine
@pytest.mark.failover
async def test_the_history_stays_linearizable_while_the_leader_is_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    leader = cluster.wait_leader()
    half_way = asyncio.Event()
    with Recorder(tmp_path / "history", now_ns=BootClock().now_ns, model="kv") as recorder:
        async with connect(cluster.endpoints) as client, asyncio.TaskGroup() as tasks:
            for number in range(CLIENTS):
                tasks.create_task(work(RecordedClient(client, recorder), number, half_way))
            await half_way.wait()
            await asyncio.to_thread(cluster.kill, leader)
    history = recorder.history()
    verdict = check(history, "kv")
    print(verdict.reason, verdict.facts)

    assert CLIENTS * OPERATIONS == len(history.operations)
    assert Validity.VALID is verdict.answer, verdict
