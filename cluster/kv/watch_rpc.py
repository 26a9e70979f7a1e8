"""The watches of one group on the client connections of a node.

Watch events are sent as soon as they are applied. A client that does not read its events delays only its own watches.

A batch of events is sent in the notification watch_events [watch ID, batch]. After a client has called `watch_share`, a batch that is meant
for several watches of its connection is sent only once, in the notification watch_events_shared [watch IDs, batch].
"""

import asyncio
from typing import TYPE_CHECKING

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import Watcher, WatchHub
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import INTEGER_MAX, WATCHERS_MAX, Refusal, checked_bound, checked_number, decoded
from quorate.cluster.kv_api.results import FutureRevision
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.rpc import WRITE_HIGH_WATER, ServerConnection
from quorate.errors import BadRequest, Overloaded, QuorateError, to_wire
from quorate.protocols.core import HearsPrimary

if TYPE_CHECKING:  # See quorate.cluster.node.services.
    from quorate.cluster.replica.replica import Replica

BLOCKED_POLL_S = 0.02
"""The interval for checking whether a watch that was paused by a full send buffer can resume."""
PROGRESS_S = 1.0
"""The interval at which idle watches receive the current revision when the store changes slowly."""
PROGRESS_WATCHES_MAX = 1_000
"""The target number of progress notifications per PROGRESS_S. If a group has more watches than this number, each watch is notified less
often.
"""
WATCHES_PER_USER_MAX = WATCHERS_MAX // 2
"""The maximum number of watches per user, so that one user cannot exhaust the node's limit."""


def machine_of(replica: "Replica") -> KeyValueMachine:
    """Returns the replica's key-value state machine. Raises BadRequest if the group runs a different state machine."""
    if not isinstance(replica.machine, KeyValueMachine):
        raise BadRequest(f"group {replica.group!r} is not a key-value store: its state machine is {type(replica.machine).__name__}")
    return replica.machine


