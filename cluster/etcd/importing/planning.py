"""Compares an etcd at one revision with the target group, and saves the changes that an import has to make. It writes nothing to either.

A key that already has the same value and lease in the target needs no change. Repeating an interrupted import therefore resumes it.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from hashlib import sha256
from tempfile import SpooledTemporaryFile
from typing import NamedTuple

from msgpack import Unpacker, packb

from quorate.cluster.client import Client
from quorate.cluster.etcd.importing.source import Source, SourceCompacted
from quorate.cluster.etcd.messages import Message
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import (
    CHOSEN_LEASE_ID_MAX,
    CHOSEN_LEASE_ID_MIN,
    KEY_BYTES_MAX,
    LEASE_KEYS_MAX,
    LEASES_MAX,
    VALUE_BYTES_MAX,
)
from quorate.cluster.kv_api.results import KeyValue
from quorate.text import visible

READINGS_MAX = 3
"""How often etcd is read from the start if it compacts the revision that is being read. An etcd that compacts by time keeps a new revision
for a whole period, so a third failure means that reading takes longer than that period.
"""
SPOOL_MEMORY_BYTES = 128 * 1_048_576
"""The size at which a spool of changes moves from memory to a temporary file."""
LEASE_QUERIES_MAX = 32
"""The number of leases whose TTL is requested concurrently. HTTP/2 servers normally allow at least 100 streams."""
EXAMPLES_MAX = 5
"""The number of keys that are kept for each kind of problem, to be named in a message."""
KEY_SHOWN_BYTES = 100
RESERVED_PREFIX = b"_quorate/"
"""The prefix of the keys of Quorate's own locks, queues and registrations, which an import never deletes."""

ReportProgress = Callable[[int, int], None]
"""Receives the number of keys that are done, and their total number."""


class Existing(Enum):
    """What an import does if a key has a different value or lease in the target."""

    FAIL = "fail"
    KEEP = "keep"
    OVERWRITE = "overwrite"
    MIRROR = "mirror"
    """Overwrites such keys, and also deletes the keys that only the target has."""


class Fate(Enum):
    """What an import does with one key. The values are the field names of the JSON report."""

    CREATED = "created"
    OVERWRITTEN = "overwritten"
    DELETED = "deleted"
    UNCHANGED = "unchanged"
    DIFFERENT = "different"
    """The key has another value or lease in the target, and keeps it."""
    ONLY_IN_TARGET = "only_in_target"
    EXPIRED = "expired"
    """The key is omitted, because its lease ended during the import."""
    OVERSIZED = "oversized"
    """The key is omitted, because it exceeds a limit."""


class Change(NamedTuple):
    """One write to the target."""

    key: bytes
    value: bytes | None
    """None to delete the key."""
    lease: int
    """The ID of the key's lease in etcd, or 0."""
    seen_revision: int
    """The key's mod revision in the target when the change was planned, or 0 if the key was absent."""

    @property
    def fate(self) -> Fate:
        return Fate.DELETED if self.value is None else Fate.OVERWRITTEN if self.seen_revision else Fate.CREATED


@dataclass(slots=True)
class PlannedLease:
    """A lease of etcd that has keys to import."""

    remaining_s: int
    key_count: int = 0
    target_id: int = 0
    """The ID of the lease in the target. It is 0 until the lease has been granted, or found there from an earlier import."""


def substitute_id(lease: int) -> int:
    """Returns the ID for a lease that cannot keep its own. It depends only on the old ID, so a repeated import finds the lease again."""
    return int.from_bytes(sha256(b"etcd lease %d" % lease).digest()[:8], "big") & CHOSEN_LEASE_ID_MAX | CHOSEN_LEASE_ID_MIN


