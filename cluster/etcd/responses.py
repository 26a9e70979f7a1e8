"""Builds responses of any size in steps, and a large one only after memory has been reserved for it."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.messages import Message
from quorate.cluster.etcd.tasks import fail
from quorate.cluster.etcd.transport.resources import response_dropped
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.steps import Steps

ITEM_BYTES = 128
"""The memory of one item of a list in a message, in addition to its data."""


class Draft(NamedTuple):
    """A response whose content has been found, but not yet copied into it."""

    response: Message
    size_bytes: int
    filling: Steps[None]


def each_in_steps[T](items: Sequence[T], add: Callable[[T], int]) -> Steps[None]:
    """Adds items to a response. `add` returns the size of an item's data, and a step copies as much as a small response has."""
    size_bytes = 0
    for item in items:
        size_bytes += ITEM_BYTES + add(item)
        if size_bytes > SMALL_BYTES:
            size_bytes = 0
            yield


def respond_to_read(scheduler: Scheduler, call: EtcdCall, find: Callable[[], Steps[Draft]], reserved_bytes: int = 0) -> None:
    """Ends a call with what `find` reads. If there is no room for that, it is dropped, and read again once there is."""
    scheduler.read(lambda: _serving(call, _read(scheduler, call, find, reserved_bytes)), call.peer)


def _read(scheduler: Scheduler, call: EtcdCall, find: Callable[[], Steps[Draft]], reserved_bytes: int) -> Steps[None]:
    draft = yield from find()
    if draft.size_bytes <= SMALL_BYTES:
        for _ in draft.filling:
            pass
        call.finish(draft.response)
        return
    unsent = call.peer.unsent
    size_bytes = min(2 * draft.size_bytes, unsent.budget.room_bytes * 8 // 9)  # The largest response still leaves some room for others.

    def retry() -> None:
        call.reserve(size_bytes)
        scheduler.add(partial(respond_to_read, scheduler, call, find, size_bytes), call.peer)

    if reserved_bytes or unsent.has_room(size_bytes):
        respond_later(scheduler, call, size_bytes, _finish(call, draft))
    else:
        unsent.when_room(retry, size_bytes)


def _finish(call: EtcdCall, draft: Draft) -> Steps[None]:
    yield from draft.filling
    call.finish(draft.response, is_large=True)


def respond_later(scheduler: Scheduler, call: EtcdCall, size_bytes: int, steps: Steps[None]) -> None:
    """Reserves memory, and then runs steps that end a call. The call fails if the memory is not available."""
    if call.reserve(size_bytes):
        scheduler.add(partial(scheduler.start, _serving(call, steps), call.peer), call.peer)
    else:
        call.fail(response_dropped(is_stream=False))


def _serving(call: EtcdCall, steps: Steps[None]) -> Steps[None]:
    """Runs steps until they end or the call is cancelled. An exception fails the call."""
    try:
        while call.is_open:
            if next(steps, True):
                return
            yield
        call.finish()
    except Exception as error:
        fail(call, error)
    finally:
        steps.close()
