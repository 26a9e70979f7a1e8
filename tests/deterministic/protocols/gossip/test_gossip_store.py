"""The gossip store: replicas converge in any order of synchronization, and tombstones expire."""

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import given, settings, strategies as st

from quorate.protocols.gossip.store import HASH_BYTES, LEAVES, TOMBSTONE_TTL_S, UPDATES_MAX, Cell, GossipStore

NAMES = st.sampled_from(("x", "y"))
KEYS = st.sampled_from((b"a", b"b", b"c"))
WRITES = st.one_of(
    st.tuples(st.just("put"), NAMES, KEYS, st.one_of(st.none(), st.binary(max_size=2))),
    st.tuples(st.just("add"), NAMES, st.integers(-3, 3)),
    st.tuples(st.just("include"), NAMES, KEYS),
    st.tuples(st.just("exclude"), NAMES, KEYS),
)
STEPS = st.lists(st.tuples(st.integers(0, 2), st.one_of(WRITES, st.integers(0, 2))), max_size=25)
"""In each step, a replica either writes or merges the state of another."""
Held = tuple[dict[bytes, bytes], int, set[bytes]]


def held(store: GossipStore) -> list[Held]:
    """Returns the state that is visible to applications."""
    return [(dict(store.entries(name)), store.total(name), set(store.elements(name))) for name in ("x", "y")]


def exchange(left: GossipStore, right: GossipStore) -> None:
    """Synchronizes two stores in both directions, as a Sync does."""
    for giver, taker in ((left, right), (right, left)):
        reached, cells = giver.missing(taker.digest(), taker.hashes())
        for cell in cells:
            taker.merge(cell)
        taker.reach(reached)


def copies(steps: Sequence[tuple[int, object]]) -> list[GossipStore]:
    stores = [GossipStore(writer) for writer in (1, 2, 3)]
    for at, step in steps:
        if isinstance(step, int):
            exchange(stores[at], stores[step])
        else:
            method, *arguments = step
            getattr(stores[at], method)(*arguments)
    return stores


def cells(*stores: GossipStore) -> list[Cell]:
    """Returns all cells, including tombstones."""
    unlike_any = bytes(range(HASH_BYTES)) * LEAVES
    return [cell for store in stores for cell in store.missing((), unlike_any)[1]]


@pytest.mark.full
@settings(max_examples=150)
@given(STEPS)
def test_synchronized_replicas_are_equal(steps: list[tuple[int, object]]) -> None:
    stores = copies(steps)
    for _ in range(2):
        for left, right in ((0, 1), (1, 2), (2, 0)):
            exchange(stores[left], stores[right])

    assert held(stores[0]) == held(stores[1]) == held(stores[2])
    assert stores[0].root == stores[1].root == stores[2].root


@pytest.mark.full
@settings(max_examples=150)
@given(STEPS, st.randoms(use_true_random=False))
def test_merging_is_order_independent_and_idempotent(steps: list[tuple[int, object]], rng: Random) -> None:
    all_cells = cells(*copies(steps))
    one, other = GossipStore(8), GossipStore(9)
    for cell in all_cells:
        one.merge(cell)
    for cell in rng.sample(all_cells * 2, 2 * len(all_cells)):
        other.merge(cell)

    assert (held(one), one.root) == (held(other), other.root)
    assert [False] * len(all_cells) == [one.merge(cell) for cell in all_cells]


def test_the_last_writer_wins() -> None:
    one, other = GossipStore(1), GossipStore(2)
    one.put("flags", b"dark", b"on")
    exchange(one, other)
    other.put("flags", b"dark", b"off")
    exchange(one, other)

    assert {b"dark": b"off"} == dict(one.entries("flags"))


def test_a_counter_loses_no_concurrent_increment() -> None:
    one, other = GossipStore(1), GossipStore(2)
    one.add("signups", 2)
    exchange(one, other)
    one.add("signups", 3)
    other.add("signups", -1)
    exchange(one, other)

    assert (4, 4) == (one.total("signups"), other.total("signups"))


def test_an_addition_wins_over_a_removal_that_had_not_seen_it() -> None:
    one, other = GossipStore(1), GossipStore(2)
    one.include("online", b"ada")
    exchange(one, other)
    other.exclude("online", b"ada")
    one.include("online", b"ada")
    exchange(one, other)

    assert (True, True) == (one.has_element("online", b"ada"), other.has_element("online", b"ada"))
    one.exclude("online", b"ada")
    exchange(one, other)
    assert (False, False) == (one.has_element("online", b"ada"), other.has_element("online", b"ada"))


def test_only_newer_entries_are_sent() -> None:
    one, other = GossipStore(1), GossipStore(2)
    for number in range(100):
        one.put("flags", b"%d" % number, b"on")
    exchange(one, other)
    one.put("flags", b"7", b"off")

    [cell] = one.missing(other.digest(), other.hashes())[1]
    assert (b"7", b"off") == (cell.key, cell.value)


def test_hashes_detect_differences_that_digests_miss() -> None:
    """The second replica overwrites a write of the first, reports to the third that it has all writes of the first, and dies."""
    first, middle, last = GossipStore(1), GossipStore(2), GossipStore(3)
    first.put("flags", b"dark", b"on")
    exchange(first, middle)
    middle.put("flags", b"dark", b"off")
    last.reach(first.digest())
    assert first.digest() == last.digest()

    exchange(first, last)

    assert b"on" == last.entry("flags", b"dark")


def test_a_large_difference_is_sent_in_chunks() -> None:
    one, other = GossipStore(1), GossipStore(2)
    for number in range(100):
        one.put("files", b"%d" % number, bytes(50_000))
    rounds = 0
    while one.root != other.root:
        exchange(one, other)
        rounds += 1

    assert 5 <= rounds <= 6


def test_tombstones_expire_on_all_replicas_after_a_day() -> None:
    one, other = GossipStore(1), GossipStore(2)
    one.put("flags", b"dark", b"on")
    one.include("online", b"ada")
    one.put("flags", b"dark", None)
    one.exclude("online", b"ada")
    one.collect(TOMBSTONE_TTL_S // 2)
    for cell in cells(one):
        other.merge(cell)
    assert [TOMBSTONE_TTL_S // 2] * 2 == [cell.age_s for cell in cells(other)], "the tombstone keeps its age"
    one.put("counters", b"a", None)

    one.collect(TOMBSTONE_TTL_S)
    other.collect(TOMBSTONE_TTL_S // 2)

    assert [["counters"], []] == [[cell.name for cell in cells(store)] for store in (one, other)]
    one.collect(2 * TOMBSTONE_TTL_S)
    assert (0, ()) == (one.size_bytes, one.digest())


def test_pending_updates_are_bounded() -> None:
    store = GossipStore(1)
    for number in range(UPDATES_MAX + 5):
        store.put("flags", b"%d" % number, b"")

    assert UPDATES_MAX == len(store.updates)
