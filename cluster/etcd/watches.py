"""etcd's Watch service, on top of a `WatchHub`.

A response never ends within a revision, unless it is marked as a fragment, because clients resume after the revision of the last event.

Events are not buffered. A watch whose stream is full drops its batch and leaves the hub. It rejoins the hub at the first dropped revision
once the client has read its responses, or is cancelled if that revision has been compacted by then. A watch is paused in the
same way if one change has so many recipients that serving all of them at once would block the event loop.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from msgpack import unpackb

from quorate.cluster.etcd.calls import Call
from quorate.cluster.etcd.group import REQUEST_BYTES_MAX, Group, require
from quorate.cluster.etcd.keys import set_pair
from quorate.cluster.etcd.messages import ONEOF, Message, pb
from quorate.cluster.etcd.status import from_error
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.etcd.translation import Bounds, bounds
from quorate.cluster.kv.watch_rpc import WATCHES_PER_USER_MAX
from quorate.cluster.kv.watches import Watcher, WatchHub
from quorate.cluster.kv_api.limits import WATCHERS_MAX
from quorate.cluster.kv_api.results import LimitReached
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Compacted, Forbidden, Overloaded, QuorateError

NO_WATCH = -1
"""The watch ID of a response that concerns the whole stream, or a watch that could not be created."""
DELETE = 1
"""The event type of a deletion, and the number of the filter that drops deletions. The number 0 stands for puts in the same way."""
RESUMES_PER_TURN = 16
"""The number of paused watches of one stream that are resumed before the event loop runs again."""
ADVANCE_WEIGHT = 16 << 20
DELIVERY_WEIGHT, SPLIT_REVISION_WEIGHT = 1_000, 4 << 20
"""The work of one call of `advance`, of one delivery, and of joining a revision for one watch, in copied bytes."""
NOTIFICATIONS_PER_TURN = 100
"""The number of progress notifications that are sent before the event loop runs again."""
EMPTY_RANGE = "mvcc: watcher range is empty"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"


class _Batch(NamedTuple):
    """A batch of the hub, converted once for all the watches that receive it."""

    revision: int
    """The revision up to which all events have been delivered after this batch."""
    whole: Message
    """A WatchResponse with the events up to `revision`."""
    rest: Sequence[Message]
    """The first events of a later revision, which the next batch continues."""

    @property
    def first_revision(self) -> int:
        revision: int = (self.whole.events or self.rest)[0].kv.mod_revision
        return revision


def _convert(encoded: bytes) -> _Batch:
    revision, rows = unpackb(encoded, use_list=False)
    whole, rest = pb.WatchResponse(), pb.WatchResponse()
    for at, key, record, previous in rows:
        event = (whole if at <= revision else rest).events.add()
        if record is None:
            event.type, event.kv.key, event.kv.mod_revision = DELETE, key, at
        else:
            set_pair(event.kv, key, record)
        if previous is not None:
            set_pair(event.prev_kv, key, previous)
    return _Batch(revision, whole, rest.events)


class Watches:
    """Serves all watch streams of the port."""

    def __init__(self, group: Group) -> None:
        self.group = group
        self.hub = WatchHub(group.machine)
        self.count = 0
        """The number of watches, including the paused ones."""
        self.weight = 0
        """The work that the current call of `advance` has done."""
        self._counts_by_owner: Counter[bytes] = Counter()
        self._streams: dict[_Stream, None] = {}
        self._last: tuple[bytes, _Batch] | None = None
        self._is_advance_due = False
        group.replica.on_applied.append(self.advance)

    async def watch(self, call: Call, request: None) -> None:
        stop_with(call)
        stream = _Stream(self, call)
        self._streams[stream] = None
        try:
            while requests := await call.receive():
                await stream.handle(requests)
            await asyncio.Event().wait()  # The end of the client's side of the stream ends no watch.
        finally:
            del self._streams[stream]
            stream.close()

    def count_for_user(self, call: Call, change: int) -> None:
        """Changes the number of the caller's watches. Raises Overloaded instead if the user would exceed the limit."""
        if call.caller is not None:
            owner = call.caller.owner
            if owner and change > 0 and self._counts_by_owner[owner] + change > WATCHES_PER_USER_MAX:
                raise Overloaded(f"this user has reached the limit of {WATCHES_PER_USER_MAX} watches per node")
            self._counts_by_owner[owner] += change

    async def next_change(self, call: Call, ranges: Sequence[Bounds], after: int) -> int:
        """Waits until a key in one of the ranges has changed after a revision, and returns the revision of such a change. Raises Compacted
        if the history no longer reaches back that far.
        """
        change = _Change(self)
        watchers: list[Watcher] = []
        self.count_for_user(call, len(ranges))
        try:
            for start, end in ranges:
                watchers.append(self.hub.watch(start, end, after + 1, change))
            self.advance_soon()
            return await change.revision
        finally:
            self.count_for_user(call, -len(ranges))
            for watcher in watchers:
                watcher.cancel()

    def advance(self) -> None:
        """Delivers pending events."""
        self._is_advance_due, self.weight = False, 0
        if self.hub.advance():
            self.advance_soon()
        self._last = None

    def advance_soon(self) -> None:
        if not self._is_advance_due:
            self._is_advance_due = True
            asyncio.get_running_loop().call_soon(self.advance)

    def converted(self, encoded: bytes) -> _Batch:
        if self._last is None or self._last[0] is not encoded:
            self._last = encoded, _convert(encoded)
        return self._last[1]

    async def notify_progress(self) -> None:
        """Sends the current revision to the idle watches that have asked for it."""
        self.hub.release_searches()
        for number, watch in enumerate([watch for stream in self._streams for watch in stream.watches.values() if watch.wants_progress]):
            watch.notify_progress()
            if (number + 1) % NOTIFICATIONS_PER_TURN == 0:
                await asyncio.sleep(0)


