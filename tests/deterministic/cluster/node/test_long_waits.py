"""Whatever waits for long says what it is waiting for, and reports a lack of response only if there has been none."""

import asyncio
import re

import pytest

from quorate import Barrier, Busy, Lock, Queue, ReadWriteLock, Semaphore
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from tests.deterministic.cluster.node.steps import do

TIMEOUT_S = 0.5
HELD = r"has been held by .* for \d+ s"
SILENCE = "response|respond"
LOCKS = {
    "lock": lambda client, **options: Lock("a", on=client, **options),
    "semaphore": lambda client, **options: Semaphore("a", permits=1, on=client, **options),
    "writer": lambda client, **options: ReadWriteLock("a", on=client, **options).write(),
}
WAITS = {
    "barrier": (lambda client: Barrier("a", parties=2, on=client, timeout=TIMEOUT_S).__aenter__(), "1 of 2 parties have arrived"),
    "queue": (lambda client: Queue("a", on=client).get(timeout=TIMEOUT_S), "; no job was available$"),
    "lock": (lambda client: Lock("held", on=client, timeout=TIMEOUT_S).acquire(), HELD),
}


@pytest.fixture
def cluster(monkeypatch):
    for module in ("waiter", "keys.recipe"):
        monkeypatch.setattr(f"quorate.primitives.backends.{module}.LONG_WAIT_MS", 400)
    with quiet_cluster(1, RunSettings(nodes=1)) as cluster:
        yield cluster


def warning(caplog) -> str:
    return [each.getMessage() for each in caplog.records if "still waiting" in each.getMessage()][-1]


@pytest.mark.full(keep=2)
@pytest.mark.parametrize("waiter_count", [0, 1, 3])
@pytest.mark.parametrize("kind", LOCKS)
def test_the_warning_and_the_error_of_a_waiter_name_the_holder(cluster, caplog, kind: str, waiter_count: int) -> None:
    client, _ = cluster.client("c1")

    async def wait_behind_others() -> None:
        await LOCKS[kind](client).acquire()
        others = [asyncio.create_task(LOCKS[kind](client).acquire()) for _ in range(waiter_count)]
        try:
            await asyncio.sleep(0.05)
            await LOCKS[kind](client, timeout=TIMEOUT_S).acquire()
        finally:
            for task in others:
                task.cancel()

    with pytest.raises(Busy, match=HELD):
        do(cluster, wait_behind_others())

    assert re.search(HELD + (f"; {waiter_count} waiter" if waiter_count else "[^;]*$"), warning(caplog))


def test_a_waiter_names_the_present_holder_and_not_one_that_has_left(cluster) -> None:
    client, _ = cluster.client("c1")

    async def wait_during_a_handover() -> None:
        first = await Lock("a", on=client).acquire()
        second = asyncio.create_task(Lock("a", on=client).acquire())
        await asyncio.sleep(0.05)
        third = asyncio.create_task(Lock("a", on=client, timeout=TIMEOUT_S).acquire())
        await asyncio.sleep(0.05)
        await first.release()
        await second
        await third

    with pytest.raises(Busy, match=f"{HELD}$"):
        do(cluster, wait_during_a_handover())


@pytest.mark.full
def test_a_waiter_names_the_lock_delay(cluster, caplog) -> None:
    holder, _ = cluster.client("c1")
    do(cluster, Lock("a", on=holder, delay=1).acquire())
    client, _ = cluster.client("c2")
    for item in do(cluster, client.range(prefix="_quorate/lock")).items:
        if item.lease:
            do(cluster, client.delete(item.key))

    do(cluster, Lock("a", on=client, delay=1).acquire())

    assert "is in its lock delay of 1 s" in warning(caplog)


@pytest.mark.full(keep=2)
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("kind", WAITS)
def test_a_timeout_blames_the_cluster_only_if_it_is_silent(cluster, kind: str, is_silent: bool) -> None:
    (wait, cause), (client, _) = WAITS[kind], cluster.client("c1")
    do(cluster, Lock("held", on=cluster.client("c2")[0]).acquire())
    do(cluster, client.get("connected"))
    if is_silent:
        cluster.hosts["n1"].pause()

    with pytest.raises(Busy) as raised:
        do(cluster, wait(client))

    assert (is_silent, not is_silent) == tuple(bool(re.search(words, raised.value.message)) for words in (SILENCE, cause)), raised.value
