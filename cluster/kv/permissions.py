"""The permissions that each key-value operation requires.

Anything that reveals information about a key requires read permission, including comparisons and `previous`. Both branches of a transaction
are checked, regardless of which one will run. A range is checked in full, regardless of its limit. An unrecognized operation requires read
and write permission on the whole group.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, Protocol

from msgpack import unpackb

from quorate.cluster.kv import decoder, operations as op
from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.leases import Lease
from quorate.cluster.kv.locks import Branch
from quorate.cluster.kv.named_leases import UNUSED_LEASE_ID, leases_in
from quorate.cluster.kv.store import pack
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN, LEASES_MAX
from quorate.cluster.wire.methods import Caller
from quorate.cluster.wire.permissions import LeaseKeyPermission, Permission, Verb, audited
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.errors import LeaseNotFound, Overloaded

if TYPE_CHECKING:  # See quorate.cluster.node.services.
    from quorate.cluster.replica.replica import Replica

READ, WRITE = Verb.READ, Verb.WRITE
TRANSACTION_PARTICIPANT: Final = Permission(WRITE, "_transactions")
"""The permission to participate in distributed transactions. It is defined as write access to the coordinator's log, because a user who can
write that log already controls every branch.
"""
LEASES_PER_USER_MAX = LEASES_MAX // 2
"""The maximum number of leases per user, so that one user cannot exhaust the group's limit."""


class Reader(Protocol):
    """A caller on the client port or on the etcd port."""

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool: ...


def required_permissions(replica: Replica, encoded: bytes) -> Iterable[Permission]:
    """Returns the permissions that an encoded command or query requires. If an argument is invalid, it raises the request's error."""
    request = decoder.decode_request(encoded)
    if isinstance(request, op.Invalid) and request.is_bad_argument and (error := error_of(request.refusal().result)):
        raise error
    return list(_operation_permissions(replica, request)) or [Permission(READ, replica.group, None)]


def claim(replica: Replica, encoded: bytes, owner: bytes) -> bytes | None:
    """Rewrites a lease grant so that it records the lease's owner, and replaces each lease that does not exist by one that never will
    (named_leases.py). Returns None if the command needs no change.
    """
    if not isinstance(machine := replica.machine, KeyValueMachine):
        return None
    match decoder.decode_request(encoded):
        case op.GrantLease(codes.LEASE_GRANT, ttl_ms, id) if (machine.version or 0) >= codes.VERSIONS[codes.LEASE_GRANT_TO]:
            check_lease_count(machine, owner)
            return commands.encode(commands.lease_grant_to(owner, ttl_ms, id=id))
    if missing := [id for id in leases_in(encoded) if machine.leases.get(id) is None]:
        return commands.encode(decoder.with_leases(tuple(unpackb(encoded)), lambda id: UNUSED_LEASE_ID if id in missing else id))
    return None


def check_lease_count(machine: KeyValueMachine, owner: bytes) -> None:
    """Raises Overloaded if the user may not have another lease."""
    if machine.leases.counts[owner] >= LEASES_PER_USER_MAX:
        raise Overloaded(f"this user has reached the limit of {LEASES_PER_USER_MAX} leases per group")


def restricted(replica: Replica, query: bytes, caller: Caller) -> bytes | Callable[[], bytes]:
    """Wraps a lease query so that its result omits the keys that the caller is not allowed to read.

    Checking the caller's permissions when the request arrives is not enough, because more keys can be attached to the lease before the
    request is served. In addition, an administrator can attach any key to the caller's own lease.
    """
    if decoder.read_key(query) or not isinstance(decoder.decode_query(query), op.ReadLease):
        return query

    def answer() -> bytes:
        result = replica.machine.query(query)
        match unpackb(result):
            case [codes.OK, id, ttl_ms, count, keys] if keys and not caller.may_read(replica.group, keys[0], keys[-1] + b"\0"):
                result = pack((codes.OK, id, ttl_ms, count, [key for key in keys if caller.may_read(replica.group, key)]))
        return result

    return answer


