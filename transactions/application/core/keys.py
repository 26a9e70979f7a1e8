"""Lets the cluster's own key-value groups take part in transactions as resource managers.

Reads are linearizable and take no locks. Writes are buffered in this process. At the end of the transaction block, one command validates
and locks the read set and the write set (cluster/kv/locks.py). A committed transaction has therefore read and written at a single point in
time. A transaction with a stale read is refused. The values that a transaction reads are guaranteed to be consistent only if the
transaction commits.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from random import Random

from quorate.awaiting import decision
from quorate.clock import TIMEOUT_S_MAX
from quorate.cluster.client import Client, Lease
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.commands import Text, to_bytes
from quorate.cluster.kv_api.limits import PREPARED_KEYS_MAX
from quorate.cluster.kv_api.results import BranchOutcome, KeyChanged, KeyLocked, KeyValue, PreparedList, RangeResult
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.cluster.wire.request_limits import too_large
from quorate.enclosing import must_be_awaited
from quorate.errors import BadRequest, QuorateError, TooLarge, own_refusal, recreated
from quorate.inputs.arguments import check_flags, check_integer, require
from quorate.transactions.application.core.current import detached
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.scopes import Effect, ScopeTree
from quorate.transactions.model.records import began_ms
from quorate.transactions.model.resources import BranchId, BranchResult, ResourceManager, Work, name_of_group

FINISH_TIMEOUT_S = 5.0
"""The timeout of one attempt to commit or roll back a branch."""
YOUNGER_WAIT_S = 0.05
"""How long a transaction keeps retrying when an older transaction holds a conflicting lock.

