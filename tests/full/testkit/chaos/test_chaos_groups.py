"""On a cluster with several groups, membership faults and healing apply to all groups."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import until

GROUPS = ("default", "orders")


@pytest.fixture(params=["raft"])
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine=request.param, settings={"groups": {"orders": {}}}) as made:
        yield made


async def voters(cluster: LocalCluster) -> dict[str, frozenset[str]]:
    """Returns the voters of each group according to its leader."""
    async with connect(cluster.endpoints) as client:
        return {name: frozenset([member.name for member in await client.group(name).members() if member.voter]) for name in GROUPS}


async def test_a_member_is_removed_from_every_group_and_healing_adds_it_back_to_each(cluster: LocalCluster) -> None:
    """1. A fault removes the member and is ended. 2. The member is missing from only one other group, which only healing detects."""
    everybody = dict.fromkeys(GROUPS, frozenset({"n1", "n2", "n3"}))
    async with FaultInjector(cluster) as injector:
        injection = await injector.begin(parse("remove n3"))
        assert dict.fromkeys(GROUPS, frozenset({"n1", "n2"})) == await voters(cluster)
        await injector.end(injection)
        await injector.heal()
        assert everybody == await voters(cluster)

        async with connect(cluster.endpoints) as client:
            await client.group("orders").remove_member("n2")
        healed = await injector.heal()

    assert (True, ["n2"]) == (healed.healed, list(dict.fromkeys(healed.rejoined)))
    assert everybody == await voters(cluster)


def holds_something(cluster: LocalCluster, name: str) -> bool:
    replies = cluster.statuses()[name]
    return replies is not None and all(replies.groups[group].last > 0 for group in GROUPS)


@pytest.mark.parametrize("cluster", ["logship"], indirect=True)
async def test_a_primary_is_promoted_manually_in_every_group(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints) as client:
        for name in GROUPS:
            await client.group(name).put("x", "1")
    await until(lambda: holds_something(cluster, "n3"), "the writes are shipped to n3", blocking=True)
    async with FaultInjector(cluster) as injector:
        await injector.begin(parse("promote-by-hand n3"))
    await asyncio.to_thread(cluster.wait_ready)
    async with connect(cluster.endpoints) as client:
        leaders = {name: (await client.status("n3")).groups[name].leader for name in GROUPS}

    assert dict.fromkeys(GROUPS, "n3") == leaders