class _Change:
    """A sink that reports the revision of the first event."""

    def __init__(self, service: Watches) -> None:
        self._service = service
        self.revision: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def deliver(self, batch: bytes) -> bool:
        if not self.revision.done():
            self.revision.set_result(self._service.converted(batch).first_revision)
        return False

    def end(self, error: QuorateError) -> None:
        if not self.revision.done():
            self.revision.set_exception(error)


class _Stream:
    """The watches of one call."""

    def __init__(self, service: Watches, call: Call) -> None:
        self.service = service
        self.call = call
        self.watches: dict[int, _Watch] = {}
        self._paused: dict[_Watch, None] = {}
        self._is_resume_due = False
        self._next_id = 0

    async def handle(self, requests: list[Message]) -> None:
        """Handles requests in their order."""
        if any(request.HasField("create_request") and not request.create_request.start_revision for request in requests):
            # A watch from the current revision should not begin in the past. Without a leader, it begins at this node's revision.
            with suppress(QuorateError):
                await self.service.group.replica.barrier(timeout=self.service.group.node.election_timeout_ms / 1000)
        for request in requests:
            await room(self.call)
            match request.WhichOneof(ONEOF):
                case "create_request":
                    self._create(request.create_request)
                case "cancel_request" if (watch := self.watches.get(request.cancel_request.watch_id)) is not None:
                    self.cancel(watch)
                case "progress_request":
                    self.service.advance()
                    if all(watch.is_up_to_date for watch in self.watches.values()):
                        self.send(watch_id=NO_WATCH)

    def send(self, **fields: object) -> None:
        self.call.send(pb.WatchResponse(header=self.service.group.header(), **fields))

    def _create(self, request: Message) -> None:
        start, end = bounds(request.key or b"\0", request.range_end)
        try:
            require(self.call, [Permission(Verb.READ, self.service.group.replica.group, start, end)])
        except Forbidden as error:
            return self._refuse(f"rpc error: code = PermissionDenied desc = {from_error(error)}")
        except Overloaded as error:  # Ending the stream would end the other watches too.
            return self._refuse(f"rpc error: code = ResourceExhausted desc = {from_error(error)}")
        if request.range_end and end and request.key >= request.range_end:
            return self._refuse(EMPTY_RANGE)
        if request.watch_id and request.watch_id in self.watches:
            return self._refuse(DUPLICATE_ID)
        if self.service.count >= WATCHERS_MAX:
            return self._refuse(f"this node has reached its limit of {WATCHERS_MAX} watches")
        try:
            self.service.count_for_user(self.call, 1)
        except Overloaded as error:
            return self._refuse(error.message)
        watch = _Watch(self, request.watch_id or self._new_id(), (start, end), request)
        self.watches[watch.id] = watch
        self.service.count += 1
        self.send(watch_id=watch.id, created=True)
        watch.start(request.start_revision)
        return self.service.advance_soon()

    def _new_id(self) -> int:
        while self._next_id in self.watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _refuse(self, reason: str) -> None:
        self.send(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    def cancel(self, watch: "_Watch", **fields: object) -> None:
        del self.watches[watch.id]
        self._paused.pop(watch, None)
        self.service.count -= 1
        self.service.count_for_user(self.call, -1)
        watch.stop()
        self.send(watch_id=watch.id, canceled=True, **fields)

    def pause(self, watch: "_Watch") -> None:
        self._paused[watch] = None
        self._resume_when_room()

    def _resume_when_room(self) -> None:
        if self._paused and not self._is_resume_due:
            self._is_resume_due = True
            self.call.when_room(self._resume)

    def _resume(self) -> None:
        """Resumes watches one at a time, because the events of any one of them can fill the stream again."""
        for _ in range(RESUMES_PER_TURN):
            if not (self._paused and self.call.is_open and self.call.has_room):
                break
            watch = next(iter(self._paused))
            del self._paused[watch]
            watch.resume()
            self.service.advance()
        self._is_resume_due = False
        if self.call.is_open:
            self._resume_when_room()

    def close(self) -> None:
        for watch in self.watches.values():
            watch.stop()
        self.service.count -= len(self.watches)
        self.service.count_for_user(self.call, -len(self.watches))
        self.watches.clear()
        self._paused.clear()


class _Watch:
    """One watch, which is the sink of a watcher in the hub."""

    def __init__(self, stream: _Stream, id: int, keys: Bounds, request: Message) -> None:
        self.id = id
        self.wants_progress: bool = request.progress_notify
        self._stream = stream
        self._keys = keys
        self._start_revision: int = request.start_revision
        self._has_previous: bool = request.prev_kv
        self._allows_fragments: bool = request.fragment
        self._dropped_types = frozenset(request.filters) & {0, DELETE}
        self._watcher: Watcher | None = None
        self._held: list[Message] = []
        """The events of a revision whose remaining events are in the next batch."""
        self._resume_revision = 0
        self._was_idle = True

    @property
    def is_up_to_date(self) -> bool:
        """True if the watch has begun and has been sent every event up to the node's current revision."""
        watcher = self._watcher
        return watcher is not None and watcher.synced and self._start_revision <= self._stream.service.group.machine.revision

    def start(self, revision: int) -> None:
        service = self._stream.service
        if revision < 0:
            return self._stream.cancel(self, compact_revision=service.group.machine.history.compacted + 1)
        try:
            self._watcher = service.hub.watch(*self._keys, revision, self, previous=self._has_previous)
        except (Compacted, LimitReached) as error:
            self.end(error)
        return None

    def resume(self) -> None:
        self.stop()
        self.start(self._resume_revision)

    def stop(self) -> None:
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.cancel()

    def notify_progress(self) -> None:
        if self._was_idle and self.is_up_to_date and self._stream.call.has_room:
            self._stream.send(watch_id=self.id)
        self._was_idle = True

    def deliver(self, encoded: bytes) -> bool:
        stream, service = self._stream, self._stream.service
        revision, whole, rest = batch = service.converted(encoded)
        # A revision that has begun is finished regardless of its weight, or a very large one could never be delivered.
        if not stream.call.has_room or (service.weight >= ADVANCE_WEIGHT and not self._held):
            self._resume_revision = self._held[0].kv.mod_revision if self._held else batch.first_revision
            self._held = []
            stream.pause(self)
            return False
        service.weight += len(encoded) + (SPLIT_REVISION_WEIGHT if rest and not self._held else DELIVERY_WEIGHT)
        if whole.events and (self._held or self._dropped_types):
            self._send_events(revision, [event for event in (*self._held, *whole.events) if event.type not in self._dropped_types])
            self._held = []
        elif whole.events:
            self._send(revision, whole)
        self._held += rest
        return True

    def end(self, error: QuorateError) -> None:
        self._watcher = None  # The hub has already removed it.
        if isinstance(error, Compacted):
            self._stream.cancel(self, compact_revision=error.revision)
        else:
            self._stream.cancel(self, cancel_reason=error.message)

    def _send_events(self, revision: int, events: list[Message]) -> None:
        """Sends events in one response, or in consecutive fragments, which clients cannot join if another response comes between them."""
        is_large, first, size = bool(self._held), 0, 0
        for position, event in enumerate(events if self._allows_fragments else ()):
            size += (event_size := event.ByteSize())
            if size > REQUEST_BYTES_MAX and position > first:
                self._send(revision, pb.WatchResponse(events=events[first:position], fragment=True), is_large=is_large)
                first, size = position, event_size
        if events:
            self._send(revision, pb.WatchResponse(events=events[first:]), is_large=is_large)

    def _send(self, revision: int, response: Message, *, is_large: bool = False) -> None:
        response.header.CopyFrom(self._stream.service.group.header(revision))
        response.watch_id = self.id
        self._was_idle = False
        self._stream.call.send(response, is_large=is_large)
