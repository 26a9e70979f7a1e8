"""A node process collects garbage in short steps, and an embedded node leaves the collector alone."""

import asyncio
import gc
import weakref
from collections.abc import Iterator
from random import Random

import pytest

from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.node.process import garbage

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


async def test_an_old_reference_cycle_is_freed_once_the_node_no_longer_leads() -> None:
    class Cycle:
        def __init__(self) -> None:
            self.itself = self

    cycle, is_leader = Cycle(), True
    reference = weakref.ref(cycle)
    gc.collect(1)
    del cycle
    garbage.collect_rarely(Random(0), is_leader=lambda: is_leader)

    await asyncio.sleep(max(garbage.FULL_INTERVAL_S))
    assert reference() is not None
    is_leader = False
    await asyncio.sleep(max(garbage.FULL_INTERVAL_S))
    assert reference() is None
