"""The synchronous client on a cluster of real processes: failover, administration, groups and TLS."""

import threading
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.sync import Counter, Lock, QuorateError, connect
from tests.support.cluster.processes import running_cluster
from tests.support.sync.threads import LONG_S, started
from tests.support.waiting import PATIENCE_S, wait_until


def test_threads_a_lock_and_a_polled_watch_survive_the_death_of_the_leader(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster") as cluster, connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        counter, is_done = Counter("count", on=client), threading.Event()

        def count() -> list[int]:
            return [counter.add() for _ in iter(is_done.is_set, True)]

        with Lock("lock", on=client, ttl=LONG_S) as grant, client.watch("key", from_leader=True) as watch:
            counting = [started(count) for _ in range(16)]
            wait_until(lambda: counter.get() > 100)
            cluster.kill(cluster.wait_leader())
            revision, count_before = client.put("key", "after").revision, counter.get()
            wait_until(lambda: counter.get() > count_before + 100)
            is_done.set()
            sums = [each for outcome in counting for each in outcome.result(PATIENCE_S)]

            assert list(range(1, counter.get() + 1)) == sorted(sums)
            assert revision == wait_until(lambda: watch.get(timeout=0)).revision
            assert grant.token


def test_a_client_administers_the_cluster_and_reopens_with_its_groups(tmp_path: Path) -> None:
    settings = {"groups": {"other": {}}}
    with running_cluster(tmp_path / "cluster", settings=settings) as cluster, connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        other, successor = client.group("other"), next(name for name in cluster.names if name != cluster.wait_leader())
        other.put("key", "other")
        terms = client.leadership()
        first = next(terms)
        client.transfer_leadership(to=successor)

        assert (None, len(cluster.names)) == (client.get("key"), len(client.members()))
        assert next(terms).term > first.term
        client.close()
        with pytest.raises(QuorateError, match="closed"):
            other.get("key")
        assert "other" == other.start().get("key").text
        assert client.get("key") is None


def test_a_client_needs_its_credentials_for_a_cluster_with_tls(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.secure()
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)
        with connect(cluster.endpoints, credentials=cluster.credentials, timeout=PATIENCE_S) as client, Lock("lock", on=client):
            client.put("key", "secret")
            assert "secret" == client.get("key").text
        with pytest.raises(QuorateError, match="TLS"):
            connect(cluster.endpoints, timeout=1).start()
