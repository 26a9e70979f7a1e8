"""The end of an upgrade, and the cluster id, on whole nodes in virtual time. The older code itself runs in tests/full."""

import asyncio

import pytest

from quorate import Queue
from quorate.cluster.kv_api.codes import EXCHANGE_JOBS
from quorate.cluster.kv_api.commands import encode, lease_grant_to
from quorate.cluster.kv_api.decoding import decode_lease_grant
from quorate.cluster.kv_api.limits import VALUE_BYTES_MAX
from quorate.cluster.replica.group_machine import VERSION, version_mark
from quorate.cluster.replicated_log import COMMANDS_VERSION, DEFAULT_GROUP, FIRST_COMMANDS_VERSION, FIRST_OWN_GROUPS
from quorate.cluster.wire.batches import BATCH
from quorate.errors import ChangeRefused, TooLarge, Unavailable
from quorate.primitives.coordination.queue.exchange import REFUSED_MS
from quorate.protocols.shared.sessions import COMMAND_OFFSET
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import (
    GROUP,
    LIMIT,
    allow_growth,
    do,
    install_words,  # noqa: F401
    is_quiet,
    logged,
    opened,
    removed,
    restart,
    unfinished_cluster,
    versions,
)
from tests.support.primitives.jobs import take_all

RELEASED_VERSIONS = {
    1: {DEFAULT_GROUP: 1},
    2: {DEFAULT_GROUP: 2},
    3: {DEFAULT_GROUP: 3, "_transactions": 1},
    4: {DEFAULT_GROUP: 4, "_transactions": 2, "_topics": 1},
    5: {DEFAULT_GROUP: 4, "_transactions": 3, "_topics": 1},
    6: {DEFAULT_GROUP: 4, "_transactions": 4, "_topics": 1},
}
"""The version of each group's state machine, if it is not 0, in the release with each earlier command version."""


def reported(cluster: SimulatedCluster, field: str) -> set[object]:
    return {host.node.identity()[field] for host in cluster.hosts.values() if host.node is not None}


@pytest.mark.parametrize("engine", [each if each == "raft" else pytest.param(each, marks=pytest.mark.full) for each in CONSENSUS])
def test_nothing_new_is_written_until_the_upgrade_is_finished_with_all_members(install_words, engine: str) -> None:  # noqa: F811
    install_words()
    with unfinished_cluster(RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        cluster.hosts["n3"].crash(power_loss=False)
        with pytest.raises(Unavailable, match=f"group '{GROUP}' cannot be created yet.*`quorate upgrade finish`"):
            do(cluster, client.group(GROUP).propose(b"word", timeout=2))
        with pytest.raises(ChangeRefused, match="n3 is not connected"):
            do(cluster, client.call("finish_upgrade"))
        assert {(group, FIRST_COMMANDS_VERSION) for group in (DEFAULT_GROUP, *FIRST_OWN_GROUPS)} == versions(cluster)
        assert {False} == reported(cluster, "upgrade_finished")
        cluster.hosts["n3"].start()
        cluster.run_for(SECOND)

        do(cluster, client.call("finish_upgrade"))
        restart(cluster)  # before the followers have applied it, and the new group is founded

        newest = {(group, COMMANDS_VERSION) for group in cluster.groups}
        assert cluster.run_until(lambda: is_quiet(cluster) and newest == versions(cluster), LIMIT)
        assert {True} == reported(cluster, "upgrade_finished")
        do(cluster, client.call("finish_upgrade"))


@pytest.mark.parametrize("earlier", [2, 3])
def test_a_cluster_keeps_its_version_and_its_features_until_the_finish(install_words, earlier: int) -> None:  # noqa: F811
    install_words()
    with unfinished_cluster(RunSettings(nodes=1, joining=1), earlier) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001"))
        do(cluster, client.group(GROUP).propose(b"word", timeout=20))
        decode_lease_grant(do(cluster, client.propose(encode(lease_grant_to(b"an owner", 60_000, id=0)), timeout=20)))
        assert cluster.run_until(lambda: is_quiet(cluster) and 2 == len([*cluster.replicas()]), LIMIT)

        assert {earlier} == {version for _, version in versions(cluster)}
        assert {earlier} == {host.node.opened.directory.commands_version for host in cluster.hosts.values()}
        assert {10} == reported(cluster, "oldest_protocol")
        assert {False} == reported(cluster, "upgrade_finished")
        do(cluster, client.call("finish_upgrade"))
        assert cluster.run_until(lambda: {COMMANDS_VERSION} == {version for _, version in versions(cluster)}, LIMIT)


@pytest.mark.parametrize("version", range(FIRST_COMMANDS_VERSION, COMMANDS_VERSION))
def test_every_version_marker_before_the_finish_is_one_that_the_earlier_release_writes(version: int) -> None:
    """After a restart, a leader proposes a marker before it has applied the markers that are already in its log."""
    with unfinished_cluster(RunSettings(nodes=1), version) as cluster:
        restart(cluster)
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)

        markers = {group: {data for data in logged(cluster, group) if data[0] == VERSION} for group in cluster.groups}
        assert {group: {version_mark(version, RELEASED_VERSIONS[version].get(group, 0))} for group in markers} == markers


