"""Branches of distributed transactions in one store. PREPARE validates a branch and locks its keys, and FINISH commits the branch or rolls
it back.

A prepared branch must always be able to commit, so all checks happen during PREPARE. Both commands are idempotent and can arrive in any
order. See locks.py for the locks that are held between the two commands.
"""

from itertools import repeat

from quorate.cluster.kv.locks import Branch, Outcomes
from quorate.cluster.kv.store import Store, fields, make_record, pack
from quorate.cluster.kv_api.codes import CHANGED, LEASE_NOT_FOUND, LIMIT_REACHED, OK, ROLLED_BACK, TOO_LARGE
from quorate.cluster.kv_api.limits import (
    BRANCH_ID_LENGTH_MAX,
    LEASE_KEYS_MAX,
    PREPARED_BYTES_MAX,
    PREPARED_ITEMS_MAX,
    PREPARED_KEYS_MAX,
    Refusal,
    bad_request,
    checked_bound,
    checked_key,
    checked_number,
    checked_value,
)
from quorate.cluster.kv_api.results import BranchOutcome, FinishResult
from quorate.cluster.wire.stored_messages import StoredMessage

_DONE: bytes = pack((OK,))
_COMMITTED = int(BranchOutcome.COMMITTED)


def prepare(store: Store, id: object, began: object, reads: object, ranges: object, writes: object) -> bytes:
    """Executes PREPARE and returns the encoded result."""
    id, began = _checked_id(id), checked_number(began, "the time at which a transaction began")
    locks = store.locks
    outcome = locks.outcomes.revision(id)
    if id in locks.branches or (outcome is not None and outcome != Outcomes.ROLLED_BACK):
        return _DONE
    if outcome is not None:
        raise Refusal(ROLLED_BACK, StoredMessage.ROLLED_BACK.format(branch=id))
    if store.has_rollback_horizon and began <= locks.outcomes.forgotten_rolled_back:
        raise Refusal(ROLLED_BACK, StoredMessage.BRANCH_TOO_OLD.format(branch=id))
    branch = _checked(began, reads, ranges, writes, store.value_bytes_max)
    if locks.byte_count + branch.size > PREPARED_BYTES_MAX:
        message = StoredMessage.TOO_MANY_BRANCHES.format(count=len(locks.branches))
        raise Refusal(LIMIT_REACHED, message, PREPARED_BYTES_MAX)
    if locks.rules.validates_reads():
        _validate(store, branch)
    for key, _ in branch.reads:
        locks.check_read(key)
    for start, end, *_ in branch.ranges:
        locks.check_range(start, end)
    for key, _, lease in branch.writes:
        locks.check_write(key)
        _check_lease(store, lease)
    locks.add(id, branch)
    return _DONE


def finish(store: Store, id: object, began: object, commit: object) -> bytes:
    """Executes FINISH and returns the encoded FinishResult."""
    id, began = _checked_id(id), checked_number(began, "the time at which a transaction began")
    if type(commit) is not bool:
        raise bad_request(StoredMessage.INVALID_DECISION.format())
    locks = store.locks
    branch = locks.remove(id)
    if branch is not None:
        revision = _write(store, branch) if commit else Outcomes.ROLLED_BACK
        if commit or locks.rules.remembers_rollbacks():
            locks.outcomes.add(id, began, revision)
        return _packed(_result(revision)) if revision == Outcomes.ROLLED_BACK else pack((OK, _COMMITTED, revision))
    if not commit and locks.outcomes.revision(id) is None and locks.rules.remembers_rollbacks():
        locks.outcomes.add_rollback(id, began)
    return _packed(outcome(store, id, began, commit=commit))


def outcome(store: Store, id: str, began: int, *, commit: bool) -> FinishResult:
    """Returns the outcome of a branch that is not currently prepared. The `commit` argument is True if the coordinator decided
    to commit.
    """
    outcomes = store.locks.outcomes
    revision = outcomes.revision(id)
    if revision is not None:
        return _result(revision)
    if not commit:
        return _result(Outcomes.ROLLED_BACK)
    # The coordinator decides to commit only after every branch is prepared. If this branch is old enough for its outcome to have been
    # evicted, it must therefore have been committed already.
    return FinishResult(BranchOutcome.COMMITTED if began <= outcomes.forgotten_ended else BranchOutcome.UNKNOWN, 0)


