"""The key-value service of a node, which adds the RPC methods for lease keep-alives and watches.

A lease is renewed first, and the renewal is confirmed after a read barrier. If another leader has expired the lease in the meantime, the
barrier fails and the client gets no confirmation. If the lease's expiry has already been proposed, the response to a keep-alive waits until
that proposal has been applied or has failed.

Watch events are sent as soon as they are applied. A client that does not read its events delays only its own watches.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from pydantic import BaseModel

from quorate.clock import Clock
from quorate.cluster.http.samples import Sample
from quorate.cluster.kv.keyvalue import KeyValueMachine, is_coordination
from quorate.cluster.kv.leases import Renewal
from quorate.cluster.kv.permissions import claim, permissions_to_use_lease, redacted, required_permissions, restricted, written_key
from quorate.cluster.kv.watches import Watcher, WatchHub
from quorate.cluster.kv_api.commands import compact, encode
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import INTEGER_MAX, WATCHERS_MAX, Refusal, checked_bound, checked_number, decoded
from quorate.cluster.kv_api.results import FutureRevision
from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.permissions import ANY_USER, Permission, Verb
from quorate.cluster.wire.rpc import WRITE_HIGH_WATER, Method, ServerConnection
from quorate.errors import BadRequest, LeaseNotFound, Overloaded, QuorateError, Unavailable, to_wire
from quorate.protocols.core import HearsPrimary

if TYPE_CHECKING:  # See quorate.cluster.node.services.
    from quorate.cluster.replica.replica import Replica

PENDING_MAX = 10_000
"""The maximum number of waiting keep-alive requests. A request waits if the leader has already proposed to expire its lease and the outcome
of that proposal is not known yet. A lease usually has only one or two clients.
"""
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
GAUGES = {
    "quorate_keys": "number of keys in the store",
    "quorate_leases": "number of active leases",
    "quorate_watches": "number of open watches on this node",
}
"""The name and help text of each per-group metric."""

TRIM_S = 5.0
"""The timeout for the automatic compaction that keeps the store within its quota."""


class KeyValueService(Service):
    """Serves keep-alives and watches for all groups of a node. The state for a group is created on first use."""

    name = "keyvalue"

    @classmethod
    def machine(cls) -> KeyValueMachine:
        return KeyValueMachine()

    def __init__(self, node: HostingNode, settings: BaseModel) -> None:
        super().__init__(node, settings)
        self._keep_alives: dict[str, KeepAlives] = {}
        self._watching: dict[str, GroupWatches] = {}

    def methods(self) -> Mapping[str, Method]:
        return {
            "keep_alive": Method(self._keep_alive, (str, int), lambda group, id: permissions_to_use_lease(self.node.replica(group), id)),
            "watch": Method(
                self._watch,
                (str, int, bytes),
                lambda group, _, request: (Permission(Verb.READ, group, *_parse_watch_request(request)[:2]),),
            ),
            "unwatch": Method(self._unwatch, (str, int), ANY_USER),
            "watch_progress": Method(self._watch_progress, (str, int), ANY_USER),
        }

    def needs_to_propose(self, replica: "Replica", command: bytes) -> Iterable[Permission]:
        return required_permissions(replica, command)

    def needs_to_query(self, replica: "Replica", query: bytes) -> Iterable[Permission]:
        return required_permissions(replica, query)

    written_key = staticmethod(written_key)
    restricted = staticmethod(restricted)
    redacted = staticmethod(redacted)

    def claim(self, replica: "Replica", command: bytes, owner: bytes) -> bytes | None:
        return claim(replica, command, owner)

    may_use_quota_reserve = staticmethod(is_coordination)

    async def trim_history(self, replica: "Replica", keep_bytes: int) -> None:
        assert isinstance(replica.machine, KeyValueMachine), replica.machine
        revision = replica.machine.history.revision_to_keep(keep_bytes)
        await replica.propose(encode(compact(revision)), timeout=TRIM_S)

    def samples(self) -> Iterator[Sample]:
        for replica in self.node.replicas:
            machine, labels = replica.machine, {"group": replica.group}
            if isinstance(machine, KeyValueMachine):
                watching = self._watching.get(replica.group)
                sizes = len(machine.store.records), len(machine.leases), 0 if watching is None else len(watching.hub)
                for (name, text), size in zip(GAUGES.items(), sizes, strict=True):
                    yield Sample(name, "gauge", text, labels, size)

    def status(self, replica: "Replica") -> Mapping[str, object]:
        machine = replica.machine
        return {"keys": len(machine.store.records), "revision": machine.revision} if isinstance(machine, KeyValueMachine) else {}

    def _keep_alive(self, connection: ServerConnection, id: int, group: str, lease: int) -> None:
        keep_alives = self._keep_alives.get(group)
        if keep_alives is None:
            keep_alives = self._keep_alives[group] = KeepAlives(self.node.replica(group), self.node.clock)
        keep_alives.keep_alive(connection, id, lease)

    def _watch(self, connection: ServerConnection, id: int, group: str, watch_id: int, request: bytes) -> None:
        self._watches(group).watch(connection, id, watch_id, request)

    def _unwatch(self, connection: ServerConnection, id: int, group: str, watch_id: int) -> None:
        self._watches(group).unwatch(connection, id, watch_id)

    def _watch_progress(self, connection: ServerConnection, id: int, group: str, watch_id: int) -> None:
        self._watches(group).progress(connection, id, watch_id)

    def _watches(self, group: str) -> "GroupWatches":
        watching = self._watching.get(group)
        if watching is None:
            watching = self._watching[group] = GroupWatches(self.node.replica(group))
            if len(self._watching) == 1:
                self.node.start(self._tick_watches())
        return watching

    async def _tick_watches(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_S)
            for watching in self._watching.values():
                watching.tick()


def _machine_of(replica: "Replica") -> KeyValueMachine:
    """Returns the replica's key-value state machine. Raises BadRequest if the group runs a different state machine."""
    if not isinstance(replica.machine, KeyValueMachine):
        raise BadRequest(f"group {replica.group!r} is not a key-value store: its state machine is {type(replica.machine).__name__}")
    return replica.machine


