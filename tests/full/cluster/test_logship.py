"""Log shipping on real nodes: what works without a failover, what a manual promotion loses, and that the checker finds it."""

import asyncio
import io
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path
from random import Random

import aiohttp
import pytest

from quorate import connect
from quorate.cli.invocation import Invocation
from quorate.cli.main import main
from quorate.clock import BootClock
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_range
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError
from quorate.protocols.core import ForcePrimary
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload

CLIENTS = 6
KEYS = 4
AFTER_THE_CUT = 60
"""Acknowledged writes that no replica receives."""


@pytest.fixture(params=["semisync", "async"])
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine="logship", settings={"logship": {"mode": request.param}}) as made:
        yield made


def values(cluster: LocalCluster, name: str, prefix: bytes) -> dict[str, str]:
    """Returns the values that this particular node has applied."""
    query = commands.encode(commands.range(*commands.prefix(prefix)))
    answer = cluster.call(name, "query", "default", int(Consistency.LOCAL), query, timeout_s=PATIENCE_S)
    assert isinstance(answer, bytes)
    return {item.key.decode(): item.value.decode() for item in decode_range(answer).items}


async def until_applied(cluster: LocalCluster, name: str, key: str) -> None:
    """Waits until the node responds and its local state has the key."""
    await asyncio.to_thread(cluster.wait_ready, name)
    await until(lambda: key in values(cluster, name, key.encode()), f"{name} has applied {key}", blocking=True)


async def test_the_whole_service_works_without_a_promotion(cluster: LocalCluster) -> None:
    primary = await asyncio.to_thread(cluster.wait_leader)
    replica = next(name for name in cluster.names if name != primary)
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client, Workload(cluster.endpoints) as load:
        async with client.watch(prefix="jobs/") as changes, client.lease(ttl=30) as lease:
            await client.put("jobs/1", "paint", lease=lease)
            assert b"jobs/1" == (await anext(changes)).key
        then = await client.transaction([commands.absent(b"jobs/1")], [commands.put(b"jobs/2", b"dry")], [])
        assert then.succeeded
        await load.progress(200)

        # A replica is down meanwhile, and catches up.
        await asyncio.to_thread(cluster.kill, replica)
        await load.progress(200)
        await client.put("while-away", "yes")
        cluster.start()
        await until_applied(cluster, replica, "while-away")

        # The primary dies, nobody is promoted, and it is the primary again.
        await load.progress(100)
        await asyncio.to_thread(cluster.kill, primary)
        cluster.start()
        assert primary == await asyncio.to_thread(cluster.wait_leader)
        await load.progress(100)

        # Another node takes over gracefully.
        await client.transfer_leadership(to=replica)
        assert replica == await asyncio.to_thread(cluster.wait_leader, other_than=primary)
        await load.progress(100)
        await load.stop()

        assert [] == await load.verify()


async def work(client: RecordedClient, number: int, acknowledged: list[str], over: asyncio.Event) -> None:
    """Writes and reads until the test stops it."""
    rng = Random(number)
    step = 0
    while not over.is_set():
        step += 1
        key, value = f"k{rng.randrange(KEYS)}", f"{number}-{step}"
        try:
            if rng.randrange(3):
                await client.put(key, value, timeout=2)
                acknowledged.append(value)
            else:
                await client.get(key, timeout=2)
        except QuorateError:
            continue  # the history has recorded the error


async def cut_off(cluster: LocalCluster, node: str) -> None:
    """Isolates a node from its peers in both directions. Clients can still reach it."""
    proxy = cluster.record.proxy
    assert proxy is not None
    faults = {"id": "alone", "ttl_s": 120, "seed": 1, "faults": [{"shape": {"kind": "isolate", "node": node}}]}
    async with aiohttp.ClientSession(f"http://{proxy.control}") as session, session.put("/faults", json=faults) as response:
        assert 200 == response.status, await response.text()


