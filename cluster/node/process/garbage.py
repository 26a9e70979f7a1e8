"""Schedules the garbage collections of a node process, so that each pause is short.

Invariant: only a node's own process is affected. A program that embeds a node keeps control of its garbage collector.

Relies on internals of Python: the generations of the garbage collector, and `sys.getallocatedblocks`. This keeps a node's pauses short. A
small heap is fully collected every 5 to 10 minutes, and a large one about daily if the node leads no group. With `PYTHONMALLOC=malloc`,
every heap counts as large. Tested by tests/deterministic/cluster/node/test_garbage.py.
"""

import asyncio
import gc
import sys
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
FULL_INTERVAL_S = 300, 600
"""The range of the time between turns for a full collection. It is random, so that nodes that start together do not pause together."""
SMALL_HEAP_BLOCKS = 800_000
"""The number of allocated blocks up to which a leader runs full collections too. An empty node has about 250,000.

If every further block is an object that the collector tracks, the pause is up to 340 ms on a busy machine. The limit therefore shrinks in
proportion to an election timeout below one second.
"""
LARGE_HEAP_TURNS = 144
"""The number of turns between the full collections of a larger heap, which is about 18 hours."""

_container_numbers: count[int] | None = None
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


def collect_periodically(rng: Random, election_timeout_ms: int, *, is_leader: Callable[[], bool], turn: int = 1) -> None:
    """Frees long-lived reference cycles. A large heap is collected rarely, and only while the node leads no group."""
    blocks_max = SMALL_HEAP_BLOCKS * min(1, election_timeout_ms / 1000)

    def collect() -> None:
        # The count is 0 if Python's own allocator is disabled.
        is_due = 0 < sys.getallocatedblocks() <= blocks_max or (turn >= LARGE_HEAP_TURNS and not is_leader())
        if is_due:
            gc.collect()
        collect_periodically(rng, election_timeout_ms, is_leader=is_leader, turn=1 if is_due else turn + 1)

    asyncio.get_running_loop().call_later(rng.uniform(*FULL_INTERVAL_S), collect)
