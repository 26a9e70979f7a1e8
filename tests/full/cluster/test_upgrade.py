"""Rolling upgrades with the real code of the release before this one."""

import asyncio
from pathlib import Path

import pytest

from quorate import ChangeRefused, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP, FIRST_OWN_GROUPS
from tests.support.older_release import install_older_release
from tests.support.terminal import Terminal
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload

pytestmark = [pytest.mark.failover, pytest.mark.timeout(300)]


@pytest.fixture
def older(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install_older_release(tmp_path_factory.mktemp("older"))


def states(quorate: Terminal) -> list[str]:
    return [member["state"] for member in quorate.json("upgrade", "status")["members"]]


def hosts(cluster: LocalCluster, *groups: str) -> bool:
    """Whether exactly these work on every node."""
    working = [
        status and {name for name, group in status.groups.items() if group.leader and group.role != "failed"}
        for status in cluster.statuses().values()
    ]
    return all({DEFAULT_GROUP, *groups} == each for each in working)


async def test_up_and_back_and_up_again_under_load(tmp_path: Path, engine: str, older: dict[str, str]) -> None:
    """Each node leads after its restart, and starts from snapshots that the other release wrote."""
    quorate = Terminal(tmp_path)

    async def restart(name: str, release: dict[str, str] | None = None) -> None:
        for group in cluster.status(name, timeout_s=PATIENCE_S).groups:
            await client.group(group).snapshot(cluster.client_address(name))
        await asyncio.to_thread(cluster.stop, name)
        cluster.start(name, environment=release)
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), f"{name} takes part", blocking=True)
        await until(lambda: cluster.leader() == name or not quorate("leader", "transfer", name).code, f"{name} leads", blocking=True)
        await client.put("leader", name)  # so that this client knows it
        await load.progress(50)

    with LocalCluster.create(tmp_path, engine=engine, settings={"log": {"segment_mib": 1}}) as cluster:
        cluster.start(environment=older)
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "the older release serves", patience_s=90, blocking=True)
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client, Workload(cluster.endpoints, writers=2, readers=1) as load:
            assert 5 == (await asyncio.to_thread(quorate, "upgrade", "finish")).code
            await restart("n1")
            assert ["may go back", "older release", "older release"] == await asyncio.to_thread(states, quorate)
            await restart("n2")
            with pytest.raises(ChangeRefused, match="n3 runs the older release"):
                await client.call("finish_upgrade")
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
        assert "format version 3, this program knows up to 2" in cluster.log_path("n1").read_text()


async def test_a_cluster_that_begins_with_both_releases_is_not_finished(tmp_path: Path, older: dict[str, str]) -> None:
    with LocalCluster.create(tmp_path, nodes=2) as cluster:
        cluster.start("n1", environment=older)
        cluster.start("n2")
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "both serve", patience_s=90, blocking=True)

        assert ["older release", "may go back"] == states(Terminal(tmp_path))
