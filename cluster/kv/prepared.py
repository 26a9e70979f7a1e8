"""Branches of distributed transactions in one store. PREPARE validates a branch and locks its keys, and FINISH commits the branch or rolls
it back.

A prepared branch must always be able to commit, so all checks happen during PREPARE. Both commands are idempotent and can arrive in any
order. See locks.py for the locks that are held between the two commands.
"""

from quorate.cluster.kv.drafts import Draft
from quorate.cluster.kv.locks import NO_ROLLBACK_HORIZON_VERSION, Branch, Outcomes
from quorate.cluster.kv.operations import Finish, Invalid, Prepare
from quorate.cluster.kv.store import Store, metadata, pack
from quorate.cluster.kv.work import OPERATION_EFFORT, Work
from quorate.cluster.kv_api.codes import CHANGED, LIMIT_REACHED, OK, ROLLED_BACK, TOO_LARGE
from quorate.cluster.kv_api.limits import PREPARED_BYTES_MAX, PREPARED_KEYS_MAX, Refusal
from quorate.cluster.kv_api.results import BranchOutcome, FinishResult
from quorate.cluster.wire.stored_messages import StoredMessage


def prepare(store: Store, command: Prepare) -> Work[None]:
    locks, id, branch = store.locks, command.id, command.branch
    outcome = locks.outcomes.revision(id)
    if id in locks.branches or (outcome is not None and outcome != Outcomes.ROLLED_BACK):
        return
    if outcome is not None:
        raise Refusal(ROLLED_BACK, StoredMessage.ROLLED_BACK.format(branch=id))
    if store.version < NO_ROLLBACK_HORIZON_VERSION and command.began <= locks.outcomes.forgotten_rolled_back:
        raise Refusal(ROLLED_BACK, StoredMessage.BRANCH_TOO_OLD.format(branch=id))
    if isinstance(branch, Invalid):
        raise branch.refusal()
    if locks.byte_count + branch.size > PREPARED_BYTES_MAX:
        raise Refusal(LIMIT_REACHED, StoredMessage.TOO_MANY_BRANCHES.format(count=len(locks.branches)), PREPARED_BYTES_MAX)
    if locks.rules.validates_reads():
        yield from _validate(store, branch)
    for key, _ in branch.reads:
        locks.check_read(key)
    for start, end, *_ in branch.ranges:
        locks.check_range(start, end)
        yield OPERATION_EFFORT + locks.range_check_effort
    for key, _, lease in branch.writes:
        locks.check_write(key)
        if lease:
            store.lease_to_attach(lease, 1)
        yield OPERATION_EFFORT + locks.check_effort
    locks.add(id, branch)


def finish(store: Store, command: Finish) -> Work[bytes]:
    """Executes FINISH and returns the encoded FinishResult."""
    locks, id, began, commit = store.locks, command.id, command.began, command.commit
    branch = locks.remove(id)
    if branch is not None and commit:
        draft = Draft(store)
        for key, value, lease in branch.writes:
            if value is None:
                draft.changes[key] = None
            else:
                draft.put(key, value, lease)
        yield from draft.commit()
        locks.outcomes.add(id, began, store.revision)
    elif not commit and locks.rules.remembers_rollbacks():
        if branch is not None:
            locks.outcomes.add(id, began, Outcomes.ROLLED_BACK)
        elif locks.outcomes.revision(id) is None:
            locks.outcomes.add_rollback(id, began)
    return pack((OK, *outcome(store, id, began, commit=commit)))


def outcome(store: Store, id: str, began: int, *, commit: bool) -> FinishResult:
    """Returns the outcome of a branch that is not currently prepared. The `commit` argument is True if the coordinator decided
    to commit.
    """
    outcomes = store.locks.outcomes
    revision = outcomes.revision(id)
    if revision == Outcomes.ROLLED_BACK or (revision is None and not commit):
        return FinishResult(BranchOutcome.ROLLED_BACK, 0)
    if revision is not None:
        return FinishResult(BranchOutcome.COMMITTED, revision)
    # The coordinator decides to commit only after every branch is prepared. If this branch is old enough for its outcome to have been
    # evicted, it must therefore have been committed already.
    return FinishResult(BranchOutcome.COMMITTED if began <= outcomes.forgotten_ended else BranchOutcome.UNKNOWN, 0)


def _validate(store: Store, branch: Branch) -> Work[None]:
    """Rejects a branch if any key or range has changed since the branch read it."""
    for key, revision in branch.reads:
        record = store.records.get(key)
        if (0 if record is None else metadata(record)[2]) != revision:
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
        for key in store.index.slice(start, end):
            if metadata(store.records[key])[2] > revision:
                raise _changed(key)
            yield 2


def _changed(key: bytes) -> Refusal:
    return Refusal(CHANGED, StoredMessage.CHANGED.format(key=key))
