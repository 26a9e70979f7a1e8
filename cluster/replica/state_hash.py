"""Hashes a frozen state without stalling the event loop.

A hash depends only on the bytes, not on how they are divided into parts. Any point-in-time view can be hashed, such as the whole state of a
group or only the keys of a `kv.snapshot.FrozenView`.
"""

import asyncio
from collections.abc import Callable, Iterable

from xxhash import xxh3_128

from quorate.clock import perf_counter
from quorate.cluster.replica.applying import SLICE_S

PAUSE_S = 4 * SLICE_S
"""The pause after each time slice, which leaves most of a node's time to its clients."""


async def hash_in_slices(parts: Iterable[bytes], work_s: Callable[[], float] = perf_counter) -> str:
    """Returns the hash of the concatenated parts as 32 hexadecimal digits."""
    hashed, until = xxh3_128(), work_s() + SLICE_S
    for part in parts:
        hashed.update(part)
        if work_s() > until:
            await asyncio.sleep(PAUSE_S)
            until = work_s() + SLICE_S
    return hashed.hexdigest()
