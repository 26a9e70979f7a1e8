"""Reads a ZooKeeper wait queue at a cost that does not depend on the queue's length.

A queue consists of the children of one parent node, called the folder. ZooKeeper's lock recipe lists all children to find a waiter's
predecessor. This module lists them only while the queue is short. In a long queue, a waiter computes the names of its predecessors from its
own sequence number, and probes whether those nodes exist:

- A *regular* node is named FOLDER_ID-NUMBER, where FOLDER_ID is the czxid of the folder. The transaction that creates a regular node also
  writes to the folder. The folder's data version therefore counts the regular nodes that were ever created, while its child version counts
  all nodes.
- The difference between the two counts is the number of *foreign* nodes, whose names cannot be computed. For example, older Quorate
  versions create foreign nodes. A failed probe proves that a node is deleted only if all older foreign nodes are deleted. The waiter keeps
  listing the folder until a listing shows that no such foreign node remains.
- A waiter records the sequence numbers of deleted nodes in the node `FOLDER.gaps`, so that other waiters do not probe them again. That node
  is only a cache. Without the cache, a waiter probes a few numbers and then lists the folder.
"""

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from urllib.parse import quote, unquote

lazy from kazoo.exceptions import NoAuthError, NoNodeError

from quorate.primitives.backends.interface import Contender
from quorate.primitives.backends.waiter import check_name, contender_of
from quorate.primitives.backends.zookeeper.gaps import Gaps
from quorate.primitives.backends.zookeeper.session import Node, ZooKeeperSession

ROOT = "/quorate"
PREFIX_CHARS = 32
IS_CONTENDER = re.compile(rf"[0-9a-f]{{{PREFIX_CHARS}}}--?[0-9]+")
NUMBERS = 2**32
"""Sequence numbers are signed 32-bit integers."""
REGULAR_NUMBER_MAX = 2**31 - 2**20
"""The upper limit on the sequence numbers for which node names are computed. It is slightly below the point where the counter overflows.
Nodes with higher numbers are found by listing the queue.
"""
SHORT_COUNT = 16
"""The maximum number of waiters in a short queue. A short queue is read by listing its nodes, which takes one small request."""
MISS_COUNT_MIN = 4
"""The minimum number of failed probes per permit before a search falls back to listing the queue."""
NAMES_PER_PROBE = 16
"""The cost of one probe, expressed as a number of names in a listing.

A search switches to listing the queue once its probes have cost as much as a listing would.
"""
SPARE_GAP_COUNT = 8
"""The number of extra cache entries that are reserved for gaps in the sequence numbers. A waiter leaves such a gap when it gives up.

The cache also holds one gap per permit, because holders can release in any order.
"""
GAP_COUNT_MAX = 256
"""The maximum number of cached gaps, which keeps the cache within a few kilobytes."""


class NodeRemoved(Exception):
    """The waiter's own node is gone."""