The limit prevents deadlock, because the older transaction might be waiting for the younger one in another group. When the lock holder is
the younger transaction, the older one retries until its own deadline.
"""
RETRY_DELAY_S_MAX = 0.02
LAST_ID = "~"
"""A string that sorts after the id of every branch."""

FINISHED = {
    BranchOutcome.COMMITTED: BranchResult.COMMITTED,
    BranchOutcome.ROLLED_BACK: BranchResult.ROLLED_BACK,
    BranchOutcome.UNKNOWN: BranchResult.HEURISTIC,
}


class _Uncommitted(int):
    """The revision of a buffered write. It equals 0, but `compare_and_swap` distinguishes it from the 0 that denotes a missing key."""


UNCOMMITTED = _Uncommitted()


class GroupKeys(ResourceManager):
    """The resource manager for one key-value group of the cluster."""

    asks_for_decisions = True  # See node/groups.py.
    has_details = True

    def __init__(self, group: str, client: Callable[[], Client]) -> None:
        """Creates the resource manager. `client` is a function, because the group's client exists only after the coordinator has been
        entered.
        """
        self.name = name_of_group(group)
        self.group = group
        self.client = client
        self._refused: set[str] = set()
        """The branches that need no rollback, because their prepare request was definitely refused."""

    def __repr__(self) -> str:
        return f"<GroupKeys {self.group}>"

    async def open(self, coordinator: str) -> None:
        try:
            await self._prepared_after(LAST_ID)  # The query checks the group and the permission, and lists nothing.
        except QuorateError as error:
            raise recreated(error, f"cannot use the keys of group {self.group!r}: {error.message}") from None

    async def begin(self, branch: BranchId, *, timeout: float) -> KeysWork:
        return KeysWork(self, branch, timeout)

    async def prepare(self, branch: BranchId, work: KeysWork) -> None:
        """Prepares the branch. Raises KeyLocked, KeyChanged or another error if that is not possible."""
        began = began_ms(branch.gid)
        reads = [(key, 0 if item is None else item.mod_revision) for key, item in work.reads.items()] if work.reads else []
        ranges = [(seen.start, seen.end, seen.revision, len(seen.items)) for seen in work.ranges] if work.ranges else []
        writes = [(key, value, lease) for key, (value, lease) in work.writes.items()]
        if sum([len(key) + len(value or b"") for key, value, _ in writes]) > COMMAND_BYTES_MAX:  # Encoding would copy all values.
            raise too_large("a transaction", COMMAND_BYTES_MAX)
        command = commands.encode(commands.prepare(str(branch), began, reads, ranges, writes))
        loop = asyncio.get_running_loop()
        first, attempt = loop.time(), 0
        while True:
            try:
                decoding.decode_prepare(await self._propose(command, work.left))
                return
            except KeyLocked as locked:
                until = work.until if began < locked.began else min(work.until, first + YOUNGER_WAIT_S)
                attempt += 1
                pause = Random(f"{branch} {attempt}").uniform(0.001, RETRY_DELAY_S_MAX)
                if loop.time() + pause >= until:
                    self._refused.add(str(branch))
                    raise
            except QuorateError as error:
                if error.definite:
                    self._refused.add(str(branch))
                raise
            await asyncio.sleep(pause)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        if not commit and str(branch) in self._refused:
            self._refused.remove(str(branch))
            return BranchResult.ROLLED_BACK
        command = commands.encode(commands.finish(str(branch), began_ms(branch.gid), commit=commit))
        return FINISHED[decoding.decode_finish(await self._propose(command, FINISH_TIMEOUT_S)).outcome]

    async def _propose(self, command: bytes, timeout_s: float) -> bytes:
        with detached():  # The client refuses the writes of a transaction's code.
            return await self.client().propose(command, timeout=timeout_s)

    async def prepared(self) -> list[BranchId]:
        found: list[str] = []
        more = True
        while more:
            ids, more = await self._prepared_after(found[-1] if found else "")
            found += ids
        return [branch for id in found if (branch := BranchId.parse(id)) is not None]

    async def _prepared_after(self, id: str) -> PreparedList:
        query = commands.encode(commands.prepared(after=id))
        return decoding.decode_prepared(await self.client().query(query, timeout=FINISH_TIMEOUT_S))

    async def close(self) -> None:
        """Does nothing, because the coordinator owns the client."""


class ReadRange:
    """A range of keys, [start, end), as read at one revision."""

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
    """The read set and the buffered writes of one transaction in one group."""

    def __init__(self, resource: GroupKeys, branch: BranchId, timeout: float) -> None:
        self.details = {"group": resource.group}
        self.until = asyncio.get_running_loop().time() + timeout
        self.reads: dict[bytes, KeyValue | None] = {}
        self.ranges: list[ReadRange] = []
        self.writes: dict[bytes, tuple[bytes | None, int]] = {}
        """The new value and the lease of each written key. A value of None deletes the key."""
        self._resource = resource
        self._branch = branch

    @property
    def left(self) -> float:
        """The timeout for the next request, in seconds. It is the time until the transaction's deadline, capped at `TIMEOUT_S_MAX`."""
        return min(TIMEOUT_S_MAX, max(0.001, self.until - asyncio.get_running_loop().time()))

    @property
    def has_written(self) -> bool:
        return bool(self.writes)

    def write(self, scopes: ScopeTree, key: bytes, value: bytes | None, lease: int = 0) -> None:
        """Buffers a write, which is dropped if its scope fails."""
        before, written = self.writes.get(key), (value, lease)

        async def undo() -> None:
            if self.writes.pop(key) is not written:
                raise own_refusal("another task has written the key since")
            if before is not None:
                self.writes[key] = before

        scopes.admit(Effect("a write to a key", undo))
        self.writes[key] = written

    async def prepare(self) -> None:
        await self._resource.prepare(self._branch, self)

    async def abandon(self) -> None:
        """Does nothing, because the writes have not left this process."""

    async def read(self, key: bytes) -> KeyValue | None:
        """Returns the key and its value, taking this transaction's buffered writes into account. A key that this transaction has written
        has revision 0.
        """
        if key in self.writes:
            value, lease = self.writes[key]
            return None if value is None else KeyValue(key, value, 0, UNCOMMITTED, 0, lease)
        for seen in self.ranges:
            if seen.has(key):
                return seen.items.get(key)
        if key not in self.reads:
            self.reads[key] = await self._client.get(key, timeout=self.left)
        return self.reads[key]

    async def read_range(self, start: bytes, end: bytes, *, limit: int, descending: bool) -> RangeResult:
        """Returns the keys in the range, taking this transaction's buffered writes into account. If the limit was reached, `total` counts
        only the keys that were read.
        """
        seen = next((seen for seen in self.ranges if seen.covers(start, end)), None)
        if seen is None:
            # One extra key shows whether there are more. Further extra keys make up for those that this transaction deletes.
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
                    items[key] = KeyValue(key, value, 0, UNCOMMITTED, 0, lease)
        ordered = sorted(items.values(), reverse=descending)
        wanted = ordered[:limit] if limit else ordered
        return RangeResult(seen.revision, len(ordered), len(wanted) < len(ordered), tuple(wanted))

    async def _fetch(self, start: bytes, end: bytes, needed: int, *, descending: bool) -> ReadRange:
        """Reads keys from the range until it has the number given by `needed`, or until the range is exhausted. If `needed` is 0, reads the
        whole range.
        """
        found: list[KeyValue] = []
        low, high, revision = start, end, 0
        while True:
            left = needed - len(found) if needed else 0
            page = await self._client.range(low, high, limit=left, revision=revision, descending=descending, timeout=self.left)
            found += page.items
            revision = revision or page.revision
            if len(found) > PREPARED_KEYS_MAX:
                raise TooLarge(
                    f"a range read in a transaction can return at most {PREPARED_KEYS_MAX} keys; read a smaller range, or pass a limit"
                )
            if not page.more:
                return ReadRange(start, end, revision, tuple(found))
            if descending:
                high = found[-1].key
            else:
                low = found[-1].key + b"\0"
            if needed and len(found) >= needed:
                return ReadRange(high if descending else start, end if descending else low, revision, tuple(found))

    def _check_unchanged(self, seen: ReadRange) -> None:
        """Raises KeyChanged if the range contradicts an earlier read, so that reads are repeatable."""
        before = {key: item for key, item in self.reads.items() if seen.has(key)}
        for other in self.ranges:
            before.update((key, item) for key, item in other.items.items() if seen.has(key))
            before.update((key, None) for key in seen.items if other.has(key) and key not in other.items)
        for key, item in before.items():
            if seen.items.get(key) != item:
                raise KeyChanged(f"key {key!r:.80} has changed since this transaction read it; retry the transaction")

    @property
    def _client(self) -> Client:
        return self._resource.client()


