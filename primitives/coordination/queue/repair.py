"""Scans for jobs that are missing from a queue's index, and repairs the index.

A scan is needed only after a worker has crashed, or while clients of the previous Quorate version are running. Nothing here affects safety,
because a worker still has to write the claim key to take a job that a scan has found.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from quorate.cluster.client.transaction import exists
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import absent, prefix
from quorate.cluster.kv_api.queues import CLAIM, NAME_BYTES, TRIES
from quorate.primitives.backends.keys.store import KeyStore, read_range
from quorate.primitives.coordination.queue.layout import POSITIONED, SEGMENT, SEGMENT_BYTES, Layout

PAGE_MIN = 3 * SEGMENT + 4
"""The number of keys in the first page of a scan. The page is large enough for SEGMENT jobs with three keys each, plus the first keys of
the next job.
"""
PAGE_MAX = 3_200
"""The maximum number of keys in a page of a scan. The page size doubles up to this limit, so that a long scan needs few round trips."""
REPAIRED_MAX = 160
"""The number of index entries that one transaction adds or deletes.

Each entry uses up to three of the 512 operations allowed in a transaction.
"""


class Unclaimed(NamedTuple):
    """An unclaimed job that a scan has found."""

    name: bytes
    revision: int
    was_taken: bool


async def scan(store: KeyStore, layout: Layout, missing_count: int) -> Unclaimed | None:
    """Scans the queue and returns the oldest available job.

    The scan also restores the entries of up to `missing_count` jobs that have dropped out of the index, so that later workers need not scan
    again.
    """
    boundary = layout.jobs + POSITIONED
    async with aclosing(_free_jobs(store, layout, layout.jobs, boundary)) as jobs:
        of_older_client = await anext(jobs, None)
    found: list[Unclaimed] = []
    async with aclosing(_free_jobs(store, layout, *prefix(boundary))) as jobs:
        async for job in jobs:
            found.append(job)
            if of_older_client is not None or not job.was_taken or len(found) >= missing_count:
                break
    orphans = [job.name for job in found[1:] if job.was_taken]
    for start in range(0, len(orphans), REPAIRED_MAX):
        names = orphans[start : start + REPAIRED_MAX]
        are_free = [each for name in names for each in (exists(layout.jobs + name), absent(layout.jobs + name + CLAIM))]
        await store.transaction(are_free, [each for name in names for each in layout.freeing(name)])
    return min(filter(None, [of_older_client, *found[:1]]), key=attrgetter("revision"), default=None)


async def sweep(store: KeyStore, layout: Layout) -> None:
    """Deletes stale entries at the front of the index. Workers of the previous Quorate version leave such entries behind when they finish a
    job.

    Job names are never reused, so the deletion can be unconditional.
    """
    entries = await store.range(prefix=layout.free, limit=REPAIRED_MAX)
    names = [entry.key[-NAME_BYTES:] for entry in entries.items]
    if not names:
        return
    found = await read_range(store, layout.jobs + names[0], layout.jobs + names[-1] + b"\0", keys_only=True)
    present = {item.key for item in found.items}
    if finished := [name for name in names if layout.jobs + name not in present]:
        await store.transaction([], [commands.delete(index + name) for name in finished for index in (layout.free, layout.returned)])


async def _free_jobs(store: KeyStore, layout: Layout, start: bytes, end: bytes) -> AsyncGenerator[Unclaimed]:
    """Yields the unclaimed jobs in a key range, oldest first."""
    name_index, limit = len(layout.jobs), PAGE_MIN
    while True:
        page = await store.range(start, end, limit=limit, keys_only=True)
        for start, of_segment in groupby(page.items, lambda item: item.key[: name_index + SEGMENT_BYTES]):
            if page.more and page.items[-1].key.startswith(start):
                break  # The next page begins with this segment, so that the segment is read in full.
            items = {item.key: item for item in of_segment}
            for key, item in sorted(items.items(), key=lambda pair: pair[1].create_revision):
                if len(key) == name_index + NAME_BYTES and key + CLAIM not in items:
                    yield Unclaimed(key[name_index:], item.create_revision, key + TRIES in items)
        if not page.more:
            return
        limit = min(2 * limit, PAGE_MAX)