class KeepAlives:
    """Handles the lease keep-alives of one group."""

    def __init__(self, replica: "Replica", clock: Clock) -> None:
        self._replica = replica
        self._machine = _machine_of(replica)
        self._clock = clock
        self._pending: list[tuple[ServerConnection, int, int]] = []
        replica.on_applied.append(self._retry)
        # Retry when the replica fails, or pending keep-alives would wait for entries that the replica will never apply.
        replica.on_failed.append(lambda reason: self._retry())

    def keep_alive(self, connection: ServerConnection, id: int, lease: int) -> None:
        """Renews a lease and responds with its TTL in ms, measured from when the request was received."""
        replica = self._replica
        if replica.failure:
            raise Unavailable(f"{replica.node} stopped: {replica.failure}; fix the cause and restart the node")
        if not replica.serving:
            raise replica.not_leader()
        match self._machine.deadlines.renew(lease, self._clock.now_ms(), replica.applier.term):
            case Renewal.PENDING:
                if len(self._pending) >= PENDING_MAX:
                    raise Overloaded(
                        f"cannot renew lease {lease}, which is about to expire: {PENDING_MAX} keep-alive requests (the limit) "
                        "are already pending; retry later"
                    )
                self._pending.append((connection, id, lease))
            case Renewal.NOT_LEADING:
                raise replica.not_leader()
            case Renewal.RENEWED | Renewal.NOT_FOUND:
                replica.read_for(connection, id, lambda: self._ttl_ms(lease), Consistency.LINEARIZABLE)

    def _ttl_ms(self, lease: int) -> int:
        found = self._machine.leases.get(lease)
        if found is None:
            raise LeaseNotFound(f"lease {lease} has expired, was revoked, or was never granted")
        return found.ttl_ms

    def _retry(self) -> None:
        """Retries the waiting keep-alive requests. Each request is waiting for the outcome of a proposal to expire its lease, and that
        outcome may be known by now.
        """
        pending, self._pending = self._pending, []
        for connection, id, lease in pending:
            try:
                self.keep_alive(connection, id, lease)
            except QuorateError as error:
                connection.fail(id, error)