def _result(revision: int) -> FinishResult:
    if revision == Outcomes.ROLLED_BACK:
        return FinishResult(BranchOutcome.ROLLED_BACK, 0)
    return FinishResult(BranchOutcome.COMMITTED, revision)


def _packed(result: FinishResult) -> bytes:
    packed: bytes = pack((OK, int(result.outcome), result.revision))
    return packed


def _write(store: Store, branch: Branch) -> int:
    """Applies all writes of a branch in one revision."""
    match branch.writes:
        case [(key, value, 0)] if value is not None:
            return store.put(key, value)
    revision = store.revision + 1
    records = store.records
    return store.write(
        (key, None if value is None else make_record(value, revision, records.get(key), lease)) for key, value, lease in branch.writes
    )


def _validate(store: Store, branch: Branch) -> None:
    """Rejects a branch if any key or range has changed since the branch read it."""
    for key, revision in branch.reads:
        record = store.records.get(key)
        if (0 if record is None else fields(record)[2]) != revision:
            raise _changed(key)
    scanned_count = 0
    for start, end, revision, count in branch.ranges:
        scanned_count += count
        if scanned_count > PREPARED_KEYS_MAX:
            message = StoredMessage.RANGES_TOO_LARGE.format(limit=PREPARED_KEYS_MAX)
            raise Refusal(TOO_LARGE, message, PREPARED_KEYS_MAX)
        # If the number of keys is the same and no key has been modified since the read, the range is unchanged.
        if store.index.count(start, end) != count:
            raise _changed(start)
        for key in store.index.ascending(start, end):
            if fields(store.records[key])[2] > revision:
                raise _changed(key)


def _changed(key: bytes) -> Refusal:
    return Refusal(CHANGED, StoredMessage.CHANGED.format(key=key))


def _check_lease(store: Store, id: int) -> None:
    """Rejects a write that would attach a key to a lease, if the lease has ended or already has the maximum number of keys."""
    if not id:
        return
    lease = store.leases.get(id)
    if lease is None:
        raise Refusal(LEASE_NOT_FOUND, StoredMessage.LEASE_NOT_FOUND.format(id=id), id)
    if len(lease.keys) >= LEASE_KEYS_MAX:
        raise Refusal(LIMIT_REACHED, StoredMessage.LEASE_FULL.format(id=id, limit=LEASE_KEYS_MAX), LEASE_KEYS_MAX)


def _checked_id(id: object) -> str:
    if type(id) is not str or not 0 < len(id) <= BRANCH_ID_LENGTH_MAX:
        raise bad_request(StoredMessage.INVALID_BRANCH_ID.format(limit=BRANCH_ID_LENGTH_MAX))
    return id


def _checked(began: int, reads: object, ranges: object, writes: object, value_bytes_max: int) -> Branch:
    if type(reads) is not list or type(ranges) is not list or type(writes) is not list:
        raise bad_request(StoredMessage.INVALID_BRANCH.format())
    count = len(reads) + len(ranges) + len(writes)
    if count > PREPARED_ITEMS_MAX:
        message = StoredMessage.BRANCH_TOO_LARGE.format(count=count, limit=PREPARED_ITEMS_MAX)
        raise Refusal(TOO_LARGE, message, PREPARED_ITEMS_MAX)
    branch = Branch(
        began, tuple(map(_read, reads)), tuple(map(_range, ranges)), tuple(map(_checked_write, writes, repeat(value_bytes_max)))
    )
    if len(writes) > 1 and len({key for key, _, _ in branch.writes}) < len(branch.writes):
        raise bad_request(StoredMessage.DUPLICATE_WRITE.format())
    return branch


def _read(read: object) -> tuple[bytes, int]:
    match read:
        case [key, revision]:
            return checked_key(key), checked_number(revision, "a revision")
    raise bad_request(StoredMessage.INVALID_KEY_READ.format())


def _range(seen: object) -> tuple[bytes, bytes, int, int]:
    match seen:
        case [start, end, revision, count]:
            return checked_bound(start), checked_bound(end), checked_number(revision, "a revision"), checked_number(count, "a count")
    raise bad_request(StoredMessage.INVALID_RANGE_READ.format())


def _checked_write(write: object, value_bytes_max: int) -> tuple[bytes, bytes | None, int]:
    match write:
        case [key, value, lease]:
            return checked_key(key), None if value is None else checked_value(value, value_bytes_max), checked_number(lease, "a lease id")
    raise bad_request(StoredMessage.INVALID_WRITE.format())
