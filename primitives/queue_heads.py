"""The leader's part in locks: it notifies a client when one of its keys reaches the head of its queue. See places/keys.py.

A key is first when it is committed and every older key in its queue has been deleted or announced as released. Neither is ever undone, so
a notification is true even if this node is no longer the leader. Nothing here is replicated: the next leader starts again from the keys,
and a lost announcement only delays the next holder until the release is committed.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from quorate.cluster.runtime.services import HostingNode
from quorate.cluster.service import commands
from quorate.cluster.service.commands import LimitReached
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.cluster.service.needs import of_using_lease
from quorate.cluster.service.store import lease_of
from quorate.cluster.wire.errors import BadRequest, LeaseNotFound
from quorate.cluster.wire.needs import ANY_USER, Need, Verb
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.primitives.places.place import ANNOUNCE, SUBSCRIBE, UNSUBSCRIBE

if TYPE_CHECKING:
    from quorate.cluster.runtime.replica import Replica

LOCKS = b"_quorate/lock/"
SUBSCRIPTIONS_MAX = 1_000
"""The limit for one connection. A client needs one subscription for each group and TTL; beyond the limit its waiters use watches."""

Tell = Callable[..., None]
"""`tell(key, True)`: the key is first. `tell(key, False)`: the key was deleted while waiting. `tell()`: the subscription has ended."""


class QueueHeads:
    """Tracks the heads of the lock queues in one state machine. It does no work while there are no subscribers."""

    def __init__(self, machine: KeyValueMachine) -> None:
        self._machine = machine
        self._subscribers: dict[int, Tell] = {}
        """The subscriber of each lease."""
        self._waiting: dict[bytes, dict[bytes, int]] = {}
        """For each queue, the keys whose subscribers have not been notified yet, with their leases."""
        self._announced: set[bytes] = set()
        self._revision = 0
        """The revision up to which changes have been processed."""

    def subscribe(self, lease: int, tell: Tell) -> list[bytes]:
        """Subscribe to all present and future lock keys of a lease. Returns the present ones."""
        found = self._machine.leases.get(lease)
        if found is None:
            raise LeaseNotFound(f"lease {lease} has expired, was revoked, or was never granted")
        self.advance()
        if (replaced := self._subscribers.get(lease)) is not None:
            replaced()  # the client may still use the replaced one, if this is a late duplicate from an abandoned connection
        self._subscribers[lease] = tell
        keys = sorted(key for key in found.keys if key.startswith(LOCKS))
        for key in keys:
            self._waiting.setdefault(_queue_of(key), {})[key] = lease
        for queue in dict.fromkeys(map(_queue_of, keys)):
            self._tell_first(queue)
        return keys

    def unsubscribe(self, lease: int, tell: Tell) -> None:
        """End a subscription, unless a later one has replaced it."""
        if self._subscribers.get(lease) is tell:
            del self._subscribers[lease]
            if not self._subscribers:
                self.end()

    def announce(self, key: bytes) -> None:
        """Record that the key's holder has released the lock and is about to delete the key."""
        if self._subscribers and key.startswith(LOCKS) and key in self._machine.store.records:
            self._announced.add(key)
            self._tell_first(_queue_of(key))

    def advance(self) -> None:
        """Process the changes of newly applied entries."""
        history = self._machine.history
        seen, self._revision = self._revision, self._machine.revision
        if not self._subscribers or seen == self._revision:
            return
        if not history.compacted <= seen < self._revision:
            self.end()
            return
        changed: dict[bytes, None] = {}
        for _, key, record, previous in history.since(seen):
            if key.startswith(LOCKS):
                queue = _queue_of(key)
                changed[queue] = None
                if record is None:
                    self._announced.discard(key)
                    self._tell(queue, key, is_first=False)
                elif previous is None and (lease := lease_of(record)) in self._subscribers:
                    self._waiting.setdefault(queue, {})[key] = lease
        for queue in changed:
            self._tell_first(queue)

    def end(self) -> None:
        """End all subscriptions. Their clients subscribe again."""
        for tell in self._subscribers.values():
            tell()
        self._subscribers.clear()
        self._waiting.clear()
        self._announced.clear()

    def _tell_first(self, queue: bytes) -> None:
        if queue in self._waiting:
            for key in self._machine.queues.order(*commands.prefix(queue)):
                if key not in self._announced:
                    self._tell(queue, key, is_first=True)
                    return

    def _tell(self, queue: bytes, key: bytes, *, is_first: bool) -> None:
        """Notify the key's subscriber, at most once for each key."""
        waiting = self._waiting.get(queue, {})
        if key in waiting:
            tell = self._subscribers.get(waiting.pop(key))
            if not waiting:
                del self._waiting[queue]
            if tell is not None:
                tell(key, is_first)


