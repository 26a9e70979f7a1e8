"""A backup of whole nodes in virtual time."""

from io import BytesIO

import pytest

from quorate.cluster.backup.taking import take
from quorate.cluster.backup.verification import verify
from quorate.cluster.node.rpc import backup as backup_rpc
from quorate.errors import Unavailable
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.deterministic.cluster.node.steps import do


def test_a_backup_waits_for_a_node_that_is_paused_for_less_than_the_timeout() -> None:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        follower = next(host for name, host in cluster.hosts.items() if name != cluster.leader())
        written: list[bytes] = []

        async def write(data: bytes) -> None:
            if not written:
                follower.pause()
                cluster.loop.after(3 * SECOND, follower.resume)
            written.append(data)

        do(cluster, take(client, write, node=follower.name, taken_unix_ms=0, timeout=10))

    assert verify(BytesIO(b"".join(written)).read, "backup").groups


def test_a_backup_is_taken_from_a_follower_unless_a_node_is_named() -> None:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        cluster.run_for(SECOND)
        file = BytesIO()

        async def write(data: bytes) -> None:
            file.write(data)

        do(cluster, take(client, write, node=None, taken_unix_ms=0, timeout=10))

        assert verify(BytesIO(file.getvalue()).read, "backup").header.node in cluster.hosts.keys() - {cluster.leader()}


def backup_without_a_leader(*, leaderless_s: int, timeout: float) -> bytes:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        giver = next(host for name, host in cluster.hosts.items() if name != cluster.leader())
        for host in cluster.hosts.values():
            if host is not giver:
                host.crash(power_loss=False)
        cluster.run_for(3 * SECOND)
        cluster.loop.after(leaderless_s * SECOND, cluster.heal)
        file = BytesIO()

        async def write(data: bytes) -> None:
            file.write(data)

        do(cluster, take(client, write, node=giver.name, taken_unix_ms=0, timeout=timeout))
        return file.getvalue()


def test_a_backup_waits_for_a_leader_as_long_as_the_timeout_allows() -> None:
    assert verify(BytesIO(backup_without_a_leader(leaderless_s=8, timeout=20)).read, "backup").groups


def test_a_backup_waits_for_a_leader_no_longer_than_the_timeout() -> None:
    with pytest.raises(Unavailable, match=r"timed out after 1 s waiting for a leader of group \S+ to confirm that n\d is up to date"):
        backup_without_a_leader(leaderless_s=3, timeout=1)


@pytest.mark.parametrize("barrier_s", [backup_rpc.BARRIER_S, 0.05], ids=["the barrier is refused", "the barrier times out"])
def test_a_backup_is_finished_when_the_leader_of_a_later_group_dies_after_it_began(
    barrier_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_rpc, "BARRIER_S", barrier_s)
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(lambda: cluster.has_converged() and all(map(cluster.leader, cluster.groups)), 30 * SECOND)
        leader = cluster.hosts[cluster.leader("_transactions")]
        giver = next(name for name in cluster.hosts if name != leader.name)
        written: list[bytes] = []

        async def write(data: bytes) -> None:
            leader.crash(power_loss=True)
            written.append(data)

        do(cluster, take(client, write, node=giver, taken_unix_ms=0, timeout=10))

    assert 3 == len(verify(BytesIO(b"".join(written)).read, "backup").groups)


def test_a_backup_is_finished_when_the_node_that_gives_it_is_deposed_meanwhile() -> None:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        giver = cluster.hosts[cluster.leader()]
        written: list[bytes] = []

        async def write(data: bytes) -> None:
            if not written:
                giver.pause()
                cluster.loop.after(3 * SECOND, giver.resume)
            written.append(data)

        do(cluster, take(client, write, node=giver.name, taken_unix_ms=0, timeout=10))
        assert giver.name != cluster.leader()

    assert 3 == len(verify(BytesIO(b"".join(written)).read, "backup").groups)


def test_a_node_that_lacks_a_built_in_group_gives_no_backup() -> None:
    with quiet_cluster(1) as cluster:
        client = do(cluster, cluster.client("c1")[0].start())
        assert cluster.run_until(cluster.has_converged, 30 * SECOND)
        node = cluster.hosts["n2"].node
        assert node is not None
        node.groups.pop("_transactions").stop()

        async def write(data: bytes) -> None:
            pass

        with pytest.raises(Unavailable, match="n2 does not host group '_transactions'"):
            do(cluster, take(client, write, node="n2", taken_unix_ms=0, timeout=10))
