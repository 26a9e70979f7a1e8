"""The watches of one group on the client connections of a node.

A batch of events is sent in the notification watch_events [watch ID, batch]. After a client has called `watch_share`, a batch that is meant
for several watches of its connection is sent only once, in the notification watch_events_shared [watch IDs, batch].

While the node is ready, a connection whose watches ask for it gets watch_heartbeat [group, milliseconds until the next one].
"""

from collections import Counter
from collections.abc import Callable
from weakref import WeakKeyDictionary

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import BYTES_PER_SCANNED_CHANGE, DELIVERY_COST, Batch, Sink, Watcher, WatchHub
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import INTEGER_MAX, Refusal, checked_bound, checked_number, decoded
from quorate.cluster.kv_api.results import FutureRevision
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError, to_wire
from quorate.protocols.core import HearsPrimary
lazy from quorate.cluster.replica.replica import Replica

PROGRESS_S = 1.0
"""The interval at which idle watches receive the current revision when the store changes slowly."""
PROGRESS_WATCHES_MAX = 1_000
"""The target number of progress notifications per PROGRESS_S. If a group has more watches than this number, each watch is notified less
often.
"""
HEARTBEATS_PER_TICK, HEARTBEAT_TICKS_MAX = 200, 10
"""The interval between a connection's heartbeats grows by PROGRESS_S for this number of connections, up to this limit."""
SMALL_BATCH_BYTES = 4_096
"""The size up to which a batch does not wait for the node's memory if its client has read everything, so that light clients are served."""

_counts: WeakKeyDictionary[object, Counter[bytes | None]] = WeakKeyDictionary()
"""The numbers of watches of each node in this process, keyed by the node's scheduler."""


def machine_of(replica: Replica) -> KeyValueMachine:
    """Returns the replica's key-value state machine. Raises BadRequest if the group runs a different state machine."""
    if not isinstance(replica.machine, KeyValueMachine):
        raise BadRequest(f"group {replica.group!r} is not a key-value store: its state machine is {type(replica.machine).__name__}")
    return replica.machine


def new_hub(replica: Replica) -> WatchHub:
    """Returns a hub that follows the replica, and that shares the limits on watches with all other hubs of the node."""
    hub = WatchHub(machine_of(replica), replica.scheduler.add, _counts.setdefault(replica.scheduler, Counter()))
    replica.on_applied.append(hub.advance)
    return hub


