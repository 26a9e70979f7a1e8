"""The permissions that each key-value operation requires.

Anything that reveals information about a key requires read permission, including comparisons and `previous`. Both branches of a transaction
are checked, regardless of which one will run. A range is checked in full, regardless of its limit. An unrecognized operation requires read
and write permission on the whole group.
"""

from ast import literal_eval
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from msgpack import unpackb

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.leases import Lease
from quorate.cluster.kv.store import pack
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN, LEASES_MAX, MALFORMED, TXN_OPERATIONS_MAX
from quorate.cluster.wire.permissions import LeaseKeyPermission, Permission, Verb, audited
from quorate.cluster.wire.rpc import Caller
from quorate.errors import LeaseNotFound, Overloaded, TooLarge

if TYPE_CHECKING:  # See quorate.cluster.node.services.
    from quorate.cluster.replica.replica import Replica

READ, WRITE = Verb.READ, Verb.WRITE
TRANSACTION_PARTICIPANT = Permission(WRITE, "_transactions")
"""The permission to participate in distributed transactions. It is defined as write access to the coordinator's log, because a user who can
write that log already controls every branch.
"""
LEASES_PER_USER_MAX = LEASES_MAX // 2
"""The maximum number of leases per user, so that one user cannot exhaust the group's limit."""

_PLAIN_PUT = commands.encode(commands.put("", ""))[:3]
"""The prefix of an encoded put that has no options and whose key is shorter than 256 bytes. The prefix is followed by the key's length and
the key.
"""
_KEY_READ_PREFIXES = tuple(commands.encode(query)[:2] for query in (commands.get("key"), commands.range("a", "b")))
"""The prefixes of encoded get and range queries. `restricted` uses them to recognize these common queries without decoding them again."""
_LOCKED = codes.refusal(codes.LOCKED, "")[:2]
"""The prefix of a result that reports a conflict with a prepared transaction."""
_THE_KEY, _IS_LOCKED = "the key ", " is locked by "


class Reader(Protocol):
    """A caller on the client port or on the etcd port."""

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool: ...


def required_permissions(replica: "Replica", encoded: bytes) -> Iterable[Permission]:
    """Returns the permissions that an encoded command or query requires."""
    group = replica.group
    try:
        return list(_operation_permissions(replica, unpackb(encoded)))
    except MALFORMED:
        return Permission(READ, group), Permission(WRITE, group)


def written_key(command: bytes) -> bytes | None:
    """Returns the key of a plain put without decoding its value, or None for any other command."""
    return command[4 : 4 + command[3]] if command[:3] == _PLAIN_PUT and len(command) > 3 else None


def claim(replica: "Replica", encoded: bytes, owner: bytes) -> bytes | None:
    """Rewrites a lease grant so that it records the lease's owner. Returns None for any other command. It always returns None if
    the log's command version predates lease owners.
    """
    if not isinstance(machine := replica.machine, KeyValueMachine):
        return None
    with suppress(*MALFORMED):
        match unpackb(encoded):
            case [codes.LEASE_GRANT, ttl_ms, id] if (machine.version or 0) >= codes.VERSIONS[codes.LEASE_GRANT_TO]:
                check_lease_count(machine, owner)
                return commands.encode(commands.lease_grant_to(owner, ttl_ms, id=id))
    return None


def check_lease_count(machine: KeyValueMachine, owner: bytes) -> None:
    """Raises Overloaded if the user may not have another lease."""
    if machine.leases.counts[owner] >= LEASES_PER_USER_MAX:
        raise Overloaded(f"this user has reached the limit of {LEASES_PER_USER_MAX} leases per group")


def restricted(replica: "Replica", query: bytes, caller: Caller) -> bytes | Callable[[], bytes]:
    """Wraps a lease query so that its result omits the keys that the caller is not allowed to read.

    Checking the caller's permissions when the request arrives is not enough, because more keys can be attached to the lease before the
    request is served. In addition, an administrator can attach any key to the caller's own lease.
    """
    if query[:2] in _KEY_READ_PREFIXES:
        return query

    def answer() -> bytes:
        result = replica.machine.query(query)
        match unpackb(result):
            case [codes.OK, id, ttl_ms, count, keys]:
                result = pack((codes.OK, id, ttl_ms, count, [key for key in keys if caller.may_read(replica.group, key)]))
        return result

    with suppress(*MALFORMED):
        match unpackb(query):
            case [codes.LEASE, *_]:
                return answer
    return query


