"""Nodes notice that their wall clocks disagree, and do not mistake a delay for skew."""

from collections.abc import Iterator

import pytest

from quorate.cluster.alarms import AlarmKind
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.peers import clocks
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings

ROUND_NS = int((clocks.INTERVAL_S + 0.1) * SECOND)


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with quiet_cluster(1, RunSettings(timing=TimingConfig(election_timeout_ms=2_000, heartbeat_ms=400, lease_ms=500))) as made:
        made.run_for(ROUND_NS)
        yield made


def counts(cluster: SimulatedCluster) -> list[int]:
    return [host.node.alarms.count(AlarmKind.CLOCK_SKEW) for host in cluster.hosts.values() if host.node]


def test_the_alarm_follows_each_jump_of_a_clock_and_ends_when_the_peer_is_gone(cluster: SimulatedCluster) -> None:
    for offset_ms, expected in (900, [0, 0, 0]), (1_100, [1, 1, 2]), (900, [1, 1, 2]), (0, [0, 0, 0]), (-60_000, [1, 1, 2]):
        cluster.hosts["n3"].wall_clock_offset_ms = offset_ms
        cluster.run_for(ROUND_NS)
        assert expected == counts(cluster), offset_ms
    [(_, text)] = cluster.hosts["n1"].node.alarms
    assert text.startswith("The clock of n3 is at least 60.0 s behind the clock of n1.")

    cluster.hosts["n3"].crash(power_loss=False)
    cluster.run_for(ROUND_NS)
    assert [0, 0] == counts(cluster)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("is_ablated", [False, True])
@pytest.mark.parametrize("fault", ["delay", "pause"])
def test_a_late_answer_raises_the_alarm_only_if_delays_are_assumed_to_be_symmetric(
    cluster: SimulatedCluster, fault: str, is_ablated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    raised = []
    monkeypatch.setattr(cluster.hosts["n1"].node.alarms, "set", lambda kind, text, subject="": raised.append(kind))
    if is_ablated:
        monkeypatch.setattr(clocks, "offset_bounds", lambda asked_ms, peer_ms, now_ms: (peer_ms - (asked_ms + now_ms) // 2,) * 2)
    if fault == "delay":
        cluster.set([("n3", "n1")], Rule(delay_ns=3 * SECOND))
    else:
        cluster.hosts["n3"].pause()
    cluster.run_for(2 * ROUND_NS)
    cluster.hosts["n3"].resume()
    cluster.run_for(SECOND)

    assert is_ablated == (AlarmKind.CLOCK_SKEW in raised)