class GroupWatches:
    """Serves the watches of one group on this node."""

    def __init__(self, replica: "Replica") -> None:
        self._replica = replica
        self._machine = _machine_of(replica)
        self.hub = WatchHub(self._machine)
        self._clients: dict[ServerConnection, _ConnectionWatches] = {}
        self._blocked: dict[_Sink, None] = {}
        self._loop = asyncio.get_running_loop()
        self._advance_due = False
        self._tick_count = 0
        """The number of `tick` calls since progress was last reported."""
        self._may_roll_back = isinstance(replica.core, HearsPrimary)
        replica.on_applied.append(self._advance)

    def watch(self, connection: ServerConnection, id: int, watch_id: int, request: bytes) -> None:
        """Starts a watch. The response contains the first revision that the watch will see, and the events follow as notifications."""
        start, end, from_revision, previous = _parse_watch_request(request)
        if not 0 <= watch_id <= INTEGER_MAX:
            raise BadRequest(f"watch ID must be from 0 to 2**63 - 1, got {watch_id}")
        self._check_user_limit(connection)
        client = self._clients.get(connection)
        if client is None:
            client = self._clients[connection] = _ConnectionWatches({}, {})
            connection.at_end.append(lambda: self._on_disconnect(connection))
        if watch_id in client.pending or watch_id in client.sinks:
            raise BadRequest(f"watch ID {watch_id} is already in use on this connection")

        def begin() -> int:
            if client.pending.get(watch_id) is not pending:
                raise BadRequest("the watch was cancelled before it started")
            del client.pending[watch_id]
            revision = self._machine.revision
            if from_revision > revision + 1:
                raise FutureRevision(f"revision {from_revision} does not exist yet; the current revision is {revision}", revision=revision)
            sink = _Sink(self, connection, watch_id)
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
        for sink in client.sinks.values():
            self._forget(sink)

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
        for sink in [sink for sink in self._blocked if sink.connection.unsent_size < WRITE_HIGH_WATER // 2]:
            self._blocked.pop(sink, None)
            sink.watcher.resume()
            self._schedule_advance()
        if self._blocked:
            self._loop.call_later(BLOCKED_POLL_S, self._unblock)

    def end(self, sink: "_Sink") -> None:
        self._clients[sink.connection].sinks.pop(sink.id, None)
        self._release(sink)

    def _release(self, sink: "_Sink") -> None:
        self._blocked.pop(sink, None)
        # Break the reference cycle, because a node rarely runs the cyclic garbage collector (see node/process/main.py).
        del sink.watcher


class _ConnectionWatches(NamedTuple):
    """The watches of one connection, keyed by watch ID."""

    pending: "dict[int, _PendingWatch]"
    """The watches that are waiting for their read barrier."""
    sinks: "dict[int, _Sink]"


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

    def __init__(self, watching: GroupWatches, connection: ServerConnection, id: int) -> None:
        self._watching = watching
        self.connection = connection
        self.id = id
        self.watcher: Watcher

    def deliver(self, batch: bytes) -> bool:
        self.connection.notify("watch_events", [self.id, batch])
        if self.connection.unsent_size < WRITE_HIGH_WATER:
            return True
        self._watching.block(self)
        return False

    def end(self, error: QuorateError) -> None:
        self._watching.end(self)
        self.connection.notify("watch_end", [self.id, to_wire(error)])


def _parse_watch_request(request: bytes) -> tuple[bytes, bytes, int, bool]:
    try:
        match decoded(request):
            case [start, end, from_revision, bool(previous)]:
                return checked_bound(start), checked_bound(end), checked_number(from_revision, "a revision"), previous
            case _:
                raise BadRequest("a watch request must be [start, end, from_revision, previous]")
    except Refusal as refusal:
        raise error_of(refusal.result) or BadRequest("invalid watch request") from None