def redacted(group: str, result: bytes, caller: Reader) -> bytes:
    """Removes the name of a locked key from an error if the caller is not allowed to read that key.

    Such an error can occur when deleting a range or revoking a lease. The state machine itself cannot omit the name, because its results
    are stored in client sessions and must be identical on all replicas, even on replicas that run an older release.
    """
    if not result.startswith(_LOCKED):
        return result
    status, message, began = unpackb(result)
    subject, _, rest = message.rpartition(_IS_LOCKED)
    if not subject.startswith(_THE_KEY):
        return result
    try:
        bounds = commands.single(literal_eval(subject.removeprefix(_THE_KEY)))
    except (SyntaxError, ValueError, TypeError):  # The message contains only the start of a long key.
        bounds = b"", b""
    return result if caller.may_read(group, *bounds) else codes.refusal(status, f"a key{_IS_LOCKED}{rest}", began)


def permissions_to_use_lease(replica: "Replica", id: int) -> Iterator[Permission]:
    """Yields the permissions required to renew a lease or attach a key to it. For a lease without an owner, the caller needs write
    permission on all of the lease's keys.
    """
    lease = _lease(replica, id)
    if lease is not None and lease.owner:
        yield Permission(Verb.ADMINISTER, owner=lease.owner)
    elif lease is not None:
        yield from _lease_key_permissions(lease, WRITE, replica.group)


def _operation_permissions(replica: "Replica", operation: object) -> Iterator[Permission]:
    """Yields the permissions that an operation requires. Raises ValueError or TypeError if the operation contains a malformed comparison,
    read or write.
    """
    group = replica.group
    match operation:
        case [codes.TXN, list(comparisons), list(then), list(otherwise)]:
            _check_count(comparisons, then, otherwise)
            if not (comparisons or then or otherwise):
                yield Permission(READ, group, None)
            for _, key, _, _ in comparisons:
                yield Permission.of_key(READ, group, key)
            for step in then + otherwise:
                yield from _step_permissions(replica, step)
        case [codes.EXTENDED_TXN, list(), list(), list()]:
            yield from _extended_permissions(replica, operation)
        case [codes.SWAP, bytes(key), _, _, int(lease)]:
            yield from _write_permissions(group, commands.single(key), codes.PREVIOUS)
            yield from permissions_to_use_lease(replica, lease)
        case [codes.LEASE_GRANT, *_]:
            yield Permission(WRITE, group, None)
        case [codes.LEASE_GRANT_TO | codes.LEASE_GRANT_WITH_ID | codes.EMPTY_REVISION | codes.LEASE_CHECKPOINT, *_]:
            yield Permission(Verb.ADMINISTER)
        case [codes.LEASE_REVOKE | codes.LEASE_EXPIRE | codes.LEASE as number, int(id), *_]:
            yield from _lease_key_permissions(_lease(replica, id), READ if number == codes.LEASE else WRITE, group)
        case [codes.PREPARE, _, _, list(reads), list(ranges), list(writes)]:
            _check_count(reads, ranges, writes)
            yield TRANSACTION_PARTICIPANT
            for key, _ in reads:
                yield Permission.of_key(READ, group, key)
            for start, end, _, _ in ranges:
                yield from _step_permissions(replica, [codes.RANGE, start, end])
            for key, value, lease in writes:
                yield from _step_permissions(replica, [codes.PUT, key, value, lease, 0])
        case [codes.FINISH | codes.PREPARED, *_]:
            yield TRANSACTION_PARTICIPANT
        case [codes.COMPACT, revision]:
            yield from audited(f"compact group {group} up to revision {revision!r:.20}")
        case [codes.LIMIT_HISTORY, *_]:
            yield from audited(f"change the history limits of group {group}")
        case [codes.LEASES, _]:
            yield Permission(READ, group)
        case [codes.STATS]:
            yield Permission(READ, group, None)
        case _:
            yield from _step_permissions(replica, operation)