class GroupWatches:
    """Serves the watches of one group on this node."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.hub = new_hub(replica)
        self._clients: dict[ServerConnection, _ConnectionWatches] = {}
        self._tick_count = 0
        """The number of `tick` calls since progress was last reported."""
        self._heartbeat_tick = 0
        self._may_roll_back = isinstance(replica.core, HearsPrimary)
        replica.on_applied.append(self._report_urgent_progress)

    def watch(self, connection: ServerConnection, id: int, watch_id: int, request: bytes) -> None:
        """Starts a watch. The response contains the first revision that the watch will see, and the events follow as notifications."""
        start, end, from_revision, previous, known_count = parse_watch_request(request)
        if not 0 <= watch_id <= INTEGER_MAX:
            raise BadRequest(f"watch ID must be from 0 to 2**63 - 1, got {watch_id}")
        client = self._client(connection)
        if watch_id in client.pending or watch_id in client.watchers:
            raise BadRequest(f"watch ID {watch_id} is already in use on this connection")
        needed_revision = from_revision if known_count else from_revision - 1

        def begin() -> int:
            if client.pending.get(watch_id) is not pending:
                raise BadRequest("the watch was cancelled before it started")
            del client.pending[watch_id]
            revision = self.hub.machine.revision
            if needed_revision > revision:
                raise FutureRevision(f"revision {from_revision} does not exist yet; the current revision is {revision}", revision=revision)
            watcher = Watcher(watch_id, start, end, previous=previous, user=connection.caller.owner if connection.caller else b"")
            client.watch(watcher, from_revision, known_count)
            return watcher.reported + 1

        pending = client.pending[watch_id] = _PendingWatch(connection, client, watch_id)
        # A watch that starts at the current revision needs a read barrier, because this node might lag behind the other nodes. A watch that
        # starts at a revision that this node has not reached also needs the barrier, because the revision might exist on other nodes.
        is_known = from_revision and needed_revision <= self.hub.machine.revision
        try:
            self._replica.read_for(pending, id, begin, Consistency.LOCAL if is_known else Consistency.LINEARIZABLE)
        except QuorateError:
            client.pending.pop(watch_id, None)
            raise

    def share(self, connection: ServerConnection, id: int) -> None:
        """Records that the client understands the notification watch_events_shared."""
        self._client(connection).shares_batches = True
        connection.reply(id, None)

    def _client(self, connection: ServerConnection) -> _ConnectionWatches:
        client = self._clients.get(connection)
        if client is None:
            client = self._clients[connection] = _ConnectionWatches(self.hub, connection)
            connection.at_end.append(lambda: self._clients.pop(connection).close())
        return client

    def unwatch(self, connection: ServerConnection, id: int, watch_id: int) -> None:
        """Cancels a watch, even if it has not started yet."""
        client = self._client(connection)
        client.pending.pop(watch_id, None)
        if watch_id in client.watchers:
            client.cancel(client.watchers[watch_id])
        connection.reply(id, None)

    def _report_urgent_progress(self) -> None:
        if self.hub.watchers and self.hub.is_progress_urgent:
            self.hub.report_progress()

    def send_heartbeats(self, is_ready: Callable[[], bool]) -> None:
        """Sends the heartbeats that are due, unless the node may be missing changes. This method is called every PROGRESS_S."""
        self._heartbeat_tick += 1
        due = [(connection, each) for connection, each in self._clients.items() if each.heartbeat_tick <= self._heartbeat_tick]
        if self.hub.watchers and is_ready():
            tick_count = min(1 + len(self._clients) // HEARTBEATS_PER_TICK, HEARTBEAT_TICKS_MAX)
            for connection, client in due:
                if client.watchers and connection.takes_more:
                    client.heartbeat_tick = self._heartbeat_tick + tick_count
                    connection.notify("watch_heartbeat", [self._replica.group, round(tick_count * PROGRESS_S * 1000)])

    def tick(self) -> None:
        """Sends the current revision to idle watches if a progress report is due. This method is called every PROGRESS_S."""
        # With log shipping, a failover reuses the revisions of lost writes. A watch that had advanced past those revisions would miss the
        # new changes that reuse them.
        if self._may_roll_back:
            return
        self._tick_count += 1
        is_due = self._tick_count * PROGRESS_WATCHES_MAX >= len(self.hub) > 0 and not self._replica.scheduler.is_crowded
        if is_due and self.hub.scanned[0] > self.hub.progress_revision:
            self._tick_count = 0
            self.hub.report_progress()
        self._report_urgent_progress()


class _ConnectionWatches(Sink):
    """The watches of one connection, and the batch that is about to be sent to some of them."""

    def __init__(self, hub: WatchHub, connection: ServerConnection) -> None:
        super().__init__(hub, connection)
        self.pending: dict[int, _PendingWatch] = {}
        """The watches that are waiting for their read barrier, keyed by watch ID."""
        self.shares_batches = False
        self.heartbeat_tick = 0
        """The tick at which the connection's next heartbeat is due."""
        self._connection = connection
        self._data = b""
        self._recipients: list[int] = []

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        if not self.shares_batches or batch.encodings.get(watcher.with_previous) is not self._data:
            self.flush()
            if (batch.size > SMALL_BATCH_BYTES or self._connection.unsent_size) and not self._connection.takes_more:
                self._connection.defer(self.resume)
                return False
            self._data = batch.encoded(watcher.with_previous)
        self._recipients.append(watcher.id)
        return True

    def flush(self) -> None:
        if ids := self._recipients:
            method, recipients = ("watch_events_shared", ids) if len(ids) > 1 else ("watch_events", ids[0])
            self._connection.notify(method, [recipients, self._data])
            self.cost += DELIVERY_COST + len(self._data) // BYTES_PER_SCANNED_CHANGE
            self._data, self._recipients = b"", []

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        self.flush()
        self._connection.notify("watch_end", [watcher.id, to_wire(error)])

    def close(self) -> None:
        self.pending.clear()
        super().close()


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


def parse_watch_request(request: bytes) -> tuple[bytes, bytes, int, bool, int]:
    try:
        match decoded(request):
            case [start, end, from_revision, bool(previous), *known] if len(known) <= 1:
                known_count = checked_number(known[0], "a number of events") if known else 0
                return checked_bound(start), checked_bound(end), checked_number(from_revision, "a revision"), previous, known_count
            case _:
                raise BadRequest("a watch request must be [start, end, from_revision, previous], and may add a number of events to skip")
    except Refusal as refusal:
        raise error_of(refusal.result) or BadRequest("invalid watch request") from None
