"""The removal of a run's data from a cluster that it did not start. tests/full has the complete runs of every workload."""

import pytest

from quorate import connect
from quorate.clock import BootClock
from quorate.errors import Unavailable
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads import ETCD, available, leftovers, named
from quorate.testkit.chaos.workloads.workload import Workload
from quorate.testkit.checkers.histories.recorder import Recorder
from tests.support.cluster.client.fake import FakeCluster
from tests.support.ports import reserved_port
from tests.support.runs import until_acknowledged
from tests.support.waiting import PATIENCE_S


def guest(name: str, address: str) -> Workload:
    clock = BootClock()
    workload = named(name)(Load(clients=2, rate=6_000, timeout_s=PATIENCE_S), {"n1": address}, Recorder(now_ns=clock.now_ns), clock, 1)
    workload.owns_cluster = False
    return workload


async def test_the_default_workload_removes_only_its_keys_and_keeps_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "BULK_KEYS", 1)
    async with FakeCluster("n1") as cluster, connect(address := cluster.nodes["n1"].address) as client:
        first = await client.put("chaos/theory", "old")
        await client.put("chaos/theory", "new")
        async with guest("keys", address) as workload:
            for count in (30, 60):  # On a cluster of its own, the workload compacts when it is resumed.
                workload.start()
                await until_acknowledged(workload, count)
                await workload.stop()
        await workload.clean_up()

        assert [b"chaos/theory"] == [item.key for item in (await client.range()).items]
        assert "old" == (await client.get("chaos/theory", revision=first.revision)).text


@pytest.mark.parametrize("name", [*available(), ETCD])
async def test_a_removal_that_fails_names_what_is_left(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "REMOVAL_S_MAX", 0.02)
    with pytest.raises(Unavailable, match=r"the keys under \S*chaos/[0-9a-f]{8}/ .*could not be removed"):
        await guest(name, f"127.0.0.1:{reserved_port()}").clean_up()
