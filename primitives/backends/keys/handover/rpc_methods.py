"""The RPC methods through which the leader notifies lock waiters and describes their queues. See leader.py."""

from collections.abc import Callable, Mapping
from functools import partial

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.permissions import permissions_to_use_lease
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import LimitReached
from quorate.cluster.node.services import HostingNode
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANY_USER, Permission, Verb
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.backends.interface import ANNOUNCE, DESCRIBE, SUBSCRIBE, UNSUBSCRIBE
from quorate.primitives.backends.keys.handover.leader import TurnTracker, Work

SUBSCRIPTIONS_MAX = 1_000
"""The maximum number of subscriptions per connection.

A client needs one subscription for each combination of group and TTL. Beyond this limit, the client's waiters fall back to watches.
"""


class LockMethods:
    """The RPC methods for lock subscriptions, for all groups of a node."""

    def __init__(self, node: HostingNode) -> None:
        self._node = node
        self._trackers: dict[str, TurnTracker] = {}
        self._subscriptions: dict[ServerConnection, dict[int, Callable[[], None]]] = {}
        """The functions that end subscriptions, keyed by connection and then by subscription number."""

    def methods(self) -> Mapping[str, Method]:
        return {
            SUBSCRIBE: Method(
                self._subscribe, (int, str, int), lambda _, group, lease: permissions_to_use_lease(self._node.replica(group), lease)
            ),
            UNSUBSCRIBE: Method(self._unsubscribe, (int,), ANY_USER),
            ANNOUNCE: Method(self._announce, (str, bytes), lambda group, key: (Permission.of_key(Verb.WRITE, group, key),)),
            DESCRIBE: Method(
                self._describe, (str, bytes, bytes), lambda group, name, _: (Permission(Verb.READ, group, *commands.prefix(name)),)
            ),
        }

    def _subscribe(self, connection: ServerConnection, id: int, number: int, group: str, lease: int) -> None:
        tracker = self._tracker(group)
        if connection not in self._subscriptions:
            self._subscriptions[connection] = {}
            connection.at_end.append(partial(self._on_closed, connection))
        subscriptions = self._subscriptions[connection]
        if number in subscriptions:
            raise BadRequest(f"subscription number {number} is already in use on this connection")
        if len(subscriptions) >= SUBSCRIPTIONS_MAX:
            raise LimitReached(f"this connection has reached the limit of {SUBSCRIPTIONS_MAX} lock subscriptions")

        def may_read(key: object) -> bool:
            """Returns True if the caller may read `key`. Each key is checked because other users can also attach keys to the lease."""
            return connection.caller is None or (isinstance(key, bytes) and connection.caller.may_read(group, key))

        def notify(*what: object) -> None:
            if not what or may_read(what[0]):
                connection.notify(SUBSCRIBE, [number, *what])

        def subscribe() -> Work[object]:
            try:
                revision, present = yield from tracker.subscribe(lease, notify)
            except QuorateError:
                subscriptions.pop(number, None)
                raise
            if subscriptions.get(number) is not end or not connection.is_open:
                end()
            return revision, list(filter(may_read, present))

        end = subscriptions[number] = partial(tracker.unsubscribe, lease, notify)
        tracker.submit(_respond(connection, id, subscribe()))

    def _unsubscribe(self, connection: ServerConnection, id: int, number: int) -> None:
        if (end := self._subscriptions.get(connection, {}).pop(number, None)) is not None:
            end()
        connection.reply(id, None)

    def _on_closed(self, connection: ServerConnection) -> None:
        for end in self._subscriptions.pop(connection).values():
            end()

    def _announce(self, connection: ServerConnection, id: int, group: str, key: bytes) -> None:
        if group in self._trackers and not would_overtake(connection):
            self._trackers[group].announce(key)
        connection.reply(id, None)

    def _describe(self, connection: ServerConnection, id: int, group: str, prefix: bytes, key: bytes) -> None:
        tracker = self._tracker(group)
        tracker.submit(_respond(connection, id, tracker.describe(prefix, key)))

    def _tracker(self, group: str) -> TurnTracker:
        """Returns the tracker of a group. Raises NotLeader unless this node leads the group."""
        replica = self._node.replica(group)
        if not replica.serving:
            raise replica.not_leader()
        if group not in self._trackers:
            if not isinstance(replica.machine, KeyValueMachine):
                raise BadRequest(f"group {group!r} is not a key-value group, so it cannot hold locks")
            tracker = self._trackers[group] = TurnTracker(replica.machine, replica.scheduler.add)
            replica.on_applied.append(tracker.advance)
            replica.on_leadership.append(tracker.end)
        return self._trackers[group]


def _respond(connection: ServerConnection, id: int, work: Work[object]) -> Work[None]:
    yield 0
    try:
        connection.reply(id, (yield from work) if connection.is_open else None)
    except QuorateError as error:
        connection.fail(id, error)


def would_overtake(connection: ServerConnection) -> bool:
    """Returns True if an earlier request on the connection is still in flight.

    A release announcement must not overtake such a request. If the request is a write, the next holder could acquire the lock without
    seeing that write.
    """
    return connection.in_flight > 1
