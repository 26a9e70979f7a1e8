"""Keys of the cluster's own groups in transactions: what a block reads and writes there, and the group as a resource manager.

Reads are linearizable and take no lock; writes are kept here. At the end of the block one command validates and locks everything that was
read, together with what is to be written (cluster/kv/locks.py). So a transaction that commits has read and written at one moment. One
that has read something outdated is refused: what a block sees is certain only once it is committed.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from random import Random

from quorate.clock import TIMEOUT_S_MAX
from quorate.cluster.client import Client, Lease
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.commands import Text, to_bytes
from quorate.cluster.kv_api.limits import PREPARED_KEYS_MAX
from quorate.cluster.kv_api.results import BranchOutcome, KeyChanged, KeyLocked, KeyValue, RangeResult
from quorate.cluster.wire.request_limits import check_size
from quorate.errors import BadRequest, QuorateError, TooLarge
from quorate.transactions.client.participation import Participation
from quorate.transactions.records import began_ms
from quorate.transactions.resources import BranchId, Finished, ResourceManager, Work, name_of_group

CALL_S = 5.0
"""For a decision to be carried out, by one attempt."""
YOUNGER_S = 0.05
"""A transaction that meets a lock of an older one tries again for so long: the older one may meet its locks in another group, and must not
wait for them for ever. An older one tries again until its deadline."""
PAUSE_S_MAX = 0.02

FINISHED = {
    BranchOutcome.COMMITTED: Finished.COMMITTED,
    BranchOutcome.ROLLED_BACK: Finished.ROLLED_BACK,
    BranchOutcome.UNKNOWN: Finished.HEURISTIC,
}


class GroupKeys(ResourceManager):
    """One group of the cluster."""

    asks_for_decisions = True  # see coordinator/groups.py
    has_details = True

    def __init__(self, group: str, client: Callable[[], Client]) -> None:
        """`client` gives that of the group, once there is one."""
        self.name = name_of_group(group)
        self.group = group
        self._client = client
        self._refused: set[str] = set()
        """Branches whose preparation was refused for certain: there is nothing to roll back."""

    def __repr__(self) -> str:
        return f"<GroupKeys {self.group}>"

    async def open(self, coordinator: str) -> None:
        try:
            await self.prepared()
        except QuorateError as error:
            raise type(error)(f"the keys of group {self.group!r}: {error.message}", **error.details) from None

    async def begin(self, branch: BranchId, *, timeout: float) -> "KeysWork":
        return KeysWork(self, branch, timeout)

    async def prepare(self, branch: BranchId, work: "KeysWork") -> None:
        """Raises KeyLocked, KeyChanged or another refusal if the branch cannot be prepared."""
        began = began_ms(branch.gid)
        reads = [(key, 0 if item is None else item.mod_revision) for key, item in work.reads.items()]
        ranges = [(seen.start, seen.end, seen.revision, len(seen.items)) for seen in work.ranges]
        writes = [(key, value, lease) for key, (value, lease) in work.writes.items()]
        check_size((reads, ranges, writes), "a transaction")
        command = commands.encode(commands.prepare(str(branch), began, reads, ranges, writes))
        loop = asyncio.get_running_loop()
        first, attempt = loop.time(), 0
        while True:
            try:
                decoding.decode_prepare(await self._client().propose(command, timeout=work.left))
                return
            except KeyLocked as locked:
                until = work.until if began < locked.began else min(work.until, first + YOUNGER_S)
                attempt += 1
                pause = Random(f"{branch} {attempt}").uniform(0.001, PAUSE_S_MAX)
                if loop.time() + pause >= until:
                    self._refused.add(str(branch))
                    raise
            except QuorateError as error:
                if error.definite:
                    self._refused.add(str(branch))
                raise
            await asyncio.sleep(pause)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> Finished:
        if not commit and str(branch) in self._refused:
            self._refused.remove(str(branch))
            return Finished.ROLLED_BACK
        command = commands.encode(commands.finish(str(branch), began_ms(branch.gid), commit=commit))
        return FINISHED[decoding.decode_finish(await self._client().propose(command, timeout=CALL_S)).outcome]

    async def prepared(self) -> list[BranchId]:
        found: list[str] = []
        more = True
        while more:
            query = commands.encode(commands.prepared(after=found[-1] if found else ""))
            ids, more = decoding.decode_prepared(await self._client().query(query, timeout=CALL_S))
            found += ids
        return [branch for id in found if (branch := BranchId.parse(id)) is not None]

    async def close(self) -> None:
        """The client belongs to the coordinator."""


class SeenRange:
    """Keys of [start, end), all of them, as of one revision."""

    def __init__(self, start: bytes, end: bytes, revision: int, items: tuple[KeyValue, ...]) -> None:
        self.start = start
        self.end = end
        self.revision = revision
        self.items = {item.key: item for item in items}

    def has(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def covers(self, start: bytes, end: bytes) -> bool:
        return self.start <= start and (not self.end or (end != b"" and end <= self.end))


class KeysWork(Work):
    """What one transaction has read in a group, and will write there."""

    def __init__(self, resource: GroupKeys, branch: BranchId, timeout: float) -> None:
        self.details = {"group": resource.group}
        self.until = asyncio.get_running_loop().time() + timeout
        self.reads: dict[bytes, KeyValue | None] = {}
        self.ranges: list[SeenRange] = []
        self.writes: dict[bytes, tuple[bytes | None, int]] = {}
        """Key: value or None to delete it, and its lease."""
        self._resource = resource
        self._branch = branch

    @property
    def left(self) -> float:
        """The timeout of one request, in seconds. A transaction may last longer than a request."""
        return min(TIMEOUT_S_MAX, max(0.001, self.until - asyncio.get_running_loop().time()))

    async def prepare(self) -> None:
        await self._resource.prepare(self._branch, self)

    async def abandon(self) -> None:
        """Nothing has left this process."""

    async def read(self, key: bytes) -> KeyValue | None:
        """As this transaction sees it. Its own writes have no revisions yet."""
        if key in self.writes:
            value, lease = self.writes[key]
            return None if value is None else KeyValue(key, value, 0, 0, 0, lease)
        for seen in self.ranges:
            if seen.has(key):
                return seen.items.get(key)
        if key not in self.reads:
            self.reads[key] = await self._client.get(key, timeout=self.left)
        return self.reads[key]

    async def read_range(self, start: bytes, end: bytes, *, limit: int, descending: bool) -> RangeResult:
        """`total` counts the keys that were looked at: all, unless the limit was reached."""
        seen = next((seen for seen in self.ranges if seen.covers(start, end)), None)
        if seen is None:
            # One more than wanted, to know whether there is another; and what this transaction deletes does not count.
            needed = limit + 1 + sum(_is_within(key, start, end) for key in self.writes) if limit else 0
            seen = await self._fetch(start, end, needed, descending=descending)
            self._check_unchanged(seen)
            self.ranges.append(seen)
        low, high = max(start, seen.start), seen.end if not end or (seen.end and seen.end < end) else end
        items = {key: item for key, item in seen.items.items() if _is_within(key, low, high)}
        for key, (value, lease) in self.writes.items():
            if _is_within(key, low, high):
                items.pop(key, None)
                if value is not None:
                    items[key] = KeyValue(key, value, 0, 0, 0, lease)
        ordered = sorted(items.values(), reverse=descending)
        wanted = ordered[:limit] if limit else ordered
        return RangeResult(seen.revision, len(ordered), len(wanted) < len(ordered), tuple(wanted))

    async def _fetch(self, start: bytes, end: bytes, needed: int, *, descending: bool) -> SeenRange:
        """The whole range, or as far as there are `needed` keys."""
        found: list[KeyValue] = []
        low, high, revision = start, end, 0
        while True:
            left = needed - len(found) if needed else 0
            page = await self._client.range(low, high, limit=left, revision=revision, descending=descending, timeout=self.left)
            found += page.items
            revision = revision or page.revision
            if len(found) > PREPARED_KEYS_MAX:
                raise TooLarge(f"a transaction reads ranges of at most {PREPARED_KEYS_MAX} keys; read less, or with a limit")
            if not page.more:
                return SeenRange(start, end, revision, tuple(found))
            if descending:
                high = found[-1].key
            else:
                low = found[-1].key + b"\0"
            if needed and len(found) >= needed:
                return SeenRange(high if descending else start, end if descending else low, revision, tuple(found))

    def _check_unchanged(self, seen: SeenRange) -> None:
        """Whoever reads twice sees the same, or this error."""
        before = {key: item for key, item in self.reads.items() if seen.has(key)}
        for other in self.ranges:
            before.update((key, item) for key, item in other.items.items() if seen.has(key))
            before.update((key, None) for key in seen.items if other.has(key) and key not in other.items)
        for key, item in before.items():
            if seen.items.get(key) != item:
                raise KeyChanged(f"others have changed {key!r:.80} since this transaction read it; begin it again")

    @property
    def _client(self) -> Client:
        return self._resource._client()


class Keys:
    """The keys of one group, inside `async with tx.begin()`. Made by `Coordinator.keys`.

    The methods are those of the client, but writes are made at the end of the block, so they tell no revision."""

    def __init__(self, resource: GroupKeys, current: Callable[[], Participation]) -> None:
        self._resource = resource
        self._current = current

    def __repr__(self) -> str:
        return f"<Keys {self._resource.group}>"

    @asynccontextmanager
    async def _work(self) -> AsyncIterator[KeysWork]:
        async with self._current().work_on(self._resource) as work:
            assert isinstance(work, KeysWork), work
            yield work

    async def get(self, key: Text) -> KeyValue | None:
        """A key, None if it is absent. What this transaction has put itself has revision 0."""
        async with self._work() as work:
            return await work.read(_checked(key))

    async def range(
        self, start: Text = "", end: Text = "", *, prefix: Text | None = None, limit: int = 0, descending: bool = False
    ) -> RangeResult:
        """Keys of [start, end), or with a prefix, in order. TooLarge above 10,000. Nobody else may add or change keys there until this
        transaction has ended; with a limit, only as far as the range was read, and `total` counts up to there."""
        async with self._work() as work:
            low, high = commands.bounds(start, end, prefix)
            return await work.read_range(low, high, limit=limit, descending=descending)

    async def put(self, key: Text, value: Text, *, lease: Lease | int = 0, keep_lease: bool = False) -> None:
        """Set a key. `lease` ties it to one, `keep_lease` leaves it on its own."""
        if keep_lease:
            before = await self.get(key)
            lease = before.lease if before is not None else 0
        await self._write(key, value, lease.id if isinstance(lease, Lease) else lease)

    async def delete(self, key: Text) -> None:
        """Remove a key; an absent one is no error."""
        await self._write(key, None, 0)

    async def _write(self, key: Text, value: Text | None, lease: int) -> None:
        transaction = self._current()
        work = await transaction.idle_work(self._resource)
        assert isinstance(work, KeysWork), work
        try:
            work.writes[_checked(key)] = None if value is None else to_bytes(value), lease
        except (BadRequest, TooLarge) as error:
            transaction.fail(error)
            raise

    async def delete_range(self, start: Text = "", end: Text = "", *, prefix: Text | None = None) -> int:
        """Remove the keys of [start, end), or with a prefix; how many there were."""
        async with self._work() as work:
            low, high = commands.bounds(start, end, prefix)
            found = await work.read_range(low, high, limit=0, descending=False)
            work.writes.update((item.key, (None, 0)) for item in found.items)
            return len(found.items)

    async def compare_and_swap(self, key: Text, *, expected: Text | int | None, value: Text | None) -> bool:
        """Set the key to `value` (None: delete it) if it is as expected: its value, its mod revision (an int), or absent (None). Whether it
        was."""
        async with self._work() as work:
            name = _checked(key)
            item = await work.read(name)
            if isinstance(expected, int):
                is_expected = expected == (0 if item is None else item.mod_revision)
            else:
                is_expected = (None if item is None else item.value) == (None if expected is None else to_bytes(expected))
            if not is_expected:
                return False
            work.writes[name] = None if value is None else to_bytes(value), 0
            return True


def _checked(key: Text) -> bytes:
    name = to_bytes(key)
    if not name:
        raise BadRequest("a key has at least one byte")
    return name


def _is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return start <= key and (not end or key < end)
