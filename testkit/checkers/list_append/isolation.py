"""Defines which anomalies each isolation level forbids.

A level is violated only by anomalies that its definition excludes. The sources are Adya's thesis (1999) for the cycle classes, Cerone and
Gotsman (2018) for snapshot isolation, and Daudjee and Salem (2004, 2006) for its strong and session variants.

An anomaly has two ranks. Its class depends on the kinds of dependencies in its cycle. Its order depends on the ordering guarantee that the
cycle assumes. A level also has two ranks, and it forbids the anomalies whose ranks do not exceed its own.
"""

from collections.abc import Iterable

CLASSES = ("G0", "G1c", "G-single", "G-nonadjacent", "G2")
"""The cycle classes, most severe first: only ww edges, ww and wr edges, one rw edge, several non-adjacent rw edges, and any edges."""
ORDERS = ("", "-process", "-realtime")
"""The name suffixes for cycles that use only data dependencies, that also use process order, and that also use real-time order."""

LEVELS = {
    "strict-serializable": (4, 2),
    "strong-session-serializable": (4, 1),
    "serializable": (4, 0),
    "strong-snapshot-isolation": (3, 2),
    "strong-session-snapshot-isolation": (3, 1),
    "snapshot-isolation": (3, 0),
    "read-committed": (1, 0),
}
"""Maps each level to the last class that it forbids and the strongest order that it guarantees."""

ANOMALY_RANKS = {
    **{name + suffix: (place, order) for place, name in enumerate(CLASSES) for order, suffix in enumerate(ORDERS)},
    **dict.fromkeys(("incompatible order", "duplicate write", "garbage read", "internal", "G1a", "G1b", "dirty update"), (0, 0)),
    **dict.fromkeys(("non-repeatable read", "lost update"), (2, 0)),
}
"""Maps each anomaly to its (class, order). A non-cycle anomaly violates the same levels as a cycle with the same ranks."""


def violates(anomaly: str, level: str) -> bool:
    place, order = ANOMALY_RANKS[anomaly]
    last, kept = LEVELS[level]
    return place <= last and order <= kept


def strongest(anomalies: Iterable[str]) -> list[str]:
    """Returns the strongest levels that none of the anomalies violates. The list is empty if even read-committed is violated."""
    found = set(anomalies)
    left = {level: place for level, place in LEVELS.items() if not any(violates(anomaly, level) for anomaly in found)}
    return [
        level
        for level, (last, kept) in left.items()
        if not any(other != level and last <= more and kept <= stricter for other, (more, stricter) in left.items())
    ]
