"""Faults of disks and clients on whole nodes in virtual time. Each scenario runs once as it is, and once without its safeguard."""

from collections.abc import Coroutine
from contextlib import suppress
from errno import EIO
from math import inf

import pytest

from quorate.cluster.peers.bootstrap import Bootstrapper
from quorate.cluster.storage import recovery
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.cluster.storage.wal import Wal
from quorate.errors import QuorateError
from quorate.testkit.chaos.workloads.naive import NaiveClient
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Validity
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings

PATIENCE_S = 10
POWER_CUT_SEEDS = range(1, 6)
"""The seed decides which unsynced sectors reach the disk anyway."""
SEVERAL_SECTORS = "x" * 4_000


class Witness:
    """A client in a process of its own, whose operations are recorded."""

    def __init__(self, cluster: SimulatedCluster, recorder: Recorder, name: str, *, has_session: bool = True) -> None:
        client, self.process = cluster.client(name, exactly_once=has_session)
        if not has_session:
            client.__class__ = NaiveClient  # the client of the live control, whose constructor cannot take a simulated clock
        self.client = RecordedClient(client, recorder)
        self._cluster = cluster

    def run[T](self, work: Coroutine[object, object, T]) -> T:
        return self._cluster.run(self.process.spawn(work))

    def put(self, value: str) -> None:
        self.run(self.client.put("key", value, timeout=PATIENCE_S))

    def get(self) -> str | None:
        item = self.run(self.client.get("key", timeout=PATIENCE_S))
        return None if item is None else item.text


def new_recorder(cluster: SimulatedCluster) -> Recorder:
    return Recorder(now_ns=lambda: cluster.loop.now_ns, model="kv", seed=cluster.seed)


def verdict_of(recorder: Recorder) -> Validity:
    return check(recorder.history(), "kv", Budget(seconds=inf)).answer


def cut_all_power(cluster: SimulatedCluster) -> None:
    """Every node loses its power and restarts on a healthy disk."""
    for host in cluster.hosts.values():
        host.crash(power_loss=True)
    cluster.start()


def verdict_after_a_power_cut(seed: int, *, disks_lie: bool) -> Validity:
    with quiet_cluster(seed) as cluster:
        recorder = new_recorder(cluster)
        witness = Witness(cluster, recorder, "c1")
        witness.put("synced")
        for host in cluster.hosts.values():
            host.disk.faults.skip_sync = disks_lie
        witness.put(SEVERAL_SECTORS)
        cut_all_power(cluster)
        Witness(cluster, recorder, "c2").get()
    return verdict_of(recorder)


def test_acknowledged_writes_survive_a_power_cut() -> None:
    assert {Validity.VALID} == {verdict_after_a_power_cut(seed, disks_lie=False) for seed in POWER_CUT_SEEDS}


def test_disks_that_lie_about_fsync_lose_acknowledged_writes_and_the_checker_finds_it() -> None:
    assert any(verdict_after_a_power_cut(seed, disks_lie=True) is Validity.INVALID for seed in POWER_CUT_SEEDS)


