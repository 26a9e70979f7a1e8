"""Rolling upgrades with the real code of the previous release, and offline upgrades with that of the earlier ones."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from quorate import ChangeRefused, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import identity_of
from quorate.cluster.replicated_log import COMMANDS_VERSION, DEFAULT_GROUP, FIRST_OWN_GROUPS
from quorate.cluster.storage.metadata import FORMAT
from quorate.transactions import Coordinator
from tests.support.documentation.tours import Tour
from tests.support.older_release import LATEST_RELEASE, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, install_older_release
from tests.support.terminal import Terminal
from tests.support.upgrades import hosts, older_program, states
from tests.support.waiting import PATIENCE_S, until, wait_until
from tests.support.workload import Workload

pytestmark = [pytest.mark.failover, pytest.mark.timeout(300)]

CONCURRENT_WRITES = 40
LATEST_FORMAT = 7
EARLIER_RELEASES = RELEASE_0_5, RELEASE_0_4, RELEASE_0_3, RELEASE_0_2
OLDER_LOAD = """
import asyncio, json, sys
import quorate
from tests.support.workload import Workload

async def main():
    async with Workload(sys.argv[1], writers=4, readers=1, place=1_000) as load:
        await load.progress(1)
        print(quorate.__file__, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await load.progress(50)
    print(json.dumps({"failed_count": len(load.counters) - load.writers, "violations": await load.verify()}))

asyncio.run(main())
"""
EMBEDDED = """
import asyncio, sys
import quorate

async def main():
    async with quorate.embedded(sys.argv[1]) as client:
        await client.put("x", "1")

asyncio.run(main())
"""


@pytest.fixture
def older(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install_older_release(tmp_path_factory.mktemp("older"))


def run_older(older: dict[str, str], *words: str) -> None:
    subprocess.run([sys.executable, "-P", "-m", "quorate.cli.main", *words], env=os.environ | older, check=True, timeout=2 * PATIENCE_S)


def formats(cluster: LocalCluster) -> list[int]:
    return [json.loads((cluster.directory.data_path(name) / "identity.json").read_text())["format"] for name in cluster.names]


@asynccontextmanager
async def older_load(endpoints: str, older: dict[str, str]) -> AsyncIterator[None]:
    """Runs a workload with the client of the older release during the block, and then verifies it."""
    async with older_program(OLDER_LOAD, older, endpoints) as program:
        yield
        program.stdin.close()
        report, _ = await program.communicate()
    assert {"failed_count": 0, "violations": []} == json.loads(report)


@pytest.mark.every_engine
async def test_a_cluster_is_upgraded_downgraded_and_upgraded_again_under_load(tmp_path: Path, engine: str, older: dict[str, str]) -> None:
    """Each node leads after its restart, and starts from snapshots that the other release wrote."""
    quorate = Terminal(tmp_path)

    async def restart(name: str, release: dict[str, str] | None = None) -> None:
        for group in cluster.status(name, timeout_s=PATIENCE_S).groups:
            await client.group(group).snapshot(cluster.client_address(name))
        await asyncio.to_thread(cluster.stop, name)
        cluster.start(name, environment=release)
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), f"{name} takes part", blocking=True)
        await until(lambda: cluster.leader() == name or not quorate("leader", "transfer", name).code, f"{name} leads", blocking=True)
        await client.put("leader", name)
        await load.progress(50)

    with LocalCluster.create(tmp_path, engine=engine, settings={"log": {"segment_mib": 1}}) as cluster:
        cluster.start(environment=older)
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "the older release serves", patience_s=90, blocking=True)
        async with (
            connect(cluster.endpoints, timeout=PATIENCE_S) as client,
            Workload(cluster.endpoints, writers=4, readers=1) as load,
            older_load(cluster.endpoints, older),
        ):
            refused = await asyncio.to_thread(quorate, "upgrade", "finish")
            assert (5, True) == (refused.code, "upgrade status` shows" in refused.err), refused.err
            await restart("n1")
            assert ["may go back", "older release", "older release"] == await asyncio.to_thread(states, quorate)
            await restart("n2")
            with pytest.raises(ChangeRefused, match="n3 runs the older release"):
                await asyncio.to_thread(cluster.call, "n2", "finish_upgrade", timeout_s=PATIENCE_S)
            await restart("n3")
            for name in cluster.names:
                await restart(name, older)
            assert ["older release"] * 3 == await asyncio.to_thread(states, quorate)
            for name in cluster.names:
                await restart(name)

            assert {"finished": True} == await asyncio.to_thread(quorate.json, "upgrade", "finish")
            await until(
                lambda: ["finished"] * 3 == states(quorate) and hosts(cluster, *FIRST_OWN_GROUPS), "all have finished", blocking=True
            )
            await load.progress(50)
            assert load.writers == len(load.counters), "a write failed"
        assert [] == await load.verify()

        cluster.kill("n1")
        cluster.start("n1", environment=older)
        await until(lambda: cluster.exit_code("n1") is not None, "the older release refuses the data", blocking=True)
        assert f"format version {FORMAT}" in cluster.log_path("n1").read_text()


async def test_a_client_gets_batches_as_in_the_older_release_and_the_logs_stay_readable_until_the_finish(
    tmp_path: Path, older: dict[str, str]
) -> None:
    """The node takes no snapshot, so each release replays all entries that the other release has written."""

    async def entry_count_with(release: dict[str, str] | None) -> int:
        """Restarts the node with a release, unless it is None, and counts the log entries of a number of concurrent writes."""
        if release is not None:
            await asyncio.to_thread(cluster.stop, "n1")
            cluster.start(environment=release)
            await until(lambda: hosts(cluster, "orders", *FIRST_OWN_GROUPS), "the node serves", patience_s=90, blocking=True)
        await client.put("connection", "opened")
        before = (await client.status()).groups[DEFAULT_GROUP].last
        await asyncio.gather(*(client.put(f"key-{number}", "value") for number in range(CONCURRENT_WRITES)))
        count = (await client.status()).groups[DEFAULT_GROUP].last - before
        await asyncio.gather(*map(transact, range(4)))
        return count

    async def transact(number: int) -> None:
        async with coordinator.begin(timeout=PATIENCE_S):
            await keys.put(f"one-{number}", "value")
            await orders.put(f"other-{number}", "value")

    with LocalCluster.create(tmp_path, nodes=1, settings={"groups": ["orders"]}) as cluster:
        cluster.start(environment=older)
        coordinator = Coordinator(cluster.endpoints)
        keys, orders = coordinator.keys(), coordinator.keys("orders")
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client, coordinator:
            for release in (None, {}, older, {}):
                count = await entry_count_with(release)
                assert count < CONCURRENT_WRITES / 2
            await client.call("finish_upgrade")
            assert await entry_count_with(None) < CONCURRENT_WRITES / 2
            assert 5 == (await client.get("key-0")).version == (await client.group("orders").get("other-0")).version


async def test_a_cluster_formed_from_both_releases_has_an_unfinished_upgrade(tmp_path: Path, older: dict[str, str]) -> None:
    with LocalCluster.create(tmp_path, nodes=2) as cluster:
        cluster.start("n1", environment=older)
        cluster.start("n2")
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "both serve", patience_s=90, blocking=True)
        await until(lambda: (status := cluster.statuses()["n2"]) and status.ready, "n2 is ready", blocking=True)

        assert ["older release", "may go back"] == states(Terminal(tmp_path))
        assert [LATEST_FORMAT] * 2 == formats(cluster)
        assert "An upgrade is not finished" in Terminal(tmp_path)("status").out


async def test_the_older_release_cannot_join_after_the_finish(tmp_path: Path, older: dict[str, str]) -> None:
    with LocalCluster.create(tmp_path) as cluster:
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)
        cluster.kill("n3")
        cluster.wipe("n3")
        cluster.start("n3", environment=older)

        await until(lambda: "has finished its upgrade" in cluster.log_path("n3").read_text(), "n3 is refused", blocking=True)


async def test_release_0_5_cannot_join_a_cluster_that_is_being_upgraded_from_the_latest_release(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "nodes") as cluster:
        for release in (install_older_release(tmp_path / "latest"), None):
            cluster.start(environment=release)
            cluster.wait_ready(timeout_s=PATIENCE_S)
            cluster.stop(*cluster.names)
        cluster.wipe("n3")
        cluster.start("n1", "n2")
        cluster.start("n3", environment=install_older_release(tmp_path / "older", RELEASE_0_5))

        await until(lambda: "upgrade to 0.6.0 first" in cluster.log_path("n3").read_text(), "n3 is refused", blocking=True)
        assert [LATEST_FORMAT] * 2 == formats(cluster)[:2]


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize(("commits", "stored_format"), [(("512c06d", RELEASE_0_2), 2), ((RELEASE_0_2,), 3)])
async def test_a_cluster_that_never_finished_its_earlier_upgrades_rolls_back_and_forth_and_finishes_all(
    tmp_path: Path, older: dict[str, str], commits: tuple[str, ...], stored_format: int
) -> None:

    async def roll(release: dict[str, str]) -> None:
        for name in cluster.names:
            await asyncio.to_thread(cluster.stop, name)
            cluster.start(name, environment=release)
            await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), f"{name} takes part", patience_s=90, blocking=True)
            await load.progress(20)

    with LocalCluster.create(tmp_path / "nodes") as cluster:
        for release in (*(install_older_release(tmp_path / commit, commit) for commit in commits), older):
            cluster.stop(*cluster.names)
            cluster.start(environment=release)
            await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "the release serves", patience_s=90, blocking=True)
        async with Workload(cluster.endpoints, writers=4, readers=1) as load:
            for release in ({}, older, {}):
                await roll(release)
            assert [stored_format] * 3 == formats(cluster)
            assert {"finished": True} == await asyncio.to_thread(Terminal(tmp_path / "nodes").json, "upgrade", "finish")
            await until(lambda: [FORMAT] * 3 == formats(cluster), "all have finished")
            await load.progress(20)
        assert [] == await load.verify()


def test_users_and_backups_work_before_the_finish_and_after_a_downgrade(tmp_path: Path, older: dict[str, str]) -> None:
    def start(release: dict[str, str]) -> None:
        cluster.start(environment=release)
        cluster.wait_ready(timeout_s=PATIENCE_S)

    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.secure()
        tour, tls = Tour(tmp_path), cluster.directory.certificates_path
        tour.environment |= {"QUORATE_ENDPOINTS": cluster.endpoints, "QUORATE_AUTHORITY": f"{tls}/authority.pem"}
        tour.environment["QUORATE_CERTIFICATE"] = f"{tls}/admin.pem"
        old_restore = f"PYTHONPATH={older['PYTHONPATH']} {sys.executable} -P -m quorate.cli.main restore"
        config = cluster.directory.config_path("n1")
        start(older)
        tour.run("quorate role allow ops operate", codes=[0])
        cluster.stop("n1")
        start({})
        tour.run("quorate user add ada --role ops && quorate put x 1 && quorate backup before", codes=[0])
        cluster.stop("n1")
        start(older)
        assert "ada" in tour.run("quorate user list", codes=[0])
        cluster.stop("n1")
        start({})
        tour.run("quorate upgrade finish && quorate backup after", codes=[0])
        cluster.stop("n1")
        cluster.wipe("n1")

        assert f"version {COMMANDS_VERSION}" in tour.run(f"! {old_restore} after --config {config}", codes=[0])
        tour.run(f"{old_restore} before --config {config}", codes=[0])
        start(older)
        assert "1" == tour.run("quorate get x", codes=[0])
        assert "ada" in tour.run("quorate user list", codes=[0])


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize("commit", EARLIER_RELEASES)
def test_an_earlier_release_is_refused_by_name_and_its_data_opens_after_an_offline_upgrade(tmp_path: Path, commit: str) -> None:
    environment, quorate = install_older_release(tmp_path / "older", commit), Terminal(tmp_path / "nodes")
    with LocalCluster.create(tmp_path / "nodes") as cluster:
        cluster.start(environment=environment)
        cluster.wait_ready(timeout_s=PATIENCE_S)
        run_older(environment, "put", "old", "value", "--endpoints", cluster.endpoints, "--timeout", "60")
        assert "runs a release before 0.6.0" in quorate("get", "old", "--timeout", "2").err
        assert "cannot work with the release of n1, n2, n3" in quorate("status").out
        cluster.restart("n1")
        wait_until(lambda: "The release on n2, n3 does not allow" in quorate("upgrade", "status").out, "the older members are named")

        cluster.stop(*cluster.names)
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)

        assert {"finished": True} == quorate.json("upgrade", "finish")
        assert "value" == quorate("get", "old").out.strip()


def test_this_release_stops_a_local_cluster_that_the_previous_one_started(tmp_path: Path, older: dict[str, str]) -> None:
    run_older(older, "up", "--detach", "--proxy", "--data", str(tmp_path))
    cluster = LocalCluster.open(tmp_path, attached=False)
    pids = [*(node.pid for node in cluster.record.nodes.values()), cluster.record.proxy.pid]
    try:
        assert all(map(identity_of, pids))
    finally:
        assert 0 == Terminal(tmp_path)("down").code

    assert not any(map(identity_of, pids))


@pytest.mark.parametrize("commit", [LATEST_RELEASE, *EARLIER_RELEASES])
def test_an_embedded_node_finishes_its_own_upgrade(tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, commit: str) -> None:
    stored_formats = []
    for release in (install_older_release(tmp_path_factory.mktemp("older"), commit), {}):
        subprocess.run([sys.executable, "-P", "-c", EMBEDDED, tmp_path], env=os.environ | release, check=True, timeout=PATIENCE_S)
        stored_formats.append(json.loads((tmp_path / "identity.json").read_text())["format"])

    assert stored_formats[0] < stored_formats[1] == FORMAT
