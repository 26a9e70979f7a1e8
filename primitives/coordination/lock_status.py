"""Lists the holders and waiters of all locks of a backend, detects deadlocks, and force-releases locks."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from quorate.cluster.kv_api.results import KeyValue
from quorate.primitives.backends.interface import KINDS, Backend, Contender
from quorate.primitives.backends.keys.wait_queue import queues_of
from quorate.primitives.backends.waiter import contender_of

LISTED_MAX = 20_000
"""The maximum number of holders and waiters that a listing of all locks reads."""


@dataclass(frozen=True, slots=True)
class WaitQueue:
    """The wait queue of one lock, which lists the lock's contenders, oldest first."""

    kind: str
    name: str
    queue: Sequence[Contender]
    holder_count: int

    @property
    def holders(self) -> list[Contender]:
        return list(self.queue[: self.holder_count])

    @property
    def waiting(self) -> list[Contender]:
        return list(self.queue[self.holder_count :])


@dataclass(frozen=True, slots=True)
class WaitEdge:
    """One edge of a deadlock cycle: a waiter, the queue that it waits in, and the contender that blocks it."""

    wait_queue: WaitQueue
    who: Contender
    blocker: Contender


async def list_wait_queues(backend: Backend) -> tuple[list[WaitQueue], bool]:
    """Returns a pair: the wait queues of all locks, sorted by kind and name, and a flag that is True if the list may be truncated."""
    found = await backend._all_contenders(LISTED_MAX)
    wait_queues = [split_queue(kind, name, found[kind, name]) for kind in KINDS for of_kind, name in sorted(found) if of_kind == kind]
    return wait_queues, sum(map(len, found.values())) >= LISTED_MAX


def wait_queues_of(items: Sequence[KeyValue], decode: Callable[[bytes, int], Contender] = contender_of) -> list[WaitQueue]:
    return [split_queue(kind, name, queue) for (kind, name), queue in queues_of(items, decode).items()]


def split_queue(kind: str, name: str, queue: Sequence[Contender]) -> WaitQueue:
    """Divides a queue into holders and waiters. All contenders behind the first waiter are waiters too."""
    has_exclusive = False
    for position, each in enumerate(queue):
        if has_exclusive if each.is_shared else position >= max(1, each.permits):
            return WaitQueue(kind, name, queue, position)
        has_exclusive |= not each.is_shared
    return WaitQueue(kind, name, queue, len(queue))


async def force_release(backend: Backend, wait_queue: WaitQueue) -> None:
    """Removes the holders of a lock, so that the next waiters acquire it."""
    for holder in wait_queue.holders:
        await backend._force_release(wait_queue.kind, wait_queue.name, holder.token)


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
    for position, each in enumerate(wait_queue.queue):
        if position >= wait_queue.holder_count and each.task in tasks:
            yield each, older
        if each.task in tasks:
            older.append(each)
