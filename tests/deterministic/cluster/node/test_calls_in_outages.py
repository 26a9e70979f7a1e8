"""The errors of calls that are in flight when an outage begins, on complete nodes in virtual time."""

import pytest

from quorate import Busy, Lock, Unavailable, Uncertain
from quorate.primitives.backends.keys.wait_queue import SAMPLE_COUNT, describe
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.deterministic.cluster.node.steps import do


@pytest.fixture
def cluster():
    with quiet_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster, monkeypatch):
    """A connected client whose first `call` finds every node paused."""
    client, _ = cluster.client("c1")
    for number in range(SAMPLE_COUNT + 1):
        do(cluster, client.put(f"queue/{number}", ""))
    running, call = list(cluster.hosts.values()), client.call

    def pause_and_call(*arguments, **options):
        while running:
            running.pop().pause()
        return call(*arguments, **options)

    monkeypatch.setattr(client, "call", pause_and_call)
    return client


def test_a_repeatable_call_is_uncertain_if_any_attempt_was_sent(cluster, client) -> None:
    for expected in Uncertain, Unavailable:  # The second call finds no connection.
        with pytest.raises(expected):
            do(cluster, client.call("finish_upgrade", timeout=5, repeatable=True))


@pytest.mark.parametrize("timeout", [0.1, 5])
def test_a_read_only_call_is_never_uncertain(cluster, client, timeout: float) -> None:
    with pytest.raises(Unavailable):
        do(cluster, client.call("security", timeout=timeout, read_only=True))


def test_reading_a_long_wait_queue_raises_the_error_that_an_observer_retries(cluster, client) -> None:
    with pytest.raises(Unavailable):
        do(cluster, describe(client, b"queue/"))


def test_a_long_wait_for_a_lock_is_not_logged_as_a_timeout(cluster, client, monkeypatch, caplog) -> None:
    monkeypatch.setattr("quorate.primitives.backends.waiter.LONG_WAIT_MS", 100)
    for host in cluster.hosts.values():
        host.pause()
    with pytest.raises(Busy):
        do(cluster, Lock("a", on=client, timeout=0.5).acquire())

    assert "lock a: there has been no response yet" in caplog.text
