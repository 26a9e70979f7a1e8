"""etcd's Watch service, on top of a `WatchHub`.

A response never ends within a revision, unless it is marked as a fragment, because clients resume after the revision of the last event.

A stream sends nothing else until such a revision is complete. Without fragments, a large revision has to be joined into one response. Only
one stream at a time does that, which bounds the memory, and a watch whose response would be too large is cancelled.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from typing import Final, NamedTuple

from msgpack import unpackb

from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import REQUEST_BYTES_MAX, Group, require
from quorate.cluster.etcd.keys import set_pair
from quorate.cluster.etcd.messages import ONEOF, Message, pb
from quorate.cluster.etcd.status import from_error
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.etcd.translation import Bounds, bounds, hiding_flag
from quorate.cluster.kv.history import Event, event_size
from quorate.cluster.kv.watch_rpc import SMALL_BATCH_BYTES, new_hub
from quorate.cluster.kv.watches import BYTES_PER_SCANNED_CHANGE, VISITS_MAX, Batch, Sink, Watcher, WatchHub
from quorate.cluster.kv_api.codes import OWN_START
from quorate.cluster.kv_api.limits import WATCH_EVENTS_MAX, WATCH_SCAN_MAX
from quorate.cluster.kv_api.results import LimitReached
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Compacted, Forbidden, Overloaded, QuorateError
from quorate.steps import Steps

NO_WATCH: Final = -1
"""The watch ID of a response that concerns the whole stream, or a watch that could not be created."""
DELETE = 1
"""The event type of a deletion, and the number of the filter that drops deletions. The number 0 stands for puts in the same way."""
MESSAGE_COST: Final = 50
"""The cost of converting one event or of sending one response, in scanned changes."""
TOO_LARGE: Final = "the events of revision {revision} exceed {limit} bytes; watch with the option fragment, or read the current state"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class Watches:
    """Serves all watch streams of the port."""

    def __init__(self, group: Group) -> None:
        self.group = group
        self.hub = new_hub(group.replica)
        self.joiners: dict[_Stream, None] = {}
        """The streams that have a large revision to join. The first one may do so."""

    async def watch(self, call: EtcdCall, request: None) -> None:
        stop_with(call)
        with closing(_Stream(self, call)) as stream:
            while requests := await call.receive():
                await stream.handle(requests)
            await asyncio.Event().wait()  # The end of the client's side of the stream ends no watch.

    async def next_change(self, call: EtcdCall, ranges: Sequence[Bounds], after: int) -> int:
        """Waits until a key in one of the ranges has changed after a revision, and returns the revision of such a change. Raises Compacted
        if the history no longer reaches back that far.
        """
        with closing(_Change(self.hub, call)) as change:
            for id, (start, end) in enumerate(ranges):
                change.watch(Watcher(id, start, end, user=_user(call)), after + 1)
            return await change.revision

    async def notify_progress(self) -> None:
        """Sends the current revision to the idle watches that have asked for it."""
        await self.group.replica.scheduler.run(self._notify_progress(), self)

    def _notify_progress(self) -> Steps[None]:
        watches = list(reversed(self.hub.watchers))
        while watches:
            watch = watches.pop()
            if isinstance(watch, _Watch) and watch.wants_progress and isinstance(stream := watch.audience.sink, _Stream):
                stream.notify_progress(watch)
            if len(watches) % VISITS_MAX == 0:
                yield


def _user(call: EtcdCall) -> bytes:
    return call.caller.owner if call.caller is not None else b""


def _part_length(events: list[Event]) -> int:
    """Returns how many of the events fit into one fragment, which is at least one."""
    return bisect_right(list(accumulate(map(event_size, events[:WATCH_EVENTS_MAX]))), REQUEST_BYTES_MAX) or 1


class _Change(Sink):
    """A sink that reports the revision of the first event."""

    def __init__(self, hub: WatchHub, call: EtcdCall) -> None:
        super().__init__(hub, call.peer)
        self.revision: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        if not self.revision.done():
            self.revision.set_result(batch.events[0][0])
        return False

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        if not self.revision.done():
            self.revision.set_exception(error)


class _Watch(Watcher):
    """A watcher with the options of etcd's request."""

    __slots__ = ("allows_fragments", "dropped_types", "hides_own", "wants_progress", "was_idle")

    def __init__(self, id: int, keys: Bounds, request: Message, user: bytes) -> None:
        super().__init__(id, *keys, previous=request.prev_kv, user=user)
        self.wants_progress: bool = request.progress_notify
        self.allows_fragments: bool = request.fragment
        self.dropped_types = tuple({0, DELETE}.intersection(request.filters))
        self.hides_own = bool(hiding_flag(*keys))
        self.was_idle = True

    def drops(self, key: bytes, record: bytes | None) -> bool:
        return (record is None) in self.dropped_types or (self.hides_own and key.startswith(OWN_START))


