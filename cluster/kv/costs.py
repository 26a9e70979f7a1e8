"""What a command needs from the storage quota and from the event loop. Only the node that receives the command decides on that."""

from itertools import islice
from typing import Final

from quorate.cluster.kv import lock_operations, operations as op
from quorate.cluster.kv.decoder import decode_request
from quorate.cluster.kv.store import Store
from quorate.cluster.kv.work import BYTES_PER_EFFORT, OPERATION_EFFORT
from quorate.cluster.kv_api import codes
from quorate.cluster.replica.pacing import LONG_EFFORT

EFFORT_MAX: Final = LONG_EFFORT
SAMPLED_KEYS_MAX: Final = 100
"""An estimate stops at EFFORT_MAX, and looks at the records of this many keys in each range, so that it is always cheap itself."""
KEYS_PER_JOB: Final = 4
"""The usual number of keys that claiming or completing a job changes."""


def adds_data(command: bytes) -> bool:
    request = decode_request(command)
    if isinstance(request, op.Prepare):
        return isinstance(request.branch, op.Invalid) or any(value is not None for _, value, _ in request.branch.writes)
    return any(isinstance(part, (op.Put, op.GrantLease, op.Invalid)) for part in op.parts_of(request))


def is_coordination(command: bytes) -> bool:
    """Returns True if the command grants a lease, exchanges jobs, or is a transaction that deletes a single key or puts a leased key.

    Locks, elections, service registrations and queue workers make no other writes. These commands are therefore allowed to use the reserved
    part of the storage quota. Range deletions are excluded, because a queue producer issues one for each job that has an ID. Producers
    would otherwise use up the reserve that the workers need.
    """
    request = decode_request(command)
    for part in op.parts_of(request) if isinstance(request, op.Transaction) else ():
        if isinstance(part, op.Put) and (part.lease or part.flags & codes.KEEP_LEASE):
            return True
        if isinstance(part, op.Delete) and part.code == codes.DELETE:
            return True
    return isinstance(request, (op.GrantLease, op.ExchangeJobs))


def effort_of(store: Store, command: bytes) -> int:
    """Estimates the microseconds that applying a command takes. The size of the command itself does not count."""
    if operations := lock_operations.decode(command):
        return _effort_of_locks(store, operations)
    effort, request = 0, decode_request(command)
    if type(request) is op.ExchangeJobs:
        key_count = KEYS_PER_JOB * (len(request.finished) + request.demand.job_count)
        return min((OPERATION_EFFORT + store.locks.check_effort) * key_count, EFFORT_MAX)
    for part in op.parts_of(request):
        effort += OPERATION_EFFORT + store.locks.check_effort + _effort_of_part(store, part)
        if effort >= EFFORT_MAX:
            return EFFORT_MAX
    return effort


def _effort_of_locks(store: Store, operations: lock_operations.LockOperations) -> int:
    """Returns the same estimate as for a general transaction, because the evaluator may have to run the command after all."""
    samples, writes, _ = operations
    effort = (OPERATION_EFFORT + store.locks.check_effort) * (len(samples) + len(writes))
    for start, end, limit in samples:
        effort += _effort_of_range(store, start, end, limit)
    for key, value in writes.items():
        if value is None:
            effort += 3 * _effort_of_range(store, key, key + b"\0", 0)
    return min(effort, EFFORT_MAX)


def _effort_of_part(store: Store, part: op.Request | op.Condition) -> int:
    if type(part) is op.Put:
        return _effort_of_range(store, part.key, part.key + b"\0", 1) if part.flags else 0
    if type(part) is op.Condition:
        return _effort_of_range(store, part.start, part.end, 0)
    if type(part) is op.Delete:
        return 3 * _effort_of_range(store, part.start, part.end, part.limit)
    if type(part) is op.Selection:
        limit = 1 if part.flags & codes.COUNT_ONLY else 0 if part.sort_target or part.filters else part.limit
        return _effort_of_range(store, part.start, part.end, limit) + (store.history.event_count if part.revision else 0)
    if isinstance(part, op.Prepare) and not isinstance(branch := part.branch, op.Invalid):
        ranges = sum([OPERATION_EFFORT + count + store.locks.range_check_effort for *_, count in branch.ranges])
        return ranges + (OPERATION_EFFORT + store.locks.check_effort) * (len(branch.reads) + len(branch.writes))
    if isinstance(part, op.EndLease) and (lease := store.leases.get(part.lease)) is not None:
        return 3 * len(lease.keys)
    return 0


def _effort_of_range(store: Store, start: bytes, end: bytes, limit: int) -> int:
    if end == start + b"\0":
        return len(store.records.get(start) or b"") // BYTES_PER_EFFORT
    if not (count := min(store.index.count(start, end), limit or EFFORT_MAX)):
        return 0
    sample = islice(store.index.slice(start, end), min(count, SAMPLED_KEYS_MAX))
    return count + sum([len(store.records[key]) for key in sample]) // BYTES_PER_EFFORT
