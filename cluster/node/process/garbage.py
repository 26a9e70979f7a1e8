"""Schedules the garbage collections of a node process, so that each pause is short.

Invariant: only a node's own process is affected. A program that embeds a node keeps control of its garbage collector.
"""

import asyncio
import gc
from collections.abc import Callable
from itertools import count
from random import Random

YOUNG_ALLOCATIONS, OLDER_ROUNDS, OLDEST_ROUNDS = 10_000, 2, 50_000
"""The garbage collector's thresholds for its three generations.

A partial collection scans 30,000 objects in about 3 ms, and requests wait during that time. A full collection scans the node's state, which
is large and has no reference cycles. Automatic full collections are therefore deferred until a billion objects have been allocated.
"""
YOUNG_CONTAINERS_MAX = 64
"""The number of new large containers after which the young generations are collected.

The collector schedules its work by counting new containers, regardless of their size, and then visits every item in them. Left to itself,
it would let thousands of restored, split or copied chunks of the key index accumulate, and block the node for 20 ms per million keys.
"""
FULL_INTERVAL_S = 12 * 3_600, 24 * 3_600
"""The range of the time between full collections. The time is random, so that nodes that start together do not pause together."""

_container_numbers: "count[int] | None" = None
"""Numbers the large containers. It is None outside a node process."""


def take_over() -> None:
    """Tunes the garbage collector of this process for a node."""
    global _container_numbers
    _container_numbers = count(1)
    gc.set_threshold(YOUNG_ALLOCATIONS, OLDER_ROUNDS, OLDEST_ROUNDS)


def on_large_container() -> None:
    """Notes the creation of a container with about a thousand items."""
    if _container_numbers is not None and next(_container_numbers) % YOUNG_CONTAINERS_MAX == 0:
        gc.collect(1)


def collect_rarely(rng: Random, *, is_leader: Callable[[], bool]) -> None:
    """Frees long-lived reference cycles once or twice a day. A leader skips its turn, because the pause could cause an election."""

    def collect() -> None:
        if not is_leader():
            gc.collect()
        collect_rarely(rng, is_leader=is_leader)

    asyncio.get_running_loop().call_later(rng.uniform(*FULL_INTERVAL_S), collect)
