"""Every workload leaves a cluster that the run did not start as it found it, while the cluster's owner continues to use it."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import connect
from quorate.clock import BootClock
from quorate.cluster.client import Client
from quorate.cluster.kv_api import commands
from quorate.cluster.local import LocalCluster
from quorate.errors import QuorateError
from quorate.tasks import cancel_all
from quorate.testkit.chaos import record
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON
from quorate.testkit.chaos.run import INTERRUPTED
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads import ETCD, available, named
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity
from quorate.transactions.application.core.keys import GroupKeys
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.records import began_ms
from quorate.transactions.model.resources import BranchId
from tests.support.cluster.processes import wait_complete
from tests.support.runs import until_acknowledged
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.timeout(400)

HOUR_S = 3_600
BUSY_KEY = b"orders/latest"
SCENARIO = """\
name: brief
doc: The leader is killed, which breaks the clients' connections. The load lasts long enough for every workload to want a compaction.
duration: 13s
load: {clients: 12, timeout: 3s}
schedule: [{at: 0s, for: 1s, fault: kill leader}, {at: 3s, for: 10s, fault: duplicate 5%}]
"""


class Owner:
    """The application that owns the cluster. It has keys with a history, a lease, and a transaction with a prepared branch."""

    def __init__(self, cluster: LocalCluster, client: Client) -> None:
        self.cluster = cluster
        self.client = client
        self.log = Administration(client)

    async def store(self) -> None:
        client = self.client
        await client.put("greeting", "hello")
        await client.put("greeting", "goodbye")
        await client.put("presence", "", lease=await client.lease(ttl=HOUR_S))
        for prefix in ("", "_quorate/lock/", "_quorate/semaphore/", "_quorate/queue/"):
            await client.put(f"{prefix}chaos/0000aaaa/0", "another run's")
        gid = await self.log.begin_without_caller(lasts=HOUR_S)
        prepare = commands.prepare(str(BranchId(self.log.id, gid, "keys.default")), began_ms(gid), [], [], [(b"invoice", b"1", 0)])
        await client.propose(commands.encode(prepare), timeout=PATIENCE_S)

    async def write(self) -> None:
        with suppress(QuorateError):
            await self.client.put(BUSY_KEY, "")

    async def contents(self) -> dict[str, object]:
        client = self.client
        groups = [client.group(name) for name in (await client.status()).groups if not name.startswith("_")]
        ranges = [await group.range(*bounds) for group in groups for bounds in (("", "invoice"), ("invoice\0", ""))]
        return {
            "keys": sorted(item for found in ranges for item in found.items if item.key != BUSY_KEY),
            "history": await client.get("greeting", revision=(await client.get("greeting")).create_revision),
            "leases": (await client.leases()).ids,
            "transactions": [each async for each in self.log.unfinished()],
            "prepared": await GroupKeys("default", lambda: client).prepared(),
        }


@pytest.fixture
def groups() -> dict[str, object]:
    """The groups besides the default one. The Compose cluster has none."""
    return {}


@pytest.fixture
async def owner(tmp_path: Path, groups: dict[str, object]) -> AsyncIterator[Owner]:
    with LocalCluster.create(tmp_path / "cluster", settings={**FAULTS_ON, "groups": groups}, proxied=True) as cluster:
        cluster.enable_etcd()
        cluster.start()
        wait_complete(cluster)
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            made = Owner(cluster, client)
            await made.store()
            writing = asyncio.create_task(until(made.write, patience_s=HOUR_S))
            yield made
            await cancel_all(writing)


async def start_run(owner: Owner, folder: Path, workload: str) -> asyncio.subprocess.Process:
    (folder / "brief.yaml").write_text(SCENARIO)
    words = ["chaos", "run", folder / "brief.yaml", "--workload", workload, "--seed", "1", "--out", folder / "out"]
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "quorate.cli.main", *words, "--data", owner.cluster.directory.path, stdout=PIPE, stderr=PIPE
    )


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize("ending", ["finished", "interrupted"])
@pytest.mark.parametrize("workload", [*available(), ETCD])
async def test_a_run_leaves_the_cluster_as_it_found_it(owner: Owner, tmp_path: Path, workload: str, ending: str) -> None:
    before = await owner.contents()
    child = await start_run(owner, tmp_path, workload)
    async for line in child.stderr:
        print(line.decode(), end="")
        if ending == "interrupted" and line.startswith((b"duplicate", b"removing")):
            child.send_signal(signal.SIGINT)
    await child.communicate()
    made = record.read(tmp_path / "out/run.json")

    assert before == await owner.contents()
    assert made.counts.operations and not [reason for reason in made.reasons if "removed" in reason]
    assert (ending == "interrupted") == (INTERRUPTED in made.reasons)
    if ending == "finished":
        assert {Validity.VALID} == {check.answer for check in made.checks}, made.reasons
        assert made.convergence, made.reasons


@pytest.mark.parametrize("groups", [{"savings": {}}])
async def test_a_run_that_is_interrupted_while_it_opens_accounts_removes_them_from_every_group(owner: Owner, tmp_path: Path) -> None:
    before = await owner.contents()
    child = await start_run(owner, tmp_path, "transactions")

    async def has_accounts() -> bool:
        return bool((await owner.client.group("savings").range(prefix="chaos/")).items)

    await until(has_accounts, "the run has opened an account", patience_s=3 * PATIENCE_S)
    child.send_signal(signal.SIGINT)
    await child.communicate()

    assert before == await owner.contents()


async def test_transactions_that_no_application_could_finish_are_ended(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck(named("transactions-tcc")):
        program = "tests.full.transactions.faulty_application"
        owns_cluster = False

        @classmethod
        def databases(cls) -> dict[str, str]:
            return {"sqlite1": "", "sqlite2": ""}

    monkeypatch.setenv("FAULT", "cannot confirm")
    monkeypatch.setattr("quorate.testkit.chaos.workloads.transactions.workload.DRAIN_S_MAX", 0.1)
    before, clock = await owner.contents(), BootClock()
    addresses = {name: owner.cluster.client_address(name) for name in owner.cluster.names}
    async with Stuck(Load(clients=2), addresses, Recorder(now_ns=clock.now_ns), clock, 1) as workload:
        workload.start()
        await until_acknowledged(workload, 5)
    assert before["transactions"] != (await owner.contents())["transactions"]
    await workload.clean_up()

    assert before == await owner.contents()
