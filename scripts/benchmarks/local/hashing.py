"""Compares how fast consistent hashing libraries map a key to one of 100 nodes. Every hash ring has 160 points per node."""

from collections.abc import Callable
from itertools import cycle, islice

from uhashring import HashRing as UHashRing
from xxhash import xxh64_intdigest

from benchmarks.local.comparison import Comparison, Workload
from quorate import HashRing, Ketama, Maglev, Rendezvous, jump_hash

NODES = [f"10.0.0.{number}:11211" for number in range(100)]
KEYS = [f"user/{number}" for number in range(10_000)]


def lookup_workload(find: Callable[[str], object]) -> Workload:
    async def work(count: int) -> None:
        for key in islice(cycle(KEYS), count):
            find(key)

    return work


DICTIONARY = dict.fromkeys(KEYS, "10.0.0.1:11211")


def hash_and_dictionary(key: str) -> str:
    """Computes one hash and reads one dictionary entry. This is a lower bound on the cost of any table-based lookup."""
    xxh64_intdigest(key.encode())
    return DICTIONARY[key]


COMPARISONS = [
    Comparison(
        "ring: look-up",
        {
            "quorate": lookup_workload(HashRing(NODES).node),
            "uhashring": lookup_workload(UHashRing(NODES).get_node),
            "quorate (Ketama)": lookup_workload(Ketama(NODES).node),
            "uhashring (Ketama)": lookup_workload(UHashRing(NODES, hash_fn="ketama").get_node),
        },
    ),
    Comparison(
        "Maglev: look-up",
        {
            "quorate": lookup_workload(Maglev(NODES).node),
            "quorate (jump)": lookup_workload(lambda key: jump_hash(key, 100)),
            "quorate (rendezvous)": lookup_workload(Rendezvous(NODES).node),
            "a hash and a dictionary": lookup_workload(hash_and_dictionary),
        },
    ),
]
