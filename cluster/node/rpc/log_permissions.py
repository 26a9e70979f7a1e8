"""Determines the permissions that the `propose` and `query` methods require.

A command's client session must belong to the caller. All other permissions are determined by the group's service.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache, lru_cache
from struct import Struct

from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.owners import MARK, TAG_BYTES, owned_nonce
from quorate.cluster.wire.batches import Batch
from quorate.cluster.wire.methods import Caller
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import Overloaded, QuorateError
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.protocols.shared.sessions import COMMAND_OFFSET, IN_SESSION, OPEN, PLAIN, SESSIONS_MAX, Sessions, Status

SESSIONS_PER_USER_MAX = SESSIONS_MAX // 2
"""The maximum number of sessions per user, so that one user cannot use up all sessions."""
NO_SESSION = 0
"""A session id that is never in use. A session's id is the index of the log entry that opened it, and no entry has index 0."""

_SESSION_PREFIX = Struct("<BQ")
"""The header of every proposal that refers to a client session: the kind of proposal, followed by the session id."""
_DONE = bytes((Status.DONE,))


class LogPermissions:
    """Computes the permissions for log requests. `service_of` returns the service that provides a group's state machine."""

    def __init__(self, node: HostingNode, service_of: Callable[[str], Service]) -> None:
        self._node = node
        self._service_of = service_of
        self._hosted = cache(self._look_up)

    def to_query(self, group: str, consistency: int, query: bytes) -> Iterable[Permission]:
        replica, _, service = self._hosted(group)
        return service.needs_to_query(replica, query)

    def restricted(self, group: str, query: bytes, caller: Caller) -> bytes | Callable[[], bytes]:
        replica, _, service = self._hosted(group)
        return service.restricted(replica, query, caller)

    def redacting(self, group: str, connection: ServerConnection, caller: Caller) -> RedactingResponder:
        return RedactingResponder(connection, caller, group, self._hosted(group)[2])

    def to_propose(self, group: str, envelope: bytes) -> Iterable[Permission]:
        replica, sessions, service = self._hosted(group)
        kind = envelope[0] if envelope else PLAIN
        if kind == PLAIN:
            return service.needs_to_propose(replica, envelope[1:])
        if kind == OPEN or len(envelope) < _SESSION_PREFIX.size:
            return (Permission(Verb.ADMINISTER if group == ACCESS_GROUP else None),)
        needs = service.needs_to_propose(replica, envelope[COMMAND_OFFSET:]) if kind == IN_SESSION else ()
        session = sessions.get(_SESSION_PREFIX.unpack_from(envelope)[1])
        if session is None or not session.nonce.startswith(MARK):
            return needs
        return (*needs, _owner_permission(session.nonce[:TAG_BYTES]))

    def claim(self, owner: bytes, group: str, envelope: bytes) -> list[object]:
        replica, sessions, service = self._hosted(group)
        kind = envelope[0] if envelope else PLAIN
        if kind == OPEN and len(envelope) > NONCE_BYTES:
            if sessions.prefix_counts[owner] >= SESSIONS_PER_USER_MAX:
                raise Overloaded(f"this user has reached the limit of {SESSIONS_PER_USER_MAX} sessions; close unused clients")
            return [group, envelope[:1] + owned_nonce(owner, envelope[1 : 1 + NONCE_BYTES]) + envelope[1 + NONCE_BYTES :]]
        if kind != PLAIN and len(envelope) >= _SESSION_PREFIX.size and sessions.get(_SESSION_PREFIX.unpack_from(envelope)[1]) is None:
            # The session has expired or closed, or another user is opening it right now. A serving leader knows every session whose id has
            # been returned to a client.
            if not replica.serving:
                raise replica.not_leader()
            return [group, _SESSION_PREFIX.pack(kind, NO_SESSION) + envelope[_SESSION_PREFIX.size :]]
        if kind > IN_SESSION:
            return [group, envelope]
        begins = COMMAND_OFFSET if kind == IN_SESSION else 1
        claimed = service.claim(replica, envelope[begins:], owner)
        return [group, envelope if claimed is None else envelope[:begins] + claimed]

    def written_key(self, owner: bytes, group: str, envelope: bytes) -> tuple[str, bytes] | None:
        """Returns the group and key if the command is a simple write in the caller's own session, and None otherwise.

        This is a fast path for the access check that covers nearly all writes.
        """
        if len(envelope) <= COMMAND_OFFSET:
            return None
        _, sessions, service = self._hosted(group)
        kind, id = _SESSION_PREFIX.unpack_from(envelope)
        session = sessions.get(id)
        if kind != IN_SESSION or session is None or session.nonce[:TAG_BYTES] != owner:
            return None
        key = service.written_key(envelope[COMMAND_OFFSET:])
        return None if key is None else (group, key)

    def allow_batch(self, group: str, batch: Batch, caller: Caller) -> bool:
        """Returns True if every write of the batch would pass the fast path of the access check (see `written_key`)."""
        # The keys are produced lazily, so that a client that has not logged in learns nothing about the group.
        return caller.may_write_unchecked(group, self._written_keys(group, batch, caller.owner))

    def _written_keys(self, group: str, batch: Batch, owner: bytes) -> Iterator[bytes | None]:
        _, sessions, service = self._hosted(group)
        session = sessions.get(batch.session)
        if session is None or session.nonce[:TAG_BYTES] != owner:
            yield None
        yield from map(service.written_key, batch.commands)

    def _look_up(self, group: str) -> tuple[Replica, Sessions, Service]:
        replica = self._node.replica(group)
        assert isinstance(replica.applier.machine, Sessions), replica.applier.machine
        return replica, replica.applier.machine, self._service_of(group)


class RedactingResponder:
    """Filters the result of a command through `Service.redacted` before the result is sent.

    Cached results for retried commands are filtered too.
    """

    __slots__ = ("_caller", "_connection", "_group", "_service")

    def __init__(self, connection: ServerConnection, caller: Caller, group: str, service: Service) -> None:
        self._connection, self._caller, self._group, self._service = connection, caller, group, service

    def redact(self, result: bytes) -> bytes:
        return _DONE + self._service.redacted(self._group, result[1:], self._caller) if result.startswith(_DONE) else result

    def reply(self, request_id: int, result: object) -> None:
        self._connection.reply(request_id, self.redact(result) if isinstance(result, bytes) else result)

    def fail(self, request_id: int, error: QuorateError) -> None:
        self._connection.fail(request_id, error)


@lru_cache(SESSIONS_MAX)
def _owner_permission(owner: bytes) -> Permission:
    return Permission(Verb.ADMINISTER, owner=owner)
