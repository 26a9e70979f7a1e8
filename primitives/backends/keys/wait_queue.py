"""Reads and watches the queue of one lock, and decides which keys a contender has to wait for.

A key with an empty value is treated as having left its queue, because clients of older versions release a lock by emptying the value.
"""

from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter

from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.results import KeyValue, RangeResult
from quorate.cluster.replicated_log import Consistency
from quorate.errors import Compacted
from quorate.primitives.backends.interface import DESCRIBE, PREFIX, Contender, LockRequest, QueueState
from quorate.primitives.backends.keys.handover.leader import state_of
from quorate.primitives.backends.keys.store import KeyStore, read_range
from quorate.primitives.backends.waiter import contender_of

SAMPLE_COUNT = 2
"""The number of queue keys that a new contender reads along with the queue's length. If the queue is longer, the contender asks the leader
for the queue's state.
"""


def sample_query(prefix: bytes) -> Operation:
    """Returns the range read that accompanies each write of a contender's key. `commands.range` would check all of its options."""
    return codes.RANGE, *commands.prefix(prefix), SAMPLE_COUNT, 0, 0


async def read_queue(store: KeyStore, prefix: bytes, consistency: Consistency = Consistency.LINEARIZABLE) -> RangeResult:
    return await read_range(store, *commands.prefix(prefix), consistency=consistency)


async def read_since(store: KeyStore, prefix: bytes, revision: int) -> RangeResult:
    """Reads a queue as of `revision` or later.

    A read without a quorum is sufficient for acquiring the lock, because an older contender that has left never reappears.
    """
    found = await read_queue(store, prefix, Consistency.LEADER)
    return found if found.revision >= revision else await read_queue(store, prefix)


async def wait_for_one_of(store: KeyStore, prefix: bytes, keys: set[bytes], revision: int) -> RangeResult:
    """Waits until any of the given keys leaves the queue after the given revision, and returns the updated queue."""
    try:
        async with store.watch(start=min(keys), end=max(keys) + b"\0", from_revision=revision + 1, from_leader=True) as changes:
            async for event in changes:
                if event.key in keys and (event.current is None or not event.current.value):
                    revision = event.revision
                    break
    except Compacted:
        return await read_queue(store, prefix)
    return await read_since(store, prefix, revision)


async def describe(store: KeyStore, prefix: bytes, key: bytes = b"") -> QueueState:
    """Returns the current state of a wait queue, from the point of view of the contender that owns `key`."""
    found = await store.range(prefix=prefix, limit=SAMPLE_COUNT)
    if found.more:
        reply = await store.call(DESCRIBE, store.group_name, prefix, key, read_only=True)
        assert isinstance(reply, list | tuple), reply
        if (state := QueueState(*reply)).revision >= found.revision:
            return state
        found = await read_queue(store, prefix)
    return state_of(in_order(found), found.revision, key)


def first_of(state: QueueState) -> Contender | None:
    return contender_of(state.first_description, state.first_token) if state.first_key else None


def in_order(found: RangeResult) -> list[KeyValue]:
    """Returns the keys of the contenders that are still in the queue, oldest first. The marker key of a lock delay, which has no lease, is
    skipped.
    """
    return sorted([item for item in found.items if item.lease and item.value], key=attrgetter("create_revision"))


def queue_of(found: RangeResult) -> list[tuple[bytes, Contender]]:
    return [(item.key, contender_of(item.value, item.create_revision)) for item in in_order(found)]


def queues_of(items: Sequence[KeyValue], decode: Callable[[bytes, int], Contender]) -> dict[tuple[str, str], list[Contender]]:
    """Groups the keys of several locks, which must be sorted, into wait queues by kind and name."""
    queues = {}
    for prefix, of_prefix in groupby(items, key=lambda item: item.key.rpartition(b"\0")[0]):
        if queue := [decode(item.value, item.create_revision) for item in in_order(RangeResult(0, 0, False, tuple(of_prefix)))]:
            kind, _, name = prefix.decode("utf-8", "backslashreplace").removeprefix(PREFIX).partition("/")
            queues[kind, name] = queue
    return queues


def split_at(found: RangeResult, key: bytes) -> tuple[list[KeyValue], KeyValue] | None:
    """Returns a pair: the contenders that are older than `key`, and the item for `key`. Returns None if `key` is not in the queue."""
    queue = in_order(found)
    return next(((queue[:index], queue[index]) for index in reversed(range(len(queue))) if queue[index].key == key), None)


def blocking_keys(older: Sequence[KeyValue], wanted: LockRequest) -> set[bytes]:
    """Returns the older keys that block a contender, or an empty set if the contender can acquire the lock.

    At least one of the returned keys must leave the queue before the contender can proceed.
    """
    if wanted.is_shared:  # Descriptions are decoded only for shared locks, because decoding is slow in a long queue.
        return {item.key for item in older if not contender_of(item.value, item.create_revision).is_shared}
    return {item.key for item in older[-wanted.permits :]} if len(older) >= wanted.permits else set()