class LockMethods:
    """The RPC methods for lock subscriptions, for all groups of a node."""

    def __init__(self, node: HostingNode) -> None:
        self._node = node
        self._heads: dict[str, QueueHeads] = {}
        self._subscriptions: dict[ServerConnection, dict[int, Callable[[], None]]] = {}
        """For each connection, the function that ends each subscription, by subscription number."""

    def methods(self) -> Mapping[str, Method]:
        return {
            SUBSCRIBE: Method(self._subscribe, (int, str, int), lambda _, group, lease: of_using_lease(self._node.replica(group), lease)),
            UNSUBSCRIBE: Method(self._unsubscribe, (int,), ANY_USER),
            ANNOUNCE: Method(self._announce, (str, bytes), lambda group, key: (Need.of_key(Verb.WRITE, group, key),)),
        }

    def _subscribe(self, connection: ServerConnection, id: int, number: int, group: str, lease: int) -> None:
        replica = self._node.replica(group)
        if not replica.serving:
            raise replica.not_leader()
        if connection not in self._subscriptions:
            self._subscriptions[connection] = {}
            connection.at_end.append(partial(self._on_closed, connection))
        subscriptions = self._subscriptions[connection]
        if number in subscriptions:
            raise BadRequest(f"subscription {number} is in use on this connection")
        if len(subscriptions) >= SUBSCRIPTIONS_MAX:
            raise LimitReached(f"this connection has {SUBSCRIPTIONS_MAX} subscriptions to locks, the most there may be")

        def tell(*what: object) -> None:
            connection.notify(SUBSCRIBE, [number, *what])

        heads = self._heads_of(replica)
        keys = heads.subscribe(lease, tell)
        subscriptions[number] = partial(heads.unsubscribe, lease, tell)
        connection.reply(id, keys)

    def _unsubscribe(self, connection: ServerConnection, id: int, number: int) -> None:
        if (end := self._subscriptions.get(connection, {}).pop(number, None)) is not None:
            end()
        connection.reply(id, None)

    def _on_closed(self, connection: ServerConnection) -> None:
        for end in self._subscriptions.pop(connection).values():
            end()

    def _announce(self, connection: ServerConnection, id: int, group: str, key: bytes) -> None:
        if group in self._heads and not would_overtake(connection):
            self._heads[group].announce(key)
        connection.reply(id, None)

    def _heads_of(self, replica: "Replica") -> QueueHeads:
        if replica.group not in self._heads:
            if not isinstance(replica.machine, KeyValueMachine):
                raise BadRequest(f"group {replica.group!r} holds no keys, and so no locks")
            heads = self._heads[replica.group] = QueueHeads(replica.machine)
            replica.on_applied.append(heads.advance)
            replica.on_leadership.append(heads.end)
        return self._heads[replica.group]


def would_overtake(connection: ServerConnection) -> bool:
    """Whether an earlier request is still unanswered. If it is a write, the next holder could acquire the lock without seeing it."""
    return connection.in_flight > 1


def _queue_of(key: bytes) -> bytes:
    """The prefix that all keys of this key's lock share."""
    return key[: key.find(b"\0") + 1] or key
