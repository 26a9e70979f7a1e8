"""Known results of the algorithms: other implementations agree with them."""

from collections import Counter

import pytest

from quorate import Ketama, Maglev, jump_hash


@pytest.mark.parametrize(("key", "bucket"), [(1, 55), (2, 62), (3, 8), (4, 45), (5, 59)])
def test_jump_hash_matches_the_reference_for_100_buckets(key, bucket):
    assert bucket == jump_hash(key, 100)


@pytest.mark.parametrize(
    ("key", "buckets"),
    [
        (1, [0] * 6 + [6] * 11 + [17] * 2),
        (0xDEADBEEF, [0, 1, 2, 3, 3] + [5] * 11 + [16] * 3),
        (0x0DDC0FFEEBADF00D, [0, 1] + [2] * 13 + [15] * 4),
    ],
)
def test_jump_hash_moves_a_key_only_to_the_newest_bucket(key, buckets):
    assert buckets == [jump_hash(key, count) for count in range(1, 20)]


def test_ketama_distributes_keys_as_libketama_does():
    ring = Ketama(f"server{number}" for number in range(10))

    keys = Counter(ring.node(f"foo{number}") for number in range(100_000))

    assert [9478, 9029, 10863, 10011, 9734, 9444, 10756, 10021, 10762, 9902] == [keys[f"server{number}"] for number in range(10)]


@pytest.mark.parametrize(("host", "entries"), [("127.0.0.1:", [2, 4, 0, 1, 5, 0, 3]), ("", [2, 5, 0, 3, 4, 1, 0])])
def test_maglev_fills_a_table_of_seven_entries_in_the_known_way(host, entries):
    hosts = [f"{host}{port}" for port in range(90, 96)]

    assert entries == [hosts.index(node) for node in Maglev(hosts, size=7).table]


def test_ketama_distributes_keys_by_weight_as_libketama_does():
    weights = {"10.0.1.1:11211": 600, "10.0.1.2:11211": 300, "10.0.1.3:11211": 200, "10.0.1.4:11211": 350, "10.0.1.5:11211": 3}
    ring = Ketama(weights)

    keys = Counter(ring.node(f"foo{number}") for number in range(10_000))

    assert [4346, 1976, 1183, 2495, 0] == [keys[node] for node in weights]  # results of the C library, version 0.1.1 on PyPI
    assert 4 == len(ring.nodes("foo0", count=5))


def test_ketama_rounds_a_share_as_libketama_does():
    """The expected values are the C library's. Exact arithmetic would give 160 points to each of 61 servers, and 480 to the three."""
    equal = Ketama(f"10.0.1.{number}:11211" for number in range(1, 62))
    weighted = Ketama({"10.0.1.1:11211": 1, "10.0.1.2:11211": 18, "10.0.1.3:11211": 21})

    assert [f"10.0.1.{number}:11211" for number in (24, 31, 8, 24, 10)] == [equal.node(f"k{key}") for key in (6, 77, 103, 191, 194)]
    keys = Counter(weighted.node(f"foo{number}") for number in range(10_000))
    assert [344, 4076, 5580] == [keys[node] for node in weighted]


def test_ketama_gives_a_point_that_two_servers_share_to_the_first_as_libketama_does():
    servers = ["10.0.3.170:11211", "10.0.4.142:11211"]

    assert servers == [Ketama(servers).node("k8"), Ketama(reversed(servers)).node("k8")]
