"""A node process collects garbage in short steps, and an embedded node leaves the collector alone."""

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator
from contextlib import ExitStack
from random import Random

import pytest

from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.node.process import garbage
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.allowed_services import AllowedServices
from quorate.transactions.node.callbacks import Callbacks, ServiceFinisher
from quorate.transactions.node.coordinator.driver import PhaseTwoDriver
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.support.cycles import no_reference_cycles

CHUNK_COUNT = 3 * garbage.YOUNG_CONTAINERS_MAX


@pytest.fixture(autouse=True)
def without_automatic_collections(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    thresholds = gc.get_threshold()
    monkeypatch.setattr(garbage, "_container_numbers", None)
    monkeypatch.setattr(garbage, "YOUNG_ALLOCATIONS", 0)
    gc.set_threshold(0)
    yield
    gc.set_threshold(*thresholds)


def young_chunk_counts() -> tuple[int, int]:
    """Returns the number of chunks in the young generations after restoring an index, and after copying each of its chunks."""

    def young_count() -> int:
        young = {id(each) for generation in (0, 1) for each in gc.get_objects(generation)}
        return sum(id(chunk) in young for chunk in index.frozen()._chunks)

    index, firsts = KeyIndex(), [b"%04d" % number for number in range(CHUNK_COUNT)]
    for first in firsts:
        index.extend([first, first + b"z"])
    restored = young_count()
    for first in firsts:
        index.add(first + b"m")
    return restored, young_count()


def test_restored_and_copied_chunks_do_not_accumulate_for_one_garbage_collection() -> None:
    garbage.take_over()

    assert max(young_chunk_counts()) < garbage.YOUNG_CONTAINERS_MAX


def test_the_key_index_starts_no_collection_in_an_application() -> None:
    assert (CHUNK_COUNT, CHUNK_COUNT) == young_chunk_counts()


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def old_garbage() -> weakref.ref[Cycle]:
    cycle = Cycle()
    gc.collect(1)
    return weakref.ref(cycle)


@pytest.mark.parametrize(("election_timeout_ms", "is_freed"), [(1000, True), (200, False)])
async def test_a_leader_frees_an_old_reference_cycle_if_its_heap_is_small_for_the_election_timeout(
    monkeypatch: pytest.MonkeyPatch, election_timeout_ms: int, is_freed: bool
) -> None:
    monkeypatch.setattr(garbage, "SMALL_HEAP_BLOCKS", 2 * sys.getallocatedblocks())
    reference = old_garbage()
    garbage.collect_periodically(Random(0), election_timeout_ms, is_leader=lambda: True)

    await asyncio.sleep(max(garbage.FULL_INTERVAL_S))

    assert is_freed == (reference() is None)


async def test_a_large_heap_is_collected_rarely_and_only_once_the_node_no_longer_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "SMALL_HEAP_BLOCKS", sys.getallocatedblocks() // 2)
    reference, is_leader = old_garbage(), True
    garbage.collect_periodically(Random(0), 1000, is_leader=lambda: is_leader)

    await asyncio.sleep(garbage.LARGE_HEAP_TURNS * max(garbage.FULL_INTERVAL_S))
    assert reference() is not None
    is_leader = False
    await asyncio.sleep(max(garbage.FULL_INTERVAL_S))
    assert reference() is None

    reference = old_garbage()
    await asyncio.sleep((garbage.LARGE_HEAP_TURNS - 2) * min(garbage.FULL_INTERVAL_S))
    assert reference() is not None


def test_a_deposed_coordinator_leaves_no_reference_cycles() -> None:
    with ExitStack() as outer, no_reference_cycles(("quorate.transactions",)):  # The simulator's sockets have cycles.
        cluster = outer.enter_context(quiet_cluster(1, RunSettings(groups=1)))
        client, process = cluster.client("caller")
        coordinator = Coordinator(client)

        async def write_and_stay_connected() -> None:
            keys = coordinator.keys("g1")
            async with coordinator:
                async with coordinator.begin():
                    await keys.put("key", "value")
                await asyncio.Event().wait()

        process.spawn(write_and_stay_connected())
        cluster.run_for(SECOND)
        for _ in range(len(cluster.hosts) + 1):  # At least one node leads twice.
            old_leader = cluster.leader(GROUP)
            assert old_leader is not None
            cluster.cut([pair for pair in cluster.links() if old_leader in pair])
            assert cluster.run_until(lambda old=old_leader: cluster.leader(GROUP) not in (None, old), 10 * SECOND)
            cluster.heal()
            cluster.run_for(SECOND)


def test_the_worker_for_http_services_is_freed_with_the_workers_of_its_driver() -> None:
    driver = PhaseTwoDriver(CoordinatorMachine(), 0)
    callbacks = Callbacks(AllowedServices({"payments": "http://payments"}, dict, None), None)
    reference = weakref.ref(ServiceFinisher(callbacks, driver, None, None))
    assert reference() is not None

    driver.workers.clear()

    assert reference() is None