class Keys:
    """Reads and writes the keys of one group inside a transaction. Create it with `Coordinator.keys`.

    The methods mirror those of `Client`. Writes are buffered until the transaction commits, so they return no revision. If another client
    changes a key that the transaction has read, the transaction is rolled back. Every method raises `NoTransaction` outside a transaction.

    Example:
        ```python
        keys = coordinator.keys()

        async with coordinator, coordinator.begin():
            last = await keys.get("invoice")
            await keys.put("invoice", str(int(last.text) + 1 if last else 1))
        ```
    """

    def __init__(self, resource: GroupKeys, current: Callable[[], ActionHost]) -> None:
        self._resource = resource
        self._current = current

    def __repr__(self) -> str:
        return f"<Keys {self._resource.group}>"

    @property
    def name(self) -> str:
        """The name of the group's branch in `TransactionEvent` and `BranchStatus`, such as "keys.default"."""
        return self._resource.name

    @asynccontextmanager
    async def _work(self) -> AsyncIterator[KeysWork]:
        async with self._current().join().work_on(self._resource) as work:
            assert isinstance(work, KeysWork), work
            yield work

    @must_be_awaited
    async def get(self, key: Text) -> KeyValue | None:
        """Reads a key.

        Args:
            key: The key, which must not be empty.

        Returns:
            The key and its value, or None if the key does not exist. A key that this transaction has written has revision 0.
        """
        async with self._work() as work:
            return await work.read(_checked(key))

    @must_be_awaited
    async def range(
        self, start: Text = "", end: Text = "", *, prefix: Text | None = None, limit: int = 0, descending: bool = False
    ) -> RangeResult:
        """Reads the keys in [start, end), or the keys with a prefix, in order.

        The transaction commits only if no other client has added or changed a key in the range. With a limit, this applies only to the part
        of the range that was read.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range. An empty value means no upper bound.
            prefix: A key prefix, as an alternative to `start` and `end`.
            limit: The maximum number of keys to return, or 0 for no limit.
            descending: Whether to return the keys in descending order.

        Returns:
            The keys and their values. With a limit, `total` counts only the part of the range that was read.

        Raises:
            TooLarge: If more than 10,000 keys would be read.
            KeyChanged: If a key has changed since this transaction last read it.
        """
        check_integer(limit, "limit")
        check_flags(descending=descending)
        async with self._work() as work:
            low, high = commands.bounds(start, end, prefix)
            return await work.read_range(low, high, limit=limit, descending=descending)

    @must_be_awaited
    async def put(self, key: Text, value: Text, *, lease: Lease | int = 0, keep_lease: bool = False) -> None:
        """Sets a key when the transaction commits.

        Args:
            key: The key, which must not be empty.
            value: The new value.
            lease: The lease to attach the key to, or its id. 0 means no lease.
            keep_lease: Whether to keep the key's current lease instead of using `lease`.
        """
        check_flags(keep_lease=keep_lease)
        if keep_lease:
            before = await self.get(key)
            lease = before.lease if before is not None else 0
        await self._write(key, value, lease.id if isinstance(lease, Lease) else lease)

    @must_be_awaited
    async def delete(self, key: Text) -> None:
        """Deletes a key when the transaction commits. It is not an error if the key does not exist.

        Args:
            key: The key, which must not be empty.
        """
        await self._write(key, "", 0, deletes=True)

    async def _write(self, key: Text, value: Text, lease: int, *, deletes: bool = False) -> None:
        branches = self._current().join()
        work = await branches.idle_work(self._resource)
        assert isinstance(work, KeysWork), work
        try:
            require(type(lease) is int and lease >= 0, "lease", "a Lease or its id", lease)
            work.write(branches.life.scopes, _checked(key), None if deletes else to_bytes(value), lease)
        except (BadRequest, TooLarge) as error:
            branches.life.fail(error)
            raise

    @must_be_awaited
    async def delete_range(self, start: Text = "", end: Text = "", *, prefix: Text | None = None) -> int:
        """Deletes the keys in [start, end), or the keys with a prefix, when the transaction commits.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range. An empty value means no upper bound.
            prefix: A key prefix, as an alternative to `start` and `end`.

        Returns:
            The number of keys that will be deleted.

        Raises:
            BadRequest: If neither a range nor a prefix is given. To delete all keys, pass `prefix=""`.
            TooLarge: If the range has more than 10,000 keys.
        """
        async with self._work() as work:
            low, high = commands.bounds_to_delete(start, end, prefix)
            found = await work.read_range(low, high, limit=0, descending=False)
            for item in found.items:
                work.write(self._current().life.scopes, item.key, None)
            return len(found.items)

    @decision
    @must_be_awaited
    async def compare_and_swap(self, key: Text, *, expected: Text | int | None, value: Text | None) -> bool:
        """Sets or deletes a key if it is in the expected state.

        Args:
            key: The key, which must not be empty.
            expected: The expected value, the expected mod revision as an int, or None or 0 if the key is expected not to exist. For a
                key that this transaction has written, pass the value or the unconverted `mod_revision` that `get` returned.
            value: The new value, or None to delete the key.

        Returns:
            True if the key was in the expected state.
        """
        async with self._work() as work:
            name = _checked(key)
            item = await work.read(name)
            if isinstance(expected, int):
                check_integer(expected, "expected")
                revision = 0 if item is None else item.mod_revision
                is_expected = expected == revision and isinstance(expected, _Uncommitted) == isinstance(revision, _Uncommitted)
            else:
                is_expected = (None if item is None else item.value) == (None if expected is None else to_bytes(expected))
            if not is_expected:
                return False
            work.write(self._current().life.scopes, name, None if value is None else to_bytes(value))
            return True


def _checked(key: Text) -> bytes:
    name = to_bytes(key)
    if not name:
        raise BadRequest("key must not be empty")
    return name


def _is_within(key: bytes, start: bytes, end: bytes) -> bool:
    return start <= key and (not end or key < end)
