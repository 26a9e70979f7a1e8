"""Shows how many keys move when a node is added, with consistent hashing and with a hash modulo the number of nodes."""

from collections.abc import Callable
from zlib import crc32

from quorate import HashRing, Ketama, Maglev, Rendezvous, jump_hash
from quorate.testkit.demo import argument_parser, table

KEYS = [f"user/{number}" for number in range(10_000)]
OLD, NEW = ["a", "b", "c", "d"], "e"
ALGORITHMS: dict[str, Callable[[list[str]], Callable[[str], str]]] = {
    "hash modulo n": lambda nodes: lambda key: nodes[crc32(key.encode()) % len(nodes)],
    "hash ring": lambda nodes: HashRing(nodes).node,
    "ketama": lambda nodes: Ketama(nodes).node,
    "rendezvous": lambda nodes: Rendezvous(nodes).node,
    "jump": lambda nodes: lambda key: nodes[jump_hash(key, len(nodes))],
    "Maglev": lambda nodes: Maglev(nodes).node,
}
"""Each algorithm takes the nodes and returns the function that finds a key's node."""


def row(name: str) -> tuple[str, ...]:
    before, after = ALGORITHMS[name](OLD), ALGORITHMS[name]([*OLD, NEW])
    moved = [after(key) for key in KEYS if after(key) != before(key)]
    return name, *(f"{count / len(KEYS):.1%}" for count in (len(moved), moved.count(NEW), len(moved) - moved.count(NEW)))


if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    print(f"A node joins {len(OLD)} others. Ideally, {1 / (len(OLD) + 1):.0%} of the {len(KEYS):,} keys move.\n")
    table(("ALGORITHM", "KEYS MOVED", "TO THE NEW NODE", "BETWEEN OLD NODES"), *map(row, ALGORITHMS))