class _JoinedResponse(NamedTuple):
    """A large WatchResponse as a transport reads it. Its events are kept encoded, because messages take several times the memory."""

    head: Message
    parts: deque[bytes]
    on_encoded: Callable[[], None]

    def ListFields(self) -> list[tuple[object, object]]:  # noqa: N802
        return [*self.head.ListFields(), (self.head.DESCRIPTOR.fields_by_name["events"], self._events())]

    def _events(self) -> Iterator[Message]:
        while self.parts:
            yield from pb.WatchResponse.FromString(self.parts.popleft()).events
        self.on_encoded()


class _Stream(Sink):
    """The watches of one call."""

    def __init__(self, service: Watches, call: EtcdCall) -> None:
        super().__init__(service.hub, call.peer)
        self.service = service
        self.call = call
        self._next_id = 0
        self._requests: deque[Message] = deque()
        self._has_handled = asyncio.Event()
        self._wants_progress = False
        self._later_starts: dict[int, int] = {}
        """The start revisions that did not exist when their watches were created, keyed by watch ID."""
        self._held: list[Event] = []
        """The last events of the incomplete revision. Its earlier events have been sent as fragments, or are in `_parts`."""
        self._parts: deque[bytes] = deque()

    async def handle(self, requests: list[Message]) -> None:
        """Handles requests in their order."""
        if any(request.HasField("create_request") and not request.create_request.start_revision for request in requests):
            # A watch from the current revision should not begin in the past. Without a leader, it begins at this node's revision.
            with suppress(QuorateError):
                await self.service.group.replica.barrier(timeout=self.service.group.node.election_timeout_ms / 1000)
        await room(self.call)
        self._requests += requests
        self._has_handled.clear()
        self.wake()
        await self._has_handled.wait()

    def flush(self) -> None:
        """Handles the waiting requests, unless a revision is incomplete."""
        if self.exclusive is not None:
            return
        while self._requests:
            request = self._requests.popleft()
            match request.WhichOneof(ONEOF):
                case "create_request":
                    self._create(request.create_request)
                case "cancel_request" if (watch := self.watchers.get(request.cancel_request.watch_id)) is not None:
                    self.cancel(watch)
                    self.send(watch_id=watch.id, canceled=True)
                case "progress_request":
                    self._wants_progress = True
        self._has_handled.set()
        if self._wants_progress and self.is_current:
            self._wants_progress = False
            if max(self._later_starts.values(), default=0) <= self.hub.machine.revision:
                self._later_starts.clear()
                self.send(watch_id=NO_WATCH)

    def notify_progress(self, watch: _Watch) -> None:
        revision = self.hub.scanned[0]
        has_begun = max(watch.reported, self._later_starts.get(watch.id, 0)) <= revision
        if watch.was_idle and has_begun and self.hub.is_current(watch) and self.exclusive is None and self.call.has_room:
            self.call.send(pb.WatchResponse(header=self.service.group.header(revision), watch_id=watch.id))
        watch.was_idle = True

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
        if request.watch_id and request.watch_id in self.watchers:
            return self._refuse(DUPLICATE_ID)
        watch = _Watch(request.watch_id or self._new_id(), (start, end), request, _user(self.call))
        try:
            self.watch(watch, request.start_revision)
        except (LimitReached, Overloaded) as error:
            return self._refuse(error.message)
        except Compacted as error:
            self.send(watch_id=watch.id, created=True)
            return self.end(watch, error)
        if request.start_revision > self.hub.machine.revision:
            self._later_starts[watch.id] = request.start_revision
        return self.send(watch_id=watch.id, created=True)

    def _new_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _refuse(self, reason: str) -> None:
        self.send(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    def cancel(self, watcher: Watcher) -> None:
        super().cancel(watcher)
        self._later_starts.pop(watcher.id, None)

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        if watcher is self.exclusive:
            self.exclusive, self._held = None, []
            self._stop_joining()
        if isinstance(error, Compacted):
            self.send(watch_id=watcher.id, canceled=True, compact_revision=error.revision)
        else:
            self.send(watch_id=watcher.id, canceled=True, cancel_reason=error.message)

    def close(self) -> None:
        super().close()
        self._requests.clear()
        self._stop_joining()

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        assert isinstance(watcher, _Watch), watcher
        if not self.call.has_room and not self._needs_no_room(batch):
            if self.exclusive:
                self._stop_joining()
            self.call.when_room(self.resume)
            return False
        if self.exclusive or batch.events[-1][0] > batch.revision:
            return self._continue_revision(watcher, batch)
        if (options := (watcher.with_previous, watcher.dropped_types, watcher.hides_own)) not in batch.encodings:
            batch.encodings[options] = self._converted(watcher, batch.events)
        self.cost += MESSAGE_COST + batch.size // BYTES_PER_SCANNED_CHANGE
        if (response := batch.encodings[options]).events:
            self.call.send(self._addressed(response, watcher, batch.revision))
        return True

    def _needs_no_room(self, batch: Batch) -> bool:
        """Returns True while a revision is being joined, and for a small batch if it is only the node that has no room."""
        if self.exclusive:
            return bool(self._parts)
        unsent = self.call.peer.unsent
        return batch.size <= SMALL_BATCH_BYTES and not (self._parts or unsent.used_bytes or unsent.has_room())

    def _continue_revision(self, watch: _Watch, batch: Batch) -> bool:
        """Delivers a batch that begins, continues or completes a revision that does not fit into one batch."""
        self.exclusive, joiners = watch, self.service.joiners
        events = self._held + [event for event in batch.events if not watch.drops(event[1], event[2])]
        self.cost += WATCH_SCAN_MAX  # Ending the step also lets requests be handled between two such revisions.
        while (count := _part_length(events)) < len(events):
            if watch.allows_fragments:
                response = self._converted(watch, events[:count])
                response.fragment = True
                self.call.send(self._addressed(response, watch, events[count - 1][0]))
            else:
                joiners[self] = None
                if next(iter(joiners)) is not self:
                    return False
                self._parts.append(self._converted(watch, events[:count]).SerializeToString())
                if sum(map(len, self._parts)) > (bytes_max := self.service.group.node.budgets.response_bytes_max):
                    self.cancel(watch)
                    self.end(watch, LimitReached(TOO_LARGE.format(revision=events[0][0], limit=bytes_max)))
                    return True
            del events[:count]
        self._held = events
        if not events or events[-1][0] <= batch.revision:
            self.exclusive, self._held, response = None, [], self._converted(watch, events)
            if self._parts:
                self._parts.append(response.SerializeToString())
                head = self._addressed(pb.WatchResponse(), watch, batch.revision)
                self.call.send(_JoinedResponse(head, self._parts, self._stop_joining), is_large=True)
                return True
            self._stop_joining()
            if events:
                self.call.send(self._addressed(response, watch, batch.revision))
        return True

    def _stop_joining(self) -> None:
        self._parts, joiners = deque(), self.service.joiners
        was_first = next(iter(joiners), None) is self
        joiners.pop(self, None)
        if was_first and joiners:
            next(iter(joiners)).resume()

    def _converted(self, watch: _Watch, events: Iterable[Event]) -> Message:
        response = pb.WatchResponse()
        for revision, key, record, previous in events:
            if watch.drops(key, record):
                continue
            event = response.events.add()
            if record is None:
                event.type, event.kv.key, event.kv.mod_revision = DELETE, key, revision
            else:
                set_pair(event.kv, key, unpackb(record))
            if previous is not None and watch.with_previous:
                set_pair(event.prev_kv, key, unpackb(previous))
        self.cost += MESSAGE_COST * len(response.events)
        return response

    def _addressed(self, response: Message, watch: _Watch, revision: int) -> Message:
        response.header.CopyFrom(self.service.group.header(revision))
        response.watch_id, watch.was_idle = watch.id, False
        return response