def test_a_cluster_of_version_3_has_batches_and_large_values_before_the_finish() -> None:
    async def write() -> None:
        await asyncio.gather(*(client.put(f"key-{number}", "value") for number in range(10)))

    with unfinished_cluster(RunSettings(nodes=1, timeout_ms=20_000), 3) as cluster:
        client, _ = cluster.client("c1")
        do(cluster, client.put("large", bytes(VALUE_BYTES_MAX)))
        do(cluster, write())

        assert 1 == sum(data[0] == BATCH for data in logged(cluster, DEFAULT_GROUP))


def test_a_queue_works_before_the_finish_and_exchanges_its_jobs_in_batches_afterwards() -> None:
    def exchange_count() -> int:
        return sum(data[COMMAND_OFFSET:].startswith(bytes((0x9A, EXCHANGE_JOBS))) for data in logged(cluster, DEFAULT_GROUP))

    with unfinished_cluster(RunSettings(nodes=1, timeout_ms=20_000), 6) as cluster:
        client, _ = cluster.client("c1")
        queue = Queue("mail", on=client)
        do(cluster, queue.put("before"))
        assert [(b"before", 1)] == do(cluster, take_all(queue))
        assert 0 == exchange_count()

        do(cluster, client.call("finish_upgrade"))
        cluster.run_for(REFUSED_MS * SECOND // 1000)
        do(cluster, queue.put("after"))
        assert [(b"after", 1)] == do(cluster, take_all(queue))
        assert 2 == exchange_count()


def test_the_writes_of_a_connected_client_are_batched_only_after_an_upgrade_from_version_2() -> None:
    async def write() -> None:
        await asyncio.gather(*(client.put(f"key-{number}", "value") for number in range(10)))

    def batch_count() -> int:
        return sum(data[0] == BATCH for data in logged(cluster, DEFAULT_GROUP))

    with unfinished_cluster(RunSettings(nodes=1), 2) as cluster:
        client, _ = cluster.client("c1")
        do(cluster, client.put("session", "opened"))
        do(cluster, write())
        assert 0 == batch_count()

        do(cluster, client.call("finish_upgrade"))
        do(cluster, write())
        assert 1 == batch_count()


def test_a_new_cluster_is_fully_upgraded_and_a_joiner_persists_that_and_the_cluster_id() -> None:
    with quiet_cluster(1, RunSettings(nodes=1, joining=1)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        [cluster_id] = reported(cluster, "cluster_id") - {""}
        do(cluster, client.add_member("n2", peer_address="n2:7000", client_address="n2:7001"))
        assert cluster.run_until(lambda: {True} == reported(cluster, "upgrade_finished"), LIMIT)
        cluster.hosts["n2"].crash(power_loss=True)

        with opened(cluster.hosts["n2"]) as directory:
            assert (cluster_id, True) == (directory.cluster_id, directory.is_upgraded)


def test_a_cluster_whose_first_members_left_under_the_older_release_gets_an_id_at_the_end() -> None:
    with unfinished_cluster(RunSettings(nodes=1, joining=2)) as cluster:
        allow_growth(cluster)
        client, _ = cluster.client("c1")
        cluster.hosts["n1"].node.opened.network.identity.cluster_id = ""  # the older release reports none
        for name in ("n2", "n3"):
            do(cluster, client.add_member(name, peer_address=f"{name}:7000", client_address=f"{name}:7001"))
        assert cluster.run_until(lambda: all(3 == len(replica.core.configuration.voters) for replica in cluster.replicas()), LIMIT)
        do(cluster, removed(client, "n1"))
        cluster.hosts["n1"].crash(power_loss=False)
        client, _ = cluster.client("c2")  # The first one has seen the id of n1, which the older release would not have reported.
        do(cluster, client.put("x", "1", timeout=20))
        assert {""} == reported(cluster, "cluster_id")

        do(cluster, client.call("finish_upgrade"))
        do(cluster, client.put("x", "2", timeout=20))

        [cluster_id] = reported(cluster, "cluster_id")
        assert cluster_id


def test_a_value_above_one_mebibyte_is_stored_and_watched_only_after_an_upgrade_from_version_2() -> None:
    first, second = b"1" * VALUE_BYTES_MAX, b"2" * VALUE_BYTES_MAX
    with unfinished_cluster(RunSettings(nodes=1, timeout_ms=20_000), 2) as cluster:
        client, _ = cluster.client("c1")
        with pytest.raises(TooLarge, match="at most 1048576 bytes"):
            do(cluster, client.put("large", first))

        do(cluster, client.call("finish_upgrade"))
        do(cluster, client.put("large", first))
        replaced = do(cluster, client.put("large", second, previous=True))
        do(cluster, client.snapshot())
        restart(cluster)

        event = do(cluster, anext(do(cluster, client.watch("large", from_revision=replaced.revision, previous=True).__aenter__())))
        assert (first, first, second) == (replaced.previous.value, event.previous.value, event.current.value)