class QueueView:
    """A view of one wait queue. It covers the nodes that were created before this process read or wrote the queue's parent node."""

    def __init__(self, session: ZooKeeperSession, path: str, folder: Node, permits: int = 1) -> None:
        stat = folder.stat
        self.path = path
        self.prefix = f"{stat.czxid:0{PREFIX_CHARS}x}"
        self.count: int = stat.numChildren
        """The number of nodes when the queue was last read."""
        # The child version counts creations and deletions.
        self.end: int = (stat.cversion + stat.numChildren) % NUMBERS // 2
        """The next sequence number."""
        self.is_regular = self.end < REGULAR_NUMBER_MAX
        self._session = session
        self._permits = permits
        self._data = folder.data or b""
        self._foreign_count = self.end - stat.version
        self._has_foreign_nodes = True
        self._gaps = Gaps(stat.czxid)
        self._cached: Node | None = None
        self._learn(folder.data)

    @property
    def is_short(self) -> bool:
        return self.count <= self._permits + SHORT_COUNT

    def folder_data(self) -> bytes:
        """Returns the data that a new contender writes to the parent node. The data records which sequence numbers were known to be deleted
        when the queue was last empty.
        """
        if self.count:
            return self._data
        self._gaps.add(0, self.end)
        self._gaps.foreign_count = max(0, self._foreign_count)
        return self._gaps.encode(0)

    async def first(self, *, may_list: bool = True) -> Contender | None:
        """Returns the oldest contender, or None if the queue is empty.

        If `may_list` is false, a long queue is never listed, and the result is None if a few probes do not find the oldest contender.
        """
        if not self.is_short and self.is_regular:
            await self._read_cache()
            for miss_count in range(0 if self._has_foreign_nodes else MISS_COUNT_MIN):
                if (number := self._gaps.lowest) >= self.end:
                    break
                if (found := await read_contender(self._session, self._path_of(number))) is not None:
                    if miss_count and may_list:
                        self._write_cache()
                    return found
                self._gaps.add(number, number + 1)
            if not may_list:
                return None
        while self.count and (queue := await self.names()):
            if (found := await read_contender(self._session, f"{self.path}/{queue[0]}")) is not None:
                return found
        return None

    async def names(self, own_number: int | None = None) -> list[str]:
        """Returns the names of all contenders, the oldest first."""
        queue = in_order(await list_nodes(self._session, self.path), own_number)
        self.count = len(queue)
        older = [node for node in queue if 0 <= number_of(node) < self.end]
        if self.is_regular and self.count >= self._permits + SHORT_COUNT:
            start = 0
            for number in (*map(number_of, older), self.end):
                self._gaps.add(start, number)
                start = number + 1
            if all(node.startswith(self.prefix) for node in older):
                self._has_foreign_nodes = False
                self._gaps.foreign_count = max(self._gaps.foreign_count, self._foreign_count)
            await self._read_cache()
            self._write_cache()
        return queue

    def _path_of(self, number: int) -> str:
        return f"{self.path}/{self.prefix}-{number:010d}"

    def _learn(self, data: bytes | None) -> None:
        self._gaps.merge(data)
        # A count larger than expected may mean that another program has written to the folder, and then only a listing is safe. The counts
        # must therefore be equal.
        self._has_foreign_nodes &= self._gaps.foreign_count != self._foreign_count

    async def _read_cache(self) -> None:
        with suppress(NoAuthError):
            self._cached = await self._session.read(f"{self.path}.gaps")
        if self._cached is not None:
            self._learn(self._cached.data)

    def _write_cache(self) -> None:
        """Writes the cache in the background. The write fails if the cache has changed since it was read."""
        path, cached = f"{self.path}.gaps", self._cached
        data = self._gaps.encode(min(self._permits + SPARE_GAP_COUNT, GAP_COUNT_MAX))
        if cached is None:
            self._session.submit(lambda client: client.create_async(path, data), is_urgent=True)
        elif data != cached.data:
            self._session.submit(lambda client: client.set_async(path, data, cached.stat.version), is_urgent=True)