def _extended_permissions(replica: "Replica", transaction: object) -> Iterator[Permission]:
    """Yields the permissions for every comparison and operation of an extended transaction, at every level."""
    comparisons: list[object] = []
    steps: list[object] = []
    for _, compared, then, otherwise in commands.transactions_in(transaction):
        comparisons += compared
        steps += (*then, *otherwise)
        _check_count(comparisons, steps)
    steps = [step for step in steps if not commands.is_transaction(step)]
    if not (comparisons or steps):
        yield Permission(READ, replica.group, None)
    for comparison in comparisons:
        match comparison:
            case [_, bytes(key), _, _]:
                yield Permission.of_key(READ, replica.group, key)
            case [_, bytes(start), bytes(end), _, _]:
                yield Permission(READ, replica.group, start, end)
            case _:
                # The comparison might be in a branch that does not run, so the other permissions must still be checked.
                yield Permission(READ, replica.group)
    for step in steps:
        yield from _step_permissions(replica, step)


def _step_permissions(replica: "Replica", step: object) -> Iterator[Permission]:
    """Yields the permissions for an operation that can be used on its own or inside a transaction."""
    group = replica.group
    match step:
        case [codes.GET, bytes(key), *_]:
            yield Permission.of_key(READ, group, key)
        case [codes.RANGE | codes.SELECT, bytes(start), bytes(end), *_]:
            yield Permission(READ, group, start, end)
        case [codes.PUT, bytes(key), _] | [codes.DELETE, bytes(key)]:
            yield Permission.of_key(WRITE, group, key)
        case [codes.PUT, bytes(key), _, int(lease), int(flags)]:
            yield from _write_permissions(group, commands.single(key), flags)
            yield from permissions_to_use_lease(replica, lease)
        case [codes.DELETE, bytes(key), int(flags)]:
            yield from _write_permissions(group, commands.single(key), flags)
        case [codes.DELETE_RANGE, bytes(start), bytes(end), _, int(flags)]:
            yield from _write_permissions(group, (start, end), flags)
        case _:
            # Do not raise an error here. This operation might be in the branch that does not run, and the permissions for the other branch
            # must still be checked.
            yield from (Permission(READ, group), Permission(WRITE, group))


def _write_permissions(group: str, bounds: tuple[bytes, bytes], flags: int) -> Iterator[Permission]:
    yield Permission(WRITE, group, *bounds)
    if flags & codes.PREVIOUS:
        yield Permission(READ, group, *bounds)


def _lease_key_permissions(lease: Lease | None, verb: Verb, group: str) -> Iterable[Permission]:
    """Returns the permissions that a user other than the lease's owner needs on the lease's keys.

    If another user's lease has no keys yet, any key could be attached to it, so permission on all keys is required.
    """
    if lease is None or not (lease.keys or lease.owner):
        return (Permission(verb, group, None),)
    bounds = [commands.single(key) for key in lease.keys] or [(b"", b"")]
    return [LeaseKeyPermission(verb, group, start, end, lease.owner) for start, end in bounds]


def _lease(replica: "Replica", id: int) -> Lease | None:
    """Returns the lease with this ID, or None if it has expired or was revoked.

    If the lease no longer exists, the state machine either rejects the request or, for a retry, returns the result of the first attempt. A
    lease that does not exist yet could be granted before the request is applied. The permissions for such a lease cannot be checked in
    advance, so this function rejects the request. An etcd client can choose any ID, so a new leader cannot tell from the ID whether a grant
    is among the entries that it has yet to apply.
    """
    if not isinstance(replica.machine, KeyValueMachine):
        return None
    lease = replica.machine.leases.get(id)
    if lease is None and id and replica.is_leader and not replica.serving:
        raise replica.not_leader()
    if lease is None and id > replica.applier.index:
        if not replica.serving:
            raise replica.not_leader()
        if id < CHOSEN_LEASE_ID_MIN:
            raise LeaseNotFound(f"lease {id} was never granted")
    return lease


def _check_count(*lists: list[object]) -> None:
    """Rejects an oversized transaction before its operations are examined."""
    if (count := sum(map(len, lists))) > TXN_OPERATIONS_MAX:
        raise TooLarge(f"a transaction can have at most {TXN_OPERATIONS_MAX} operations, got {count}")
