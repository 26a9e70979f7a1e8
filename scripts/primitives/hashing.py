"""Shows how many keys move when a node is added, with consistent hashing and with a hash modulo the number of nodes."""

from collections.abc import Callable
from zlib import crc32

from quorate import HashRing, Ketama, Maglev, Rendezvous, jump_hash
from quorate.testkit.demo import Finding, argument_parser, conclude, table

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


def shares(name: str) -> tuple[float, ...]:
    """Returns the shares of the keys that move at all, to the new node, and between old nodes."""
    before, after = ALGORITHMS[name](OLD), ALGORITHMS[name]([*OLD, NEW])
    moved = [after(key) for key in KEYS if after(key) != before(key)]
    return tuple(count / len(KEYS) for count in (len(moved), moved.count(NEW), len(moved) - moved.count(NEW)))


if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    print(f"A node joins {len(OLD)} others. Ideally, {1 / (len(OLD) + 1):.0%} of the {len(KEYS):,} keys move.\n")
    found = {name: shares(name) for name in ALGORITHMS}
    rows = [(name, *(f"{share:.1%}" for share in each)) for name, each in found.items()]
    table(("ALGORITHM", "KEYS MOVED", "TO THE NEW NODE", "BETWEEN OLD NODES"), *rows)
    (modulo_moved, _, modulo_needless), *consistent = found.values()
    moved, _, needless = map(max, zip(*consistent))
    conclude(
        Finding(
            "With a hash modulo n, a new node moves most keys, which would empty a cache.",
            f"{modulo_moved:.1%} moved, {modulo_needless:.1%} between old nodes",
            modulo_moved > 1 / 2,
        ),
        Finding(
            "Consistent hashing moves little more than the new node's share.",
            f"at most {moved:.1%} moved, {needless:.1%} between old nodes",
            moved < 1.25 / (len(OLD) + 1),
        ),
    )