async def heal(cluster: LocalCluster) -> None:
    proxy = cluster.record.proxy
    assert proxy is not None
    async with aiohttp.ClientSession(f"http://{proxy.control}") as session, session.post("/heal", json={}) as response:
        assert 200 == response.status, await response.text()


def promote_by_hand(cluster: LocalCluster, node: str) -> str:
    """Promotes a node through the command line."""
    reported = io.StringIO()
    with redirect_stdout(reported):
        invocation = Invocation(environment={"QUORATE_ENDPOINTS": cluster.endpoints, "HOME": str(cluster.directory.path)})
        code = main(["member", "promote-by-hand", node, "--lose-writes"], invocation=invocation)
    assert 0 == code, reported.getvalue()
    return reported.getvalue()


@pytest.mark.parametrize(("frozen", "dropped"), [(False, "errant truncated"), (True, "started over")])
async def test_acknowledged_writes_are_lost_by_a_manual_failover_and_the_checker_finds_it(
    tmp_path: Path, frozen: bool, dropped: str
) -> None:
    """1. Clients write to the primary and read from it. 2. It is isolated from its replicas, acknowledges more writes, and may take a
    snapshot of them. 3. It is killed under load. 4. A replica is promoted manually. 5. Clients keep reading. 6. The former primary returns
    and discards those writes: it truncates its log, or starts from scratch if its snapshot contains them.
    """
    settings = {"log": {"keep_mib": 0}}
    with running_cluster(tmp_path / "cluster", engine="logship", settings=settings, proxied=True) as cluster:
        primary = await asyncio.to_thread(cluster.wait_leader)
        heir = next(name for name in cluster.names if name != primary)
        acknowledged: list[str] = []
        over = asyncio.Event()
        with Recorder(tmp_path / "history", now_ns=BootClock().now_ns, model="kv") as recorder:
            async with connect(cluster.endpoints) as client:
                clients = [RecordedClient(client, recorder) for _ in range(CLIENTS)]
                tasks = [asyncio.create_task(work(one, number, acknowledged, over)) for number, one in enumerate(clients)]
                await until(lambda: len(acknowledged) >= 100, "writes are acknowledged", blocking=True)
                await cut_off(cluster, primary)
                shipped = len(acknowledged) + CLIENTS
                await until(
                    lambda: len(acknowledged) >= shipped + AFTER_THE_CUT, "writes are acknowledged by the primary alone", blocking=True
                )
                if frozen:
                    await asyncio.to_thread(cluster.call, primary, "snapshot", "default", timeout_s=PATIENCE_S)
                    # Writes that are acknowledged now follow the snapshot's mark in the log.
                    marked = len(acknowledged) + 2 * CLIENTS
                    await until(lambda: len(acknowledged) > marked, "writes are acknowledged after the snapshot", blocking=True)
                await asyncio.to_thread(cluster.kill, primary)
                over.set()
                await asyncio.gather(*tasks)
            output = await asyncio.to_thread(promote_by_hand, cluster, heir)
            async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
                recorded = RecordedClient(client, recorder)
                for number in range(KEYS):
                    await recorded.get(f"k{number}")
        verdict = check(recorder.history(), "kv")
        print(verdict.reason, verdict.facts)

        assert f"{heir} is now the primary" in output
        assert not set(values(cluster, heir, b"k").values()) & set(acknowledged[shipped:])
        assert Validity.INVALID is verdict.answer, verdict

        await heal(cluster)
        cluster.start()
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            await client.put("after", "yes")
        await until_applied(cluster, primary, "after")
        assert "LOSES ACKNOWLEDGED WRITES" in cluster.log_path(heir).read_text()
        assert dropped in cluster.log_path(primary).read_text()
        assert not set(values(cluster, primary, b"k").values()) & set(acknowledged[shipped:])


async def test_only_log_shipping_supports_manual_promotion(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1) as cluster:
        async with connect(cluster.endpoints) as client:
            with pytest.raises(QuorateError, match="n1 runs raft, which elects its leader automatically"):
                await client.reconfigure(ForcePrimary("n1"), timeout=10)