class Spool:
    """A sequence of changes, which is first written and then read. Its file has no name, and only its owner can read it."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(SPOOL_MEMORY_BYTES)  # noqa: SIM115  # `close` closes it.

    def add(self, change: Change) -> None:
        self._file.write(packb(change))

    def __iter__(self) -> Iterator[Change]:
        self._file.seek(0)
        return map(Change._make, Unpacker(self._file))

    def close(self) -> None:
        self._file.close()


class Plan:
    """The changes that copy etcd at `revision` to the target. The owner must close the plan."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.source_key_count = 0
        self.source_unleased_count = 0
        self.counts: Counter[Fate] = Counter()
        self.examples: dict[Fate, list[str]] = {fate: [] for fate in (Fate.DIFFERENT, Fate.ONLY_IN_TARGET, Fate.OVERSIZED)}
        self.added_bytes = 0
        """The amount by which the keys and values in the target grow."""
        self.leases: dict[int, PlannedLease] = {}
        self.unleased, self.leased = Spool(), Spool()
        self.contenders: list[tuple[int, Change]] = []
        """The keys of etcd's locks and elections, each with its create revision, whose order decides who holds a lock."""

    @property
    def change_count(self) -> int:
        return self.counts[Fate.CREATED] + self.counts[Fate.OVERWRITTEN] + self.counts[Fate.DELETED]

    def close(self) -> None:
        self.unleased.close()
        self.leased.close()

    def leave(self, key: bytes, fate: Fate, detail: str = "") -> None:
        """Counts a key that is not written."""
        self.counts[fate] += 1
        if fate in self.examples and len(self.examples[fate]) < EXAMPLES_MAX:
            shown = visible(key[:KEY_SHOWN_BYTES]) + ("..." if len(key) > KEY_SHOWN_BYTES else "")
            self.examples[fate].append(f"{shown} ({detail})" if detail else shown)

    def write(self, item: Message, found: KeyValue | None) -> None:
        """Adds the write of one of etcd's keys, which replaces `found`."""
        key, value = item.key, item.value
        change = Change(key, value, item.lease, found.mod_revision if found else 0)
        self.counts[change.fate] += 1
        self.added_bytes += len(value) + (-len(found.value) if found else len(key))
        if not item.lease:
            self.unleased.add(change)
        elif key.endswith(b"/%x" % item.lease):
            self.contenders.append((item.create_revision, change))
        else:
            self.leased.add(change)

    def delete(self, found: KeyValue) -> None:
        self.counts[Fate.DELETED] += 1
        self.added_bytes -= len(found.key) + len(found.value)
        self.unleased.add(Change(found.key, None, 0, found.mod_revision))


async def make_plan(source: Source, target: Client, existing: Existing, report_progress: ReportProgress) -> Plan:
    """Reads etcd at its current revision and returns the plan. If etcd compacts that revision meanwhile, it starts again at a newer one."""
    for _ in range(READINGS_MAX - 1):
        with suppress(SourceCompacted):
            return await _Planner(source, target, existing, Plan(await source.revision())).run(report_progress)
    return await _Planner(source, target, existing, Plan(await source.revision())).run(report_progress)


async def has_changed(source: Source, plan: Plan, revision: int) -> bool:
    """Returns whether the source's keys at a later revision differ from the plan's. Keys that vanish with their leases do not count."""
    if revision == plan.revision:
        return False
    unleased_count = 0
    async for page in source.pages(revision, keys_only=True):
        if any(item.mod_revision > plan.revision for item in page.kvs):
            return True
        unleased_count += sum(not item.lease for item in page.kvs)
    return unleased_count != plan.source_unleased_count