def redacted(group: str, result: bytes, caller: Reader) -> bytes:
    """Removes the name of a locked key from an error if the caller is not allowed to read that key.

    Such an error can occur when deleting a range or revoking a lease. The state machine itself cannot omit the name, because its results
    must be identical on all replicas. Before command version 4 an error has no fields, so only a reader of all keys sees its text.
    """
    if len(result) > 1 and result[1] == codes.LEASE_NOT_FOUND:  # The ID in the error may be the one that `claim` has substituted.
        return codes.refusal(codes.LEASE_NOT_FOUND, "the lease has expired, was revoked, or was never granted")
    if len(result) < 2 or result[1] != codes.LOCKED:
        return result
    _, _, began, *coded = unpackb(result)
    fields: dict[str, Any] = coded[-1] if coded else {"key": b"", "branch": "(unknown)"}
    if "key" not in fields or caller.may_read(group, *(commands.single(fields["key"]) if coded else (b"", b""))):
        return result
    return codes.refusal(codes.LOCKED, StoredMessage.LOCKED.format(subject="a key", branch=fields["branch"]), began)


def permissions_to_use_lease(replica: Replica, id: int) -> Iterator[Permission]:
    """Yields the permissions required to renew a lease or attach a key to it. For a lease without an owner, the caller needs write
    permission on all of the lease's keys.
    """
    lease = _lease(replica, id)
    if lease is not None and lease.owner:
        yield Permission(Verb.ADMINISTER, owner=lease.owner)
    elif lease is not None:
        yield from _lease_key_permissions(lease, WRITE, replica.group)


def _operation_permissions(replica: Replica, request: op.Request) -> Iterator[Permission]:
    group, leases = replica.group, set()
    for part in op.parts_of(request):
        match part:
            case op.Selection() | op.Condition():
                yield Permission(READ, group, part.start, part.end)
            case op.Put():
                yield from _write_permissions(group, commands.single(part.key), part.flags)
                leases.add(part.lease)
            case op.Delete():
                yield from _write_permissions(group, (part.start, part.end), part.flags)
            case op.Prepare(branch=op.Invalid()) | op.Finish() | op.ListIds(str()):
                yield TRANSACTION_PARTICIPANT
            case op.Prepare(branch=Branch() as branch):
                yield TRANSACTION_PARTICIPANT
                yield from [Permission.of_key(READ, group, key) for key, _ in branch.reads]
                yield from [Permission(READ, group, start, end) for start, end, _, _ in branch.ranges]
                yield from [Permission.of_key(WRITE, group, key) for key, _, _ in branch.writes]
                leases.update(lease for _, _, lease in branch.writes)
            case op.GrantLease(codes.LEASE_GRANT):
                yield Permission(WRITE, group, None)
            case op.EndLease() | op.ReadLease():
                yield from _lease_key_permissions(_lease(replica, part.lease), READ if isinstance(part, op.ReadLease) else WRITE, group)
            case op.Compact(revision):
                yield Permission(Verb.COMPACT, group, action=f"compact group {group} up to revision {revision}")
            case HistoryLimits():
                yield from audited(f"change the history limits of group {group}")
            case op.ListIds():
                yield Permission(READ, group)
            case op.Simple.STATS:
                yield Permission(READ, group, None)
            case op.Invalid():  # It might be in the branch that does not run, so the other parts are still checked.
                yield from () if part.is_bad_argument else (Permission(READ, group), Permission(WRITE, group))
            case _:
                yield Permission(Verb.ADMINISTER)
    for lease in filter(None, leases):
        yield from permissions_to_use_lease(replica, lease)


def _write_permissions(group: str, bounds: tuple[bytes, bytes], flags: int) -> Iterator[Permission]:
    yield Permission(WRITE, group, *bounds)
    if flags & codes.PREVIOUS:
        yield Permission(READ, group, *bounds)


def _lease_key_permissions(lease: Lease | None, verb: Verb, group: str) -> Iterable[Permission]:
    """Returns the permissions that a user other than the lease's owner needs on the lease's keys.

    The owner can attach any key before a revocation is applied, so that requires permission on all keys. So does reading a lease that has
    no keys yet.
    """
    if lease is None or not (lease.keys or lease.owner):
        return (Permission(verb, group, None),)
    need = LeaseKeyPermission(verb, group, owner=lease.owner)
    need.keys = () if lease.owner and verb is WRITE else lease.keys
    return (need,)


def _lease(replica: Replica, id: int) -> Lease | None:
    """Returns the lease with this ID, or None if it has expired or was revoked.

    If the lease no longer exists, the state machine either rejects the request or, for a retry, returns the result of the first attempt. A
    lease that does not exist yet could be granted before the request is applied. The permissions for such a lease cannot be checked in
    advance, so this function rejects the request, or `claim` rewrites it. An etcd client can choose any ID, so a new leader
    cannot tell from the ID whether a grant is among the entries that it has yet to apply.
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
    return None if lease is None else replica.machine.store.lease(id)