class GroupWatches:
    """Serves the watches of one group on this node."""

    def __init__(self, replica: "Replica") -> None:
        self._replica = replica
        self._machine = machine_of(replica)
        self.hub = WatchHub(self._machine)
        self._clients: dict[ServerConnection, _ConnectionWatches] = {}
        self._blocked: dict[_Sink, None] = {}
        self.unsent: dict[_ConnectionWatches, None] = {}
        """The connections that hold back a batch until the current call of `WatchHub.advance` returns."""
        self._loop = asyncio.get_running_loop()
        self._advance_due = False
        self._tick_count = 0
        """The number of `tick` calls since progress was last reported."""
        self._may_roll_back = isinstance(replica.core, HearsPrimary)
        replica.on_applied.append(self._advance)

    def watch(self, connection: ServerConnection, id: int, watch_id: int, request: bytes) -> None:
        """Starts a watch. The response contains the first revision that the watch will see, and the events follow as notifications."""
        start, end, from_revision, previous = parse_watch_request(request)
        if not 0 <= watch_id <= INTEGER_MAX:
            raise BadRequest(f"watch ID must be from 0 to 2**63 - 1, got {watch_id}")
        self._check_user_limit(connection)
        client = self._client(connection)
        if watch_id in client.pending or watch_id in client.sinks:
            raise BadRequest(f"watch ID {watch_id} is already in use on this connection")

        def begin() -> int:
            if client.pending.get(watch_id) is not pending:
                raise BadRequest("the watch was cancelled before it started")
            del client.pending[watch_id]
            revision = self._machine.revision
            if from_revision > revision + 1:
                raise FutureRevision(f"revision {from_revision} does not exist yet; the current revision is {revision}", revision=revision)
            sink = _Sink(self, client, watch_id)
            sink.watcher = self.hub.watch(start, end, from_revision, sink, previous=previous)
            client.sinks[watch_id] = sink
            self._schedule_advance()
            return sink.watcher.cursor + 1

        pending = client.pending[watch_id] = _PendingWatch(connection, client, watch_id)
        # A watch that starts at the current revision needs a read barrier, because this node might lag behind the other nodes. A watch that
        # starts at a revision that this node has not reached also needs the barrier, because the revision might exist on other nodes.
        is_known = 0 < from_revision <= self._machine.revision + 1
        try:
            self._replica.read_for(pending, id, begin, Consistency.LOCAL if is_known else Consistency.LINEARIZABLE)
        except QuorateError:
            client.pending.pop(watch_id, None)
            raise

    def share(self, connection: ServerConnection, id: int) -> None:
        """Records that the client understands the notification watch_events_shared."""
        self._client(connection).shares_batches = True
        connection.reply(id, None)

    def _client(self, connection: ServerConnection) -> "_ConnectionWatches":
        client = self._clients.get(connection)
        if client is None:
            client = self._clients[connection] = _ConnectionWatches(connection)
            connection.at_end.append(lambda: self._on_disconnect(connection))
        return client

    def _check_user_limit(self, connection: ServerConnection) -> None:
        caller = connection.caller
        if caller is None or len(self.hub) < WATCHES_PER_USER_MAX:
            return
        own = [client for other, client in self._clients.items() if other.caller is not None and other.caller.owner == caller.owner]
        if sum(len(client.sinks) for client in own) >= WATCHES_PER_USER_MAX:
            raise Overloaded(f"this user has reached the limit of {WATCHES_PER_USER_MAX} watches per node")

    def unwatch(self, connection: ServerConnection, id: int, watch_id: int) -> None:
        """Cancels a watch, even if it has not started yet."""
        client = self._clients.get(connection)
        if client is not None:
            client.pending.pop(watch_id, None)
            sink = client.sinks.pop(watch_id, None)
            if sink is not None:
                self._forget(sink)
        connection.reply(id, None)

    def progress(self, connection: ServerConnection, id: int, watch_id: int) -> None:
        client = self._clients.get(connection)
        sink = client.sinks.get(watch_id) if client is not None else None
        if sink is None:
            raise BadRequest(f"watch {watch_id} does not exist on this connection")
        sink.watcher.progress()
        self._schedule_advance()
        connection.reply(id, None)

    def _on_disconnect(self, connection: ServerConnection) -> None:
        client = self._clients.pop(connection)
        client.pending.clear()
        while client.sinks:
            self._forget(client.sinks.popitem()[1])

    def _forget(self, sink: "_Sink") -> None:
        sink.watcher.cancel()
        self._release(sink)

    def _schedule_advance(self) -> None:
        if not self._advance_due:
            self._advance_due = True
            self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        self._advance_due = False
        if self.hub.advance():
            self._schedule_advance()
        if self.unsent:
            for client in self.unsent:
                client.send_batch()
            self.unsent.clear()
        if len(self.hub) and self.hub.is_progress_urgent:
            self._report_progress()

    def tick(self) -> None:
        """Sends the current revision to idle watches if a progress report is due. This method is called every PROGRESS_S."""
        # With log shipping, a failover reuses the revisions of lost writes. A watch that had advanced past those revisions would miss the
        # new changes that reuse them.
        if self._may_roll_back:
            return
        self._tick_count += 1
        if self.hub.has_progress and self._tick_count * PROGRESS_WATCHES_MAX >= len(self.hub):
            self._report_progress()

    def _report_progress(self) -> None:
        self._tick_count = 0
        self.hub.report_progress()
        self._advance()

    def block(self, sink: "_Sink") -> None:
        if not self._blocked:
            self._loop.call_later(BLOCKED_POLL_S, self._unblock)
        self._blocked[sink] = None

    def _unblock(self) -> None:
        """Resumes the watches whose send buffer has drained below half of the high-water mark."""
        for sink in [sink for sink in self._blocked if sink.client.connection.unsent_size < WRITE_HIGH_WATER // 2]:
            self._blocked.pop(sink, None)
            sink.watcher.resume()
            self._schedule_advance()
        if self._blocked:
            self._loop.call_later(BLOCKED_POLL_S, self._unblock)

    def end(self, sink: "_Sink") -> None:
        sink.client.sinks.pop(sink.id, None)
        self._release(sink)

    def _release(self, sink: "_Sink") -> None:
        self._blocked.pop(sink, None)
        # Break the reference cycle, because a node rarely runs the cyclic garbage collector (see node/process/main.py).
        del sink.watcher


class _ConnectionWatches:
    """The watches of one connection, and the batch that is about to be sent to some of them."""

    __slots__ = ("batch", "connection", "has_room", "pending", "recipients", "shares_batches", "sinks")

    def __init__(self, connection: ServerConnection) -> None:
        self.connection = connection
        self.pending: dict[int, _PendingWatch] = {}
        """The watches that are waiting for their read barrier, keyed by watch ID."""
        self.sinks: dict[int, _Sink] = {}
        self.shares_batches = False
        self.batch = b""
        self.recipients: list[int] = []
        """The IDs of the watches that `batch` is meant for."""
        self.has_room = True
        """True if the send buffer can take more data after `batch`."""

    def send_batch(self) -> None:
        if len(self.recipients) > 1:
            self.connection.notify("watch_events_shared", [self.recipients, self.batch])
        elif self.recipients:
            self.connection.notify("watch_events", [self.recipients[0], self.batch])
        self.batch = b""
        self.recipients.clear()


class _PendingWatch:
    """The Responder that is notified when the read barrier for a new watch succeeds or fails."""

    def __init__(self, connection: ServerConnection, client: _ConnectionWatches, watch_id: int) -> None:
        self._connection = connection
        self._client = client
        self._watch_id = watch_id
        self.defer = connection.defer
        self.reply = connection.reply

    @property
    def takes_more(self) -> bool:
        return self._connection.takes_more

    def fail(self, request_id: int, error: QuorateError) -> None:
        if self._client.pending.get(self._watch_id) is self:
            del self._client.pending[self._watch_id]
        self._connection.fail(request_id, error)


class _Sink:
    """Sends the events of one watch to the client that started the watch."""

    def __init__(self, watching: GroupWatches, client: _ConnectionWatches, id: int) -> None:
        self._watching = watching
        self.client = client
        self.id = id
        self.watcher: Watcher

    def deliver(self, batch: bytes) -> bool:
        client = self.client
        if batch is not client.batch or not client.shares_batches:
            client.send_batch()
            client.batch = batch
            client.has_room = client.connection.unsent_size + len(batch) < WRITE_HIGH_WATER
            self._watching.unsent[client] = None
        client.recipients.append(self.id)
        if not client.has_room:
            self._watching.block(self)
        return client.has_room

    def end(self, error: QuorateError) -> None:
        self._watching.end(self)
        self.client.send_batch()
        self.client.connection.notify("watch_end", [self.id, to_wire(error)])


def parse_watch_request(request: bytes) -> tuple[bytes, bytes, int, bool]:
    try:
        match decoded(request):
            case [start, end, from_revision, bool(previous)]:
                return checked_bound(start), checked_bound(end), checked_number(from_revision, "a revision"), previous
            case _:
                raise BadRequest("a watch request must be [start, end, from_revision, previous]")
    except Refusal as refusal:
        raise error_of(refusal.result) or BadRequest("invalid watch request") from None