class Position(QueueView):
    """One waiter's view of the queue.

    The waiter watches its nearest `permits` predecessors, because one of them must leave before the waiter can acquire the lock.
    """

    def __init__(self, session: ZooKeeperSession, path: str, folder: Node, permits: int, node: str) -> None:
        """Initializes the view. `folder` is the parent node as of the transaction that created `node`, or as of an earlier read."""
        super().__init__(session, path, folder, permits)
        self.changed = asyncio.Event()
        """Set when the waiter may have acquired the lock."""
        self.ahead_count = max(0, self.count - 1)
        self.first_path = ""
        """The path of the oldest node, or an empty string if the queue has not been listed."""
        self._node = node
        self._number = number_of(node)
        self.is_regular &= self.end == self._number + 1
        self._is_first_check = True
        self._watched: set[str] = set()
        self._blocking: list[int] = []
        """The predecessors that the latest probes have found."""
        self._ahead: list[str] | None = None
        """The paths of the older holders, the oldest first, if the check that granted the lock has found them."""

    async def has_turn(self) -> bool:
        """Returns True if the waiter holds the lock. Otherwise, `changed` will be set when the waiter should check again.

        Raises NodeRemoved if the waiter's node has been deleted.
        """
        self.changed.clear()
        is_first_check, self._is_first_check = self._is_first_check, False
        if is_first_check and self.is_regular and self.count <= self._permits:
            return True
        if self.is_regular and not self.is_short:
            if is_first_check and self._has_foreign_nodes:
                await self._read_cache()
            if not self._has_foreign_nodes:
                return await self._probe_for_turn()
        return await self._list_for_turn()

    async def oldest_holder(self) -> Contender | None:
        """Returns the oldest contender, or None if that is this waiter. Call it once the waiter has its turn."""
        if self._ahead is None:
            return await self.first() if self.count > 1 else None
        for path in self._ahead:
            if (found := await read_contender(self._session, path)) is not None:
                return found
        return None

    def close(self) -> None:
        self._keep_watching([])

    async def _list_for_turn(self) -> bool:
        queue = await self.names(self._number)
        if self._node not in queue:
            raise NodeRemoved
        self.ahead_count = queue.index(self._node)
        if self.ahead_count < self._permits:
            self._ahead = [f"{self.path}/{node}" for node in queue[: self.ahead_count]]
            return True
        self.first_path = f"{self.path}/{queue[0]}"
        paths = [f"{self.path}/{node}" for node in queue[self.ahead_count - self._permits : self.ahead_count]]
        self._keep_watching(paths)
        if not all(await self._watch(paths)):
            self.changed.set()
        return False

    async def _probe_for_turn(self) -> bool:
        for number in self._blocking:
            if self._session.is_deleted(self._path_of(number)):
                self._gaps.add(number, number + 1)
        # When the only predecessor has gone, the cache usually shows that the lock is acquired, and the handover takes one round trip.
        is_confirmed = has_read_cache = len(self._blocking) == 1
        if is_confirmed:
            await self._confirm()
        self._blocking, below, miss_count = [], self._number, 0
        while numbers := list(islice(self._gaps.descending(below), self._permits - len(self._blocking))):
            if miss_count >= max(MISS_COUNT_MIN * self._permits, self.count // NAMES_PER_PROBE):
                return await self._list_for_turn()
            below, is_confirmed = numbers[-1], False
            for number, exists in zip(numbers, await self._watch([self._path_of(number) for number in numbers])):
                if exists:
                    self._blocking.append(number)
                else:
                    self._gaps.add(number, number + 1)
                    miss_count += 1
            if miss_count and not has_read_cache:
                has_read_cache = True
                await self._read_cache()
        self._keep_watching([self._path_of(number) for number in self._blocking])
        has_turn = len(self._blocking) < self._permits
        self._ahead = [self._path_of(number) for number in reversed(self._blocking)]
        if has_turn and not is_confirmed:
            await self._confirm()
        if has_turn or miss_count > (self._permits > 1):
            self._write_cache()
        return has_turn

    async def _confirm(self) -> None:
        """Reads the cache, and checks that the waiter's own node exists."""
        own = self._session.submit(lambda client: client.exists_async(f"{self.path}/{self._node}"))
        try:
            await self._read_cache()
            if await self._session.finish(own) is None:
                raise NodeRemoved
        finally:
            self._session.withdraw(own)

    async def _watch(self, paths: Sequence[str]) -> Sequence[bool]:
        self._watched.update(paths)
        return await self._session.watch(paths, self.changed)

    def _keep_watching(self, paths: Sequence[str]) -> None:
        for path in self._watched.difference(paths):
            self._session.forget(path, self.changed)
        self._watched.intersection_update(paths)


def folder_of(kind: str, name: str) -> str:
    check_name(kind, name)
    # ZooKeeper rejects "." and "..", and the suffix ".gaps" names the cache.
    return f"{ROOT}/{kind}/{quote(name, safe='').replace('.', '%2E')}"


def number_of(node: str) -> int:
    return int(node[PREFIX_CHARS + 1 :])


def in_order(found: Sequence[str], own: int | None = None) -> list[str]:
    """Sorts node names, oldest first.

    Sequence numbers wrap around, so a number counts as older than another if it is behind by less than half of the 32-bit range.
    """
    numbers = {node: number_of(node) for node in found}
    start = next(iter(numbers.values()), 0) if own is None else own
    return sorted(found, key=lambda node: (numbers[node] - start + NUMBERS // 2) % NUMBERS)


async def list_nodes(session: ZooKeeperSession, folder: str) -> list[str]:
    """Returns the names of all contenders, in arbitrary order."""
    try:
        found: list[str] = await session.request(lambda client: client.get_children_async(folder))
    except NoNodeError:
        return []
    return [node for node in found if IS_CONTENDER.fullmatch(node)]


async def list_names(session: ZooKeeperSession, kind: str) -> list[str]:
    """Returns the sorted names for which the node `folder_of(kind, name)` exists."""
    try:
        found: list[str] = await session.request(lambda client: client.get_children_async(f"{ROOT}/{kind}"))
    except NoNodeError:
        return []
    return sorted(unquote(node) for node in found if "." not in node)


async def read_queue(session: ZooKeeperSession, folder: str) -> dict[str, Contender]:
    """Returns the contenders by the paths of their nodes, the oldest first."""
    paths = [f"{folder}/{node}" for node in await list_nodes(session, folder)]
    found = zip(paths, await asyncio.gather(*(read_contender(session, path) for path in paths)))
    return dict(sorted(((path, each) for path, each in found if each is not None), key=lambda item: item[1].token))


async def read_contender(session: ZooKeeperSession, path: str) -> Contender | None:
    node = await session.read(path)
    return None if node is None else contender_of(node.data, node.stat.czxid)