class _Planner:
    """Walks through the keys of etcd and of the target side by side, in key order."""

    def __init__(self, source: Source, target: Client, existing: Existing, plan: Plan) -> None:
        self._source = source
        self._existing = existing
        self._plan = plan
        self._target_items = _current_items(target, source.prefix)
        self._next: KeyValue | None = None
        """The first key of the target that has not been considered yet."""
        self._live_lease_count = 0

    async def run(self, report_progress: ReportProgress) -> Plan:
        plan = self._plan
        try:
            await self._advance()
            async for page in self._source.pages(plan.revision):
                total = plan.source_key_count + page.count
                await self._query_leases(page)
                for item in page.kvs:
                    if self._admit(item):
                        self._compare(item, await self._find(item.key))
                plan.source_key_count += len(page.kvs)
                plan.source_unleased_count += sum(not item.lease for item in page.kvs)
                report_progress(plan.source_key_count, total)
            await self._find(None)
        except BaseException:
            plan.close()
            raise
        return plan

    async def _query_leases(self, page: Message) -> None:
        leases = self._plan.leases
        new = list({item.lease for item in page.kvs if item.lease and item.lease not in leases})
        for start in range(0, len(new), LEASE_QUERIES_MAX):
            ids = new[start : start + LEASE_QUERIES_MAX]
            for id, remaining_s in zip(ids, await asyncio.gather(*map(self._source.remaining_s, ids), return_exceptions=True)):
                if isinstance(remaining_s, BaseException):
                    raise remaining_s
                leases[id] = PlannedLease(remaining_s)

    def _admit(self, item: Message) -> bool:
        """Returns True if a key can be imported, and otherwise counts it as omitted."""
        lease = self._plan.leases.get(item.lease)
        if lease is not None and not lease.remaining_s:
            self._plan.leave(item.key, Fate.EXPIRED)
            return False
        if excess := self._excess(item, lease):
            self._plan.leave(item.key, Fate.OVERSIZED, excess)
            return False
        if lease is not None:
            self._live_lease_count += not lease.key_count
            lease.key_count += 1
        return True

    def _excess(self, item: Message, lease: PlannedLease | None) -> str:
        """Describes the limit that a key exceeds. Returns an empty string if there is none."""
        if len(item.key) > KEY_BYTES_MAX:
            return f"the key has {len(item.key):,} bytes, and the limit is {KEY_BYTES_MAX:,}"
        if len(item.value) > VALUE_BYTES_MAX:
            return f"the value has {len(item.value):,} bytes, and the limit is {VALUE_BYTES_MAX:,}"
        if lease is not None and lease.key_count >= LEASE_KEYS_MAX:
            return f"its lease has more than {LEASE_KEYS_MAX:,} keys"
        if lease is not None and not lease.key_count and self._live_lease_count >= LEASES_MAX:
            return f"there are more than {LEASES_MAX:,} leases"
        return ""

    async def _advance(self) -> None:
        self._next = await anext(self._target_items, None)

    async def _find(self, key: bytes | None) -> KeyValue | None:
        """Returns a key of the target, after handling the keys before it, which only the target has. None is after every key."""
        while (found := self._next) is not None and (key is None or found.key <= key):
            await self._advance()
            if found.key == key:
                return found
            if found.key.startswith(RESERVED_PREFIX):
                continue
            if self._existing is Existing.MIRROR:
                self._plan.delete(found)
            else:
                self._plan.leave(found.key, Fate.ONLY_IN_TARGET)
        return None

    def _compare(self, item: Message, found: KeyValue | None) -> None:
        plan = self._plan
        if found is None:
            plan.write(item, None)
            return
        has_same_lease = found.lease == item.lease or (item.lease != 0 and found.lease == substitute_id(item.lease))
        if has_same_lease and item.lease:
            plan.leases[item.lease].target_id = found.lease
        if has_same_lease and found.value == item.value:
            plan.leave(item.key, Fate.UNCHANGED)
        elif self._existing in (Existing.OVERWRITE, Existing.MIRROR):
            plan.write(item, found)
        else:
            plan.leave(item.key, Fate.DIFFERENT)


async def _current_items(target: Client, prefix: bytes) -> AsyncIterator[KeyValue]:
    """Yields the keys of the target. Unlike `Client.scan`, it does not fail if other writers push the first revision out of the history."""
    start, end = commands.prefix(prefix)
    while True:
        page = await target.range(start, end)
        for item in page.items:
            yield item
        if not page.more:
            return
        start = page.items[-1].key + b"\0"
