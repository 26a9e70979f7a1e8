"""Clusters with TLS and users on separate hosts, with thin links, packet loss, firewalls and load balancers between them.

scripts/benchmarks/network/situations.py has the faults. A failed test keeps the logs of the nodes and the clients in its directory.
"""

import importlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "scripts"))
network = importlib.import_module("benchmarks.network")
hosts = importlib.import_module("benchmarks.network.hosts")

ENGINES = ("raft", "zab", "multipaxos")
WITHOUT_ELECTION = (
    "thin-followers",
    "lossy-regions",
    "unreachable-leader",
    "thin-client",
    "thin-snapshot",
    "load-balancer",
    "forwarded-port",
)
WITH_RECOVERY = ("blackout", "forgotten-connections", "mtu-black-hole")


def cases(situations: tuple[str, ...], *, on_each_engine: tuple[str, ...] = ()) -> Iterator[object]:
    """Yields each situation on each engine. Without --exhaustive, the engines take turns, except in the situations `on_each_engine`."""
    for index, situation in enumerate(situations):
        for engine in ENGINES:
            is_usual = situation in on_each_engine or engine == ENGINES[index % len(ENGINES)]
            yield pytest.param(situation, engine, marks=() if is_usual else pytest.mark.exhaustive)


@pytest.fixture(scope="module", autouse=True)
def namespaces() -> None:
    if reason := hosts.missing_requirement():
        pytest.skip(reason)


@pytest.mark.parametrize(("situation", "engine"), list(cases(WITHOUT_ELECTION, on_each_engine=("thin-followers",))))
def test_a_connected_majority_serves_every_request_and_keeps_its_leader_and_leases(situation: str, engine: str, tmp_path: Path) -> None:
    outcome = network.run_trial(network.Trial(situation, engine, is_secured=True), tmp_path / "trial")

    assert ("", 0, 0) == (outcome.failure, outcome.election_count, outcome.lost_lease_count)
    assert outcome.lease_count > 0


@pytest.mark.parametrize(("situation", "engine"), list(cases(WITH_RECOVERY)))
def test_writes_resume_and_no_lease_is_lost_when_connections_die_silently(situation: str, engine: str, tmp_path: Path) -> None:
    """No lease is held during the blackouts, which outlast its TTL."""
    outcome = network.run_trial(network.Trial(situation, engine, is_secured=True), tmp_path / "trial")

    assert ("", 0) == (outcome.failure, outcome.lost_lease_count)


def test_an_idle_watch_on_the_etcd_port_survives_a_stateful_firewall(tmp_path: Path) -> None:
    """The cluster is not secured, because aetcd has no TLS."""
    outcome = network.run_trial(network.Trial("idle-watch", "raft"), tmp_path / "trial")

    assert ("", 0) == (outcome.failure, outcome.election_count)


def test_hosts_do_not_change_the_machines_network_and_leave_nothing_behind(tmp_path: Path) -> None:
    def devices() -> set[str]:
        return {line.split(":")[0].strip() for line in Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]}

    descriptors = os.listdir("/proc/self/fd")
    with hosts.Hosts(["near", "far"], tmp_path, delays_ms={"far": 1}) as made:
        process = made.spawn("far", ["sleep", "infinity"])
        with made.entered(hosts.ROUTER):
            assert {"near", "far"} <= devices()
        assert {"near", "far", "uplink"}.isdisjoint(devices())

    assert process.returncode is not None
    assert descriptors == os.listdir("/proc/self/fd")
