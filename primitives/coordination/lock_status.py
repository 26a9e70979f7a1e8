"""Lists the holders and waiters of all locks in a cluster, detects deadlocks, and force-releases locks."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from quorate.cluster.client.transaction import create_revision
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import KeyValue, RangeResult
from quorate.primitives.backends.interface import PREFIX, Contender
from quorate.primitives.backends.keys.store import KeyStore
from quorate.primitives.backends.keys.wait_queue import in_order
from quorate.primitives.backends.waiter import contender_of

KINDS = ("lock", "semaphore", "election")
LISTED_MAX = 20_000
"""The maximum number of holders and waiters that a listing of all locks reads."""


@dataclass(frozen=True, slots=True)
class WaitQueue:
    """The wait queue of one lock, which lists the lock's contenders, oldest first."""

    kind: str
    name: str
    queue: Sequence[tuple[bytes, Contender]]

    holder_count: int

    @property
    def holders(self) -> list[Contender]:
        return [each for _, each in self.queue[: self.holder_count]]

    @property
    def waiting(self) -> list[Contender]:
        return [each for _, each in self.queue[self.holder_count :]]


@dataclass(frozen=True, slots=True)
class WaitEdge:
    """One edge of a deadlock cycle: a waiter, the queue that it waits in, and the contender that blocks it."""

    wait_queue: WaitQueue
    who: Contender
    blocker: Contender


async def list_wait_queues(store: KeyStore) -> tuple[list[WaitQueue], bool]:
    """Returns a pair: the wait queues of all locks, and a flag that is True if the list was truncated."""
    items: list[KeyValue] = []
    for kind in KINDS:
        start, end = commands.prefix(f"{PREFIX}{kind}/".encode())
        while len(items) < LISTED_MAX:
            found = await store.range(start, end)
            items += found.items
            if not found.more:
                break
            start = found.items[-1].key + b"\0"
        else:
            return wait_queues_of(items), True
    return wait_queues_of(items), False


def wait_queues_of(items: Sequence[KeyValue], decode: Callable[[bytes, int], Contender] = contender_of) -> list[WaitQueue]:
    found = []
    for name, of_name in groupby(items, key=lambda item: item.key.rpartition(b"\0")[0]):
        if queue := [(item.key, decode(item.value, item.create_revision)) for item in in_order(RangeResult(0, 0, False, tuple(of_name)))]:
            kind, _, rest = name.decode("utf-8", "backslashreplace").removeprefix(PREFIX).partition("/")
            found.append(split_queue(kind, rest, queue))
    return found


def split_queue(kind: str, name: str, queue: Sequence[tuple[bytes, Contender]]) -> WaitQueue:
    """Divides a queue into holders and waiters. All contenders behind the first waiter are waiters too."""
    has_exclusive = False
    for position, (_, each) in enumerate(queue):
        if has_exclusive if each.is_shared else position >= max(1, each.permits):
            return WaitQueue(kind, name, queue, position)
        has_exclusive |= not each.is_shared
    return WaitQueue(kind, name, queue, len(queue))


async def force_release(store: KeyStore, wait_queue: WaitQueue) -> None:
    """Deletes the keys of a lock's holders. The holders are notified, and the next waiters acquire the lock."""
    for key, holder in wait_queue.queue[: wait_queue.holder_count]:
        await store.transaction([create_revision(key).equals(holder.token)], [commands.delete(key)])


def deadlock_cycles(wait_queues: Sequence[WaitQueue]) -> list[list[WaitEdge]]:
    """Returns each deadlock once, as a cycle of tasks in which each task waits for the next.

    The algorithm assumes that a task that is not waiting will eventually release its locks. It repeatedly eliminates the tasks that wait
    only for such tasks or for tasks already eliminated. The tasks that remain are blocked forever.
    """
    stuck = {each.task for wait_queue in wait_queues for each in wait_queue.waiting if each.task}
    count = -1
    while count != len(stuck):
        count = len(stuck)
        for wait_queue in wait_queues:
            for each, older in _blocked_waiters(wait_queue, stuck):
                if not _is_blocked(each, older):
                    stuck.discard(each.task)
    following: dict[str, WaitEdge] = {}
    for wait_queue in wait_queues:
        for each, older in _blocked_waiters(wait_queue, stuck):
            blocker = next(other for other in older if not (each.is_shared and other.is_shared))
            following[each.task] = WaitEdge(wait_queue, each, blocker)
    found = []
    seen: set[str] = set()
    for task in following:
        path: list[str] = []
        while task not in seen:
            seen.add(task)
            path.append(task)
            task = following[task].blocker.task
        if task in path:
            found.append([following[each] for each in path[path.index(task) :]])
    return found


def _is_blocked(waiter: Contender, older: Sequence[Contender]) -> bool:
    return any(not other.is_shared for other in older) if waiter.is_shared else len(older) >= max(1, waiter.permits)


def _blocked_waiters(wait_queue: WaitQueue, tasks: set[str]) -> Iterator[tuple[Contender, list[Contender]]]:
    """Yields each waiter that belongs to one of the given tasks, paired with the older contenders that also belong to those tasks.

    The caller is allowed to remove tasks from the set during the iteration.
    """
    older: list[Contender] = []
    for position, (_, each) in enumerate(wait_queue.queue):
        if position >= wait_queue.holder_count and each.task in tasks:
            yield each, older
        if each.task in tasks:
            older.append(each)
