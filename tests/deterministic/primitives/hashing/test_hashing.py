"""Properties that hold for any nodes and keys: key movement when nodes change, replicas, weights and bounded loads."""

from collections import Counter
from math import ceil
from random import Random

import pytest
from hypothesis import given, settings, strategies as st

from quorate import BadRequest, HashRing, Ketama, Maglev, Rendezvous, Unavailable, jump_hash

KEYS = [f"user/{number}" for number in range(2_000)]
MAPS = [HashRing, Ketama, Rendezvous, Maglev]
"""The classes that map keys to node names."""
seeded = settings(max_examples=25)
names = st.lists(st.text("abcdef-:19", min_size=1, max_size=6), min_size=2, max_size=12, unique=True)
weighted = st.dictionaries(st.text("abcdef", min_size=1, max_size=4), st.sampled_from([0.5, 1, 2, 3]), min_size=2, max_size=10)


def places(nodes):
    return [nodes.node(key) for key in KEYS]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("kind", [HashRing, Rendezvous])
@seeded
@given(weights=weighted, data=st.data())
def test_only_the_keys_of_a_removed_node_move(kind, weights, data):
    removed = data.draw(st.sampled_from(sorted(weights)))
    nodes = kind(weights)
    before = places(nodes)

    nodes.remove(removed)

    after = places(nodes)
    assert [node for node in before if node != removed] == [new for new, old in zip(after, before) if old != removed]
    assert removed not in after
    nodes.add(removed, weight=weights[removed])
    assert before == places(nodes)


@seeded
@given(names=names)
def test_ketama_with_equal_weights_moves_only_the_keys_of_a_removed_node(names):
    before, after = places(Ketama(names)), places(Ketama(names[1:]))

    assert [node for node in before if node != names[0]] == [new for new, old in zip(after, before) if old != names[0]]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("kind", MAPS)
@seeded
@given(names=names, data=st.data())
def test_the_order_in_which_nodes_are_given_does_not_matter(kind, names, data):
    assert places(kind(names)) == places(kind(data.draw(st.permutations(names))))


@pytest.mark.parametrize("size", [13, 251, 65_537])
def test_the_nodes_of_a_maglev_table_have_equally_many_entries(size):
    entries = Counter(Maglev([f"node-{number}" for number in range(12)], size=size).table)

    assert max(entries.values()) - min(entries.values()) <= 1


def test_a_maglev_table_moves_at_most_twice_as_many_keys_as_it_must():
    names = [f"node-{number}" for number in range(100)]
    before, after = Maglev(names).table, Maglev(names[1:]).table

    moved = sum(old != new for old, new in zip(before, after))

    assert 1 <= moved / before.count(names[0]) <= 2


@pytest.mark.parametrize("kind", [HashRing, Ketama, Rendezvous])
def test_shares_follow_the_weights(kind):
    weights = {"a": 1, "b": 2, "c": 5}
    nodes = kind(weights)

    found = Counter(nodes.node(f"key {number}") for number in range(20_000))

    assert [pytest.approx(weight / 8, abs=0.05) for weight in weights.values()] == [found[node] / 20_000 for node in weights]


def test_the_shares_of_a_ring_match_the_key_distribution():
    ring = HashRing(["a", "b", "c"])
    found = Counter(ring.node(f"key {number}") for number in range(20_000))

    shares = ring.shares()

    assert pytest.approx(1) == sum(shares.values())
    assert {node: pytest.approx(share, abs=0.02) for node, share in shares.items()} == {node: found[node] / 20_000 for node in shares}


@pytest.mark.parametrize("kind", [HashRing, Rendezvous])
@seeded
@given(names=names, data=st.data())
def test_replicas_are_different_nodes_and_in_as_many_zones_as_possible(kind, names, data):
    zones = {name: data.draw(st.sampled_from("xyz")) for name in names}
    count = data.draw(st.integers(1, len(names)))
    nodes = kind(names, zones=zones)

    for key in KEYS[:20]:
        found = nodes.nodes(key, count=count)

        assert nodes.node(key) == found[0]
        assert count == len(set(found))
        assert min(count, len(set(zones.values()))) == len({zones[node] for node in found})


def test_there_are_no_more_replicas_than_nodes():
    assert ["a", "b"] == sorted(HashRing(["a", "b"]).nodes("x", count=5))


@seeded
@given(weights=weighted, epsilon=st.sampled_from([0, 0.1, 0.25, 1]), seed=st.integers(0, 1000))
def test_no_load_ever_exceeds_its_bound(weights, epsilon, seed):
    ring, rng = HashRing(weights), Random(seed)
    loads = Counter()
    for total in range(1, 300):
        node = ring.bounded_node(f"hot {rng.randrange(3)}", loads, epsilon=epsilon)
        loads[node] += 1

        assert loads[node] <= ceil((1 + epsilon) * total / sum(weights.values()) * weights[node])


def test_the_bound_of_a_load_is_not_rounded_up_past_a_whole_number():
    ring, loads = HashRing(map(str, range(10))), Counter()
    for _ in range(100):
        loads[ring.bounded_node("hot", loads, epsilon=0.1)] += 1

    assert 11 == max(loads.values())  # 1.1 * 100 / 10 is a little more than 11 in floating point


def test_a_key_stays_at_its_own_node_while_the_load_allows_it():
    ring = HashRing(["a", "b", "c"])
    own, following, _ = ring.nodes("x", count=3)

    assert own == ring.bounded_node("x", {})
    assert following == ring.bounded_node("x", {own: 9})


@pytest.mark.parametrize("kind", MAPS)
def test_a_lookup_without_nodes_fails(kind):
    nodes = kind()
    with pytest.raises(Unavailable, match="add a node first"):
        nodes.node("x")
    nodes.add("a")
    assert "a" == nodes.node("x")
    nodes.remove("a")
    nodes.remove("a")
    with pytest.raises(Unavailable):
        nodes.node("x")


@pytest.mark.parametrize(
    "mistake",
    [
        lambda: HashRing("abc"),
        lambda: HashRing({"a": 0}),
        lambda: HashRing({"a": float("nan")}),
        lambda: HashRing({"a": 100_000}),
        lambda: Rendezvous({"a": -1}),
        lambda: Maglev({"a": 1, "b": 2}),
        lambda: Maglev(["a"], size=100),
        lambda: Maglev(["a", "b", "c", "d"], size=3),
        lambda: HashRing(["a"]).bounded_node("x", {}, epsilon=-1),
        lambda: jump_hash("x", 0),
    ],
)
def test_invalid_arguments_are_refused(mistake):
    with pytest.raises(BadRequest):
        mistake()


def test_a_refused_change_changes_nothing():
    ring = HashRing(["a", "b"], zones={"a": "x"})
    before = places(ring)
    with pytest.raises(BadRequest, match="a node of weight 1 has 160"):
        ring.add("a", weight=1e6, zone="y")

    assert before == places(ring)
    assert ["a", "b"] == list(ring)


@pytest.mark.parametrize("kind", MAPS)
def test_a_map_is_a_collection_of_its_current_nodes(kind):
    nodes = kind(["a", "b"])
    nodes.add("c")
    nodes.remove("a")

    assert (2, ["b", "c"]) == (len(nodes), sorted(nodes))
    assert "c" in nodes and "a" not in nodes