@pytest.mark.parametrize(
    ("ignores_errors", "expected"),
    [(False, Validity.VALID), pytest.param(True, Validity.INVALID, marks=pytest.mark.interpreted("patches Wal.append"))],
)
def test_a_write_whose_fsync_fails_is_not_acknowledged_unless_the_log_ignores_the_error(
    ignores_errors: bool, expected: Validity, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = Wal.append

    def append_and_ignore_errors(wal: Wal, pieces: list[bytes], size: int) -> None:
        with suppress(OSError):
            append(wal, pieces, size)

    if ignores_errors:
        monkeypatch.setattr(Wal, "append", append_and_ignore_errors)
    with quiet_cluster(1) as cluster:
        recorder = new_recorder(cluster)
        witness = Witness(cluster, recorder, "c1")
        witness.put("synced")
        for host in cluster.hosts.values():
            host.disk.faults.fail_sync = EIO
        is_acknowledged = False
        with suppress(QuorateError):
            witness.put(SEVERAL_SECTORS)
            is_acknowledged = True
        cut_all_power(cluster)
        Witness(cluster, recorder, "c2").get()

    assert (expected, ignores_errors) == (verdict_of(recorder), is_acknowledged)


@pytest.mark.parametrize(("has_session", "expected"), [(True, Validity.VALID), (False, Validity.INVALID)])
def test_a_retried_write_takes_effect_once_unless_the_client_has_no_session(has_session: bool, expected: Validity) -> None:
    """The leader commits a write and dies before its reply arrives. Another client overwrites the value before the first one retries."""
    with quiet_cluster(1) as cluster:
        recorder = new_recorder(cluster)
        retrying, other = Witness(cluster, recorder, "c1", has_session=has_session), Witness(cluster, recorder, "c2")
        retrying.put("before")
        leader = cluster.hosts[cluster.leader()]
        cluster.cut([(leader.name, "c1")])
        write = retrying.process.spawn(retrying.client.put("key", "retried", timeout=PATIENCE_S))
        cluster.run_for(20 * MILLISECOND)
        retrying.process.pause()
        leader.crash(power_loss=True)
        assert ("retried", False) == (other.get(), write.done())
        other.put("later")
        cluster.restore([(leader.name, "c1")])
        leader.start()
        retrying.process.resume()
        cluster.run(write)
        value = other.get()

    assert (expected, "later" if has_session else "retried") == (verdict_of(recorder), value)


class EqualToAnyChecksum:
    def __ne__(self, other: object) -> bool:
        return False


@pytest.mark.parametrize("verifies_checksums", [True, False])
def test_a_flipped_bit_in_the_log_is_never_served_unless_checksums_are_not_verified(
    verifies_checksums: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not verifies_checksums:
        monkeypatch.setattr(recovery, "batch_checksum", lambda *_: EqualToAnyChecksum())
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        witness, host = Witness(cluster, new_recorder(cluster), "c1"), cluster.hosts["n1"]
        witness.put("balance 100")
        witness.run(witness.client.put("another key", "so that the damage is not in the last batch"))
        host.crash(power_loss=False)
        [segment] = [data for data in host.disk._below._files.values() if b"balance 100" in data]
        segment[segment.index(b"balance 100") + len("balance ")] ^= 0b1000
        host.start()
        cluster.run_until(lambda: cluster.leader() or host.failure, PATIENCE_S * SECOND)

        if verifies_checksums:
            assert (False, True) == (host.is_up, "quorate member replace" in host.failure), host.failure
        else:
            assert "balance 900" == witness.get()


@pytest.mark.parametrize("waits_for_all_members", [True, False])
def test_two_wiped_nodes_form_no_second_cluster_unless_they_do_not_wait_for_the_third(
    waits_for_all_members: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask_all = Bootstrapper._query_all

    async def ask_the_wiped_only(forming: Bootstrapper) -> object:
        members = {name: member for name, member in forming._config.members.items() if name != "n1"}
        forming._config = forming._config.model_copy(update={"members": members})
        return await ask_all(forming)

    with quiet_cluster(1) as cluster:
        recorder = new_recorder(cluster)
        Witness(cluster, recorder, "c1").put("acknowledged")
        for host in cluster.hosts.values():
            host.crash(power_loss=False)
        if not waits_for_all_members:
            monkeypatch.setattr(Bootstrapper, "_query_all", ask_the_wiped_only)
        for name in "n2", "n3":
            cluster.hosts[name].disk._below = MemoryFiles()
            cluster.hosts[name].start()
        with suppress(QuorateError):
            Witness(cluster, recorder, "c2").get()

        assert [True, True] == [cluster.hosts[name].is_up for name in ("n2", "n3")]
    assert (Validity.VALID if waits_for_all_members else Validity.INVALID) is verdict_of(recorder)
