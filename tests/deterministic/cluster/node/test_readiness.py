"""Ready means caught up with the leader of every group: whole nodes of every engine, in virtual time."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cluster.client import Client
from quorate.cluster.config.settings import UNSAFE
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.settings import CONSENSUS, QUIET, RunSettings
from tests.deterministic.cluster.node.steps import GROUP, LIMIT, do, install_words

__all__ = ["install_words"]

# Raft and log shipping take different paths through the code; the other engines differ from Raft only in how they catch up.
EVERY_ENGINE = pytest.mark.parametrize(
    "engine", [pytest.param(engine, marks=() if engine in ("raft", *UNSAFE) else pytest.mark.full) for engine in ENGINES]
)
SLOW = replace(QUIET, delay_ns=20 * MILLISECOND)
"""Catching up takes several round trips, between which a node knows its leader but lacks entries."""


def is_ready(host: Host) -> bool:
    return host.node is not None and host.node.is_serving


@contextmanager
def ready_cluster(settings: RunSettings) -> Iterator[tuple[SimulatedCluster, Client, Host]]:
    """A cluster whose members are ready, a client, and a follower of the default group."""
    with SimulatedCluster(1, settings) as cluster:
        cluster.start()
        members = list(cluster.hosts.values())[: settings.nodes]
        assert cluster.run_until(lambda: all(map(is_ready, members)), LIMIT)
        yield cluster, cluster.client("c1")[0], next(host for host in members if host.name != cluster.leader())


async def fill(client: Client) -> None:
    for number in range(12):
        await client.put(f"k{number}", bytes(200_000), timeout=20)


def links_of(cluster: SimulatedCluster, host: Host) -> list[tuple[str, str]]:
    return [pair for pair in cluster.links() if host.name in pair]


def applied(host: Host) -> dict[str, int]:
    assert host.node is not None
    return {group: replica.applier.index for group, replica in host.node.groups.items()}


def assert_ready_only_when_caught_up(cluster: SimulatedCluster, host: Host) -> None:
    others = [applied(other) for other in cluster.hosts.values() if other is not host]
    committed = {group: max(each[group] for each in others) for group in others[0]}
    cluster.set(links_of(cluster, host), SLOW)

    assert cluster.run_until(lambda: is_ready(host), LIMIT), host.node and host.node.ready()
    assert {} == {group: index for group, index in committed.items() if applied(host).get(group, -1) < index}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_new_cluster_is_ready_only_once_its_built_in_groups_have_leaders(engine: str) -> None:
    with SimulatedCluster(1, RunSettings(engine=engine)) as cluster:
        cluster.start()
        assert cluster.run_until(lambda: any(map(is_ready, cluster.hosts.values())), LIMIT)

        assert cluster.leader("_topics") and cluster.leader("_transactions")


@pytest.mark.exhaustive(keep=6)
@pytest.mark.full(keep=1)
@EVERY_ENGINE
@pytest.mark.parametrize("by", ["log", "snapshot"])
@pytest.mark.parametrize("group", ["default", pytest.param("g1", marks=pytest.mark.full)])
def test_a_restarted_node_is_ready_only_once_it_has_caught_up(engine: str, by: str, group: str) -> None:
    with SimulatedCluster(1, RunSettings(engine=engine, groups=1)) as cluster:
        for host in cluster.hosts.values():
            log = host.config.log.model_copy(update={"snapshot_mib": 1 if by == "snapshot" else 64})
            host.config = host.config.model_copy(update={"log": log})
        cluster.start()
        assert cluster.run_until(lambda: all(map(is_ready, cluster.hosts.values())), LIMIT)
        follower = next(host for host in cluster.hosts.values() if host.name != cluster.leader(group))
        follower.crash(power_loss=False)
        do(cluster, fill(cluster.client("c1")[0].group(group)))
        cluster.run_for(SECOND)
        follower.start()

        assert_ready_only_when_caught_up(cluster, follower)
        assert follower.node is not None and (by == "snapshot") == (follower.node.groups[group].snapshots.index > 0)


def test_a_node_that_is_behind_only_in_the_group_of_a_service_is_not_ready(install_words) -> None:
    async def fill_words() -> None:
        for _ in range(8):
            await client.group(GROUP).propose(b"w" * 200_000, timeout=20)

    install_words()
    with ready_cluster(RunSettings()) as (cluster, client, follower):
        assert cluster.run_until(cluster.has_converged, LIMIT)
        follower.crash(power_loss=False)
        do(cluster, fill_words())
        follower.start()

        assert_ready_only_when_caught_up(cluster, follower)


@EVERY_ENGINE
@pytest.mark.parametrize("promote", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_new_member_is_ready_only_once_it_has_caught_up_in_every_group(engine: str, promote: bool) -> None:
    with ready_cluster(RunSettings(engine=engine, joining=1)) as (cluster, client, _):
        new = cluster.hosts["n4"]
        do(cluster, fill(client))
        assert new.node is not None and not is_ready(new)
        for group in applied(cluster.hosts["n1"]):
            cluster.set(links_of(cluster, new), SLOW)
            assert not is_ready(new)
            do(cluster, client.group(group).add_member("n4", peer_address="n4:7000", client_address="n4:7001", promote=promote))

        assert_ready_only_when_caught_up(cluster, new)
        assert {promote} == {"n4" in replica.core.configuration.voters for replica in new.node.replicas}


@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
@pytest.mark.parametrize("promote", [True, False])
def test_a_node_that_was_added_only_to_the_default_group_is_ready_at_once(engine: str, promote: bool) -> None:
    with ready_cluster(RunSettings(engine=engine, joining=1)) as (cluster, client, _):
        do(cluster, client.add_member("n4", peer_address="n4:7000", client_address="n4:7001", promote=promote))

        assert cluster.run_until(lambda: is_ready(cluster.hosts["n4"]), 4 * SECOND)


@pytest.mark.full
def test_a_removal_that_has_not_reached_the_default_group_yet_is_not_undone() -> None:
    with ready_cluster(RunSettings()) as (cluster, client, _):
        leader = cluster.hosts[cluster.leader("_topics")]
        leaving = next(name for name in cluster.hosts if name != leader.name)
        do(cluster, client.group("_topics").remove_member(leaving))

        assert not cluster.run_until(lambda: leaving in leader.node.groups["_topics"].core.configuration.names, 9 * SECOND)


@pytest.mark.full
@pytest.mark.parametrize("engine", CONSENSUS)
def test_a_node_that_was_replaced_only_in_the_default_group_is_ready_at_once(engine: str) -> None:
    with ready_cluster(RunSettings(engine=engine)) as (cluster, client, follower):
        follower.crash(power_loss=False)
        follower.config = follower.config.model_copy(update={"data": Path("/empty")})
        follower.start()
        cluster.run_for(2 * SECOND)
        do(cluster, client.replace_member(follower.name, timeout=20))

        assert cluster.run_until(lambda: is_ready(follower), 4 * SECOND), follower.node and follower.node.ready()


@pytest.mark.exhaustive(keep=6)
@pytest.mark.full
@EVERY_ENGINE
@pytest.mark.parametrize("fault", ["cut off", "unheard", "paused"])
def test_a_follower_that_loses_contact_is_not_ready_until_it_has_caught_up_again(engine: str, fault: str) -> None:
    with ready_cluster(RunSettings(engine=engine)) as (cluster, client, follower):
        if fault == "paused":
            follower.pause()
        else:
            cluster.cut([pair for pair in links_of(cluster, follower) if fault == "cut off" or pair[0] == follower.name])
        do(cluster, fill(client))
        cluster.run_for(1500 * MILLISECOND if fault == "paused" else 4 * SECOND)

        assert not is_ready(follower)
        follower.resume()
        assert_ready_only_when_caught_up(cluster, follower)


@EVERY_ENGINE
def test_a_follower_that_stops_applying_stops_being_ready_although_it_hears_its_leader(engine: str) -> None:
    async def hold() -> None:
        async with replica.applier.paused():
            await released.wait()

    with ready_cluster(RunSettings(engine=engine)) as (cluster, client, follower):
        assert follower.node is not None and follower.process is not None
        replica, released = follower.node.groups["default"], asyncio.Event()
        follower.process.spawn(hold())
        do(cluster, client.put("x", "1"))

        assert cluster.run_until(lambda: not is_ready(follower), 4 * SECOND)
        assert "default: catching up with the leader" in follower.node.ready()[1]


@pytest.mark.full
@EVERY_ENGINE
def test_readiness_does_not_flap_under_steady_writes(engine: str) -> None:
    async def write() -> None:
        while True:
            await client.put("x", "1", timeout=20)
            await asyncio.sleep(0.02)

    with ready_cluster(RunSettings(engine=engine, rule=replace(QUIET, delay_ns=10 * MILLISECOND))) as (cluster, client, follower):
        writer = next(process for process in cluster.loop.processes if process.name == "c1")
        writing = [writer.spawn(write()) for _ in range(2)]

        assert not cluster.run_until(lambda: not all(map(is_ready, cluster.hosts.values())), 5 * SECOND)
        follower.crash(power_loss=False)
        follower.start()
        assert cluster.run_until(lambda: is_ready(follower), 5 * SECOND), "the writes do not have to stop for it to catch up"
        assert not any(task.done() for task in writing)


def test_the_rolling_restart_that_installs_a_service_is_not_blocked(install_words) -> None:
    with ready_cluster(RunSettings()) as (cluster, client, follower):
        install_words()
        follower.crash(power_loss=False)
        follower.start()
        assert cluster.run_until(lambda: is_ready(follower), LIMIT)
        do(cluster, client.transfer_leadership(to=follower.name))
        assert cluster.run_until(lambda: GROUP in applied(follower), LIMIT)

        assert cluster.run_until(lambda: is_ready(follower), LIMIT) and cluster.leader(GROUP) is None


def test_a_built_in_group_that_has_stopped_makes_the_node_unready() -> None:
    with ready_cluster(RunSettings(nodes=2)) as (_, _, follower):
        assert follower.node is not None
        follower.node.groups["_transactions"].fail(ValueError("broken"))

        assert (False, "_transactions: stopped: ValueError: broken") == follower.node.ready()


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", *UNSAFE])
def test_many_groups_take_turns_with_their_barriers(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_ready_again() -> bool:
        counts.append(sum(lag.is_in_flight for group, lag in follower.node.readiness._lags.items() if group != "default"))
        return is_ready(follower)

    monkeypatch.setattr("quorate.cluster.node.monitoring.readiness.BARRIERS_MAX", 3)
    counts: list[int] = []
    with ready_cluster(RunSettings(engine=engine, groups=10)) as (cluster, _, follower):
        follower.pause()
        cluster.run_for(1500 * MILLISECOND)
        follower.resume()

        assert cluster.run_until(is_ready_again, LIMIT)
        assert 3 == max(counts)


@pytest.mark.full
def test_a_barrier_that_completes_late_does_not_make_a_follower_ready() -> None:
    async def hold() -> None:
        async with follower.node.groups["default"].applier.paused():
            await asyncio.sleep(5)
            cluster.cut(links_of(cluster, follower))

    with ready_cluster(RunSettings()) as (cluster, client, follower):
        holding = follower.process.spawn(hold())
        do(cluster, client.put("x", "1"))
        assert cluster.run_until(holding.done, LIMIT)

        assert not cluster.run_until(lambda: is_ready(follower), SECOND)
