"""Nothing that a client or another replica can observe depends on how far a bulk deletion has been freed."""

from types import SimpleNamespace

import pytest
from msgpack import packb

from quorate.cluster.kv import store
from quorate.cluster.kv.permissions import permissions_to_use_lease
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.limits import NEWEST_VERSION
from quorate.steps import finished
from tests.contracts.machine import entry
from tests.deterministic.cluster.kv.random_deletions import observations
from tests.deterministic.cluster.kv.watched import World

KEYS = [b"k/%05d" % number for number in range(10_000)]
DELETION = commands.delete_range(prefix="k/")


@pytest.fixture
def world():
    """A filled store whose background work never runs."""
    world = World()
    world.machine.store.in_background = lambda work: None
    world.machine.store.put_each((codes.PUT, key, b"v") for key in KEYS)
    return world


@pytest.mark.exhaustive(keep=15)
@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(4, 60))])
def test_random_background_progress_cannot_be_told_from_eager_deletion(monkeypatch, seed):
    eager, lazy = (observations(seed, monkeypatch.setattr, is_eager=each, version=NEWEST_VERSION) for each in (True, False))

    for expected, actual in zip(eager, lazy, strict=True):
        assert expected == actual


def test_a_deletion_takes_one_step_also_beside_a_prepared_branch(world):
    world.machine.apply(entry(1, packb([codes.PREPARE, "t", 1, [[b"a", 0]], [[b"x", b"y", 1, 0]], [[b"z", b"", 0]]])))
    assert world.machine.store.locks.branches

    assert bytes is type(world.machine.start_command(entry(2, commands.encode(DELETION))))
    assert (0, len(KEYS)) == (len(world.machine.store.index), len(world.machine.store.records))


def test_a_watch_of_other_keys_passes_a_deletion_without_reading_it(world):
    current, _ = world.watch(commands.prefix(b"other"))
    world.settle()
    world.do(commands.put("other", ""), DELETION, commands.put("other", ""))
    resumed, _ = world.watch(commands.single(b"other"), len(KEYS))
    world.settle()

    assert [(len(KEYS) + 1, b"other"), (len(KEYS) + 3, b"other")] == current.seen == resumed.seen
    assert len(world.machine.store.records) > len(KEYS) // 2


@pytest.mark.parametrize("bounds", [(b"", b""), (b"k", b"l"), (b"k/", b"k0"), (b"k/05", b"k/06"), commands.single(KEYS[5_000])])
def test_a_waiting_watch_is_woken_by_a_deletion_that_overlaps_it(world, bounds):
    client, _ = world.watch(bounds)
    world.settle()
    expected = list(world.machine.store.index.slice(*bounds))
    world.do(DELETION)
    world.settle()

    assert expected == [key for _, key in client.seen]


def test_the_smallest_deletion_is_freed_at_once_if_too_many_are_unfinished(world, monkeypatch):
    monkeypatch.setattr(store, "DELETIONS_MAX", 2)

    world.do(*(commands.delete_range(b"", end) for end in (KEYS[5_000], KEYS[7_000], b"l")))

    assert [5_000, 3_000] == [each.key_count for each in world.machine.store.deletions]


def test_a_reader_of_the_history_outlasts_the_replacement_of_the_store(world):
    machine, snapshot = world.machine, list(World().machine.freeze()())
    world.do(DELETION)
    segments = machine.history.segments_after(len(KEYS))

    list(finished(machine.restore(snapshot)))

    assert KEYS == [key for segment in segments for _, key, _, _ in segment]
    assert machine.store.in_background


def test_the_deleted_keys_of_a_lease_need_no_permission(world):
    world.do((codes.LEASE_GRANT, 5_000, 0), commands.put("k/leased", "", lease=1), commands.put("kept", "", lease=1), DELETION)

    [need] = permissions_to_use_lease(SimpleNamespace(machine=world.machine, group="default"), 1)

    assert {b"kept"} == need.keys


@pytest.mark.parametrize("numbers", [(5, 6, 7), (6, 5, 7), (7, 6, 5)], ids=["read", "range", "write"])
def test_a_large_deletion_is_refused_for_its_lowest_locked_key(world, numbers):
    machine, (read, ranged, written) = world.machine, numbers
    locks = [[KEYS[read], read + 1]], [[KEYS[ranged], KEYS[9], len(KEYS), 9 - ranged]], [[KEYS[written], b"", 0]]
    machine.apply(entry(1, packb([codes.PREPARE, "t", 1, *locks])))

    expected, actual = (machine.apply(entry(2, commands.encode(each))) for each in (commands.delete(KEYS[5]), DELETION))

    assert (expected, len(KEYS)) == (actual, len(machine.store.index))
