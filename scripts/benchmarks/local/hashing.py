"""Compares the lookup of a key's node among 100 nodes. Like Quorate, both libraries give each node 160 points on the ring."""

from collections.abc import Callable
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory

from ketama import Ketama as LibKetama
from uhashring import HashRing as UHashRing
from xxhash import xxh64_intdigest

from benchmarks.local.contest import Contest, Work
from quorate import HashRing, Ketama, Maglev, Rendezvous, jump_hash

NODES = [f"10.0.0.{number}:11211" for number in range(100)]
KEYS = [f"user/{number}" for number in range(10_000)]


def looked_up(find: Callable[[str], object]) -> Work:
    async def work(count: int) -> None:
        for key in islice(cycle(KEYS), count):
            find(key)

    return work


def libketama() -> LibKetama:
    with TemporaryDirectory() as folder:
        path = Path(folder) / "nodes"
        path.write_text("".join(f"{node}\t1\n" for node in NODES))
        return LibKetama(str(path))


DICTIONARY = dict.fromkeys(KEYS, "10.0.0.1:11211")


def hash_and_dictionary(key: str) -> str:
    """Does the minimum work of any table lookup: one hash and one dictionary access."""
    xxh64_intdigest(key.encode())
    return DICTIONARY[key]


CONTESTS = [
    Contest(
        "ring: look-up",
        {
            "quorate": looked_up(HashRing(NODES).node),
            "uhashring": looked_up(UHashRing(NODES).get_node),
        },
        times_as_fast=3,
    ),
    Contest(
        "ring: look-up, beside a library in C",
        {
            "quorate": looked_up(HashRing(NODES).node),
            "quorate (Ketama)": looked_up(Ketama(NODES).node),
            "ketama": looked_up(libketama().get_server),
        },
    ),
    Contest(
        "Maglev: look-up",
        {
            "quorate": looked_up(Maglev(NODES).node),
            "quorate (jump)": looked_up(lambda key: jump_hash(key, 100)),
            "quorate (rendezvous)": looked_up(Rendezvous(NODES).node),
            "a hash and a dictionary": looked_up(hash_and_dictionary),
        },
        times_as_fast=0.8,
    ),
]
