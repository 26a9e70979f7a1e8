"""Defines which anomalies each isolation level forbids.

A level is violated only by anomalies that its definition excludes. The sources are Adya's thesis (1999) for the cycle classes, Cerone and
Gotsman (2018) for snapshot isolation, and Daudjee and Salem (2004, 2006) for the strong and session variants of snapshot isolation.

Each anomaly has two ranks. The class rank is an index into `CLASSES` and depends on the kinds of dependencies in the anomaly's cycle. The
order rank is an index into `ORDERS` and depends on the ordering guarantee that the cycle assumes. Each level has the same two ranks, and it
forbids an anomaly if neither rank of the anomaly exceeds the level's.
"""

from collections.abc import Iterable

CLASSES = ("G0", "G1c", "G-single", "G-nonadjacent", "G2")
"""The classes of dependency cycles, most severe first.

G0 has only `ww` edges, and G1c has `ww` and `wr` edges. G-single has one `rw` edge, G-nonadjacent has several non-adjacent `rw` edges, and
G2 can have any edges.
"""
ORDERS = ("", "-process", "-realtime")
"""The suffixes of anomaly names. A cycle that uses only data dependencies has no suffix. The other suffixes mark cycles that also use
process order or real-time order.
"""

LEVELS = {
    "strict-serializable": (4, 2),
    "strong-session-serializable": (4, 1),
    "serializable": (4, 0),
    "strong-snapshot-isolation": (3, 2),
    "strong-session-snapshot-isolation": (3, 1),
    "snapshot-isolation": (3, 0),
    "read-committed": (1, 0),
}
"""Maps each isolation level to a pair of indices: the last entry of `CLASSES` that the level forbids, and the strongest entry of `ORDERS`
that it guarantees.
"""

ANOMALY_RANKS = {
    **{name + suffix: (place, order) for place, name in enumerate(CLASSES) for order, suffix in enumerate(ORDERS)},
    **dict.fromkeys(("incompatible order", "duplicate write", "garbage read", "internal", "G1a", "G1b", "dirty update"), (0, 0)),
    **dict.fromkeys(("non-repeatable read", "lost update"), (2, 0)),
}
"""Maps each anomaly to its pair of indices into `CLASSES` and `ORDERS`. An anomaly without a cycle violates the same levels as a cycle with
the same indices.
"""


def violates(anomaly: str, level: str) -> bool:
    place, order = ANOMALY_RANKS[anomaly]
    last, kept = LEVELS[level]
    return place <= last and order <= kept


def strongest(anomalies: Iterable[str]) -> list[str]:
    """Returns the strongest isolation levels that are not violated by any of the anomalies. The list is empty if even read-committed is
    violated.
    """
    found = set(anomalies)
    left = {level: place for level, place in LEVELS.items() if not any(violates(anomaly, level) for anomaly in found)}
    return [
        level
        for level, (last, kept) in left.items()
        if not any(other != level and last <= more and kept <= stricter for other, (more, stricter) in left.items())
    ]
