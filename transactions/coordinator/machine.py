"""The coordinator: a state machine on a replicated log.

Rules kept here, each with a test of what goes wrong without it:
- a transaction is decided once, by one entry; whoever comes later is told that decision (`decides_once`);
- it is committed only if every branch that was registered has voted yes (`counts_votes`);
- once decided it takes no further branch (`closes`);
- what nobody has decided is rolled back, also what the log never heard of (presumed abort), and a commit that comes later is refused
  (`remembers_rollbacks`);
- the outcome is remembered for longer than a repeated request can come (`remembers`);
- a branch gets the locks of all its rows or of none (`locks_all_or_none`);
- the entry that commits a transaction frees its rows; those of a rollback are free once they are undone (`frees_rows`).

A command is the time at which the leader took it in, and a msgpack array: see records.Command. Each may be repeated.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from heapq import nsmallest
from itertools import groupby
from operator import itemgetter
from struct import Struct
from typing import Any

from msgpack import Packer, Unpacker, packb, unpackb
from msgpack.exceptions import UnpackException

from quorate.protocols.core import Entry, MemoryUse, StateMachine
from quorate.transactions.commands import Answer, Command, Query
from quorate.transactions.coordinator.outcomes import Outcomes
from quorate.transactions.coordinator.row_locks import HELD_MAX, RowLocks
from quorate.transactions.records import (
    AS_DECIDED,
    GID_LENGTH,
    KEY_LENGTH_MAX,
    KEYS_MAX,
    Branch,
    BranchState,
    Mode,
    State,
    Transaction,
    is_gid,
    pack,
)

STAMP = Struct("<Q")
"""In front of each command: unix time in milliseconds, by the leader's clock."""

TRANSACTIONS_MAX = 100_000
"""Unfinished ones. Each costs one to two kilobytes here and in every snapshot; more means that nobody finishes them."""
BRANCHES_MAX = 100
"""Of one transaction: each has to answer before it can commit."""
BRANCH_BYTES_MAX = 65_536
"""Of one branch, its arguments above all: data belongs into the databases, the log holds what finds it again."""
TIMEOUT_MS_MIN, TIMEOUT_MS_MAX = 10, 30 * 24 * 3_600_000
"""A saga may last weeks."""
NOTE_LENGTH_MAX = 1_000
LIST_ITEMS_MAX = 1_000
"""Of one answer."""
SLICE_ITEMS = 500
"""Transactions or outcomes that one step of a snapshot writes or reads."""
CHUNK_BYTES = 1 << 20
"""A slice of transactions with large arguments is written in chunks of about this size, because it can be most of a node's memory."""
SNAPSHOT_VERSION = 2
"""1 has no locks, and is written where there are none: a node of an older release can read it."""
KEYS_SHOWN = 3
"""Of one branch, for people."""

TRANSACTION_BYTES, BRANCH_BYTES, ROW_LOCK_BYTES = 500, 450, 200
"""The memory that an unfinished transaction takes, a branch beyond its arguments and details, and a row lock."""

SMALL_COMMAND_BYTES = 1_024
"""A transaction that has begun may add branches and row locks of up to this size even when there is no space. Larger ones count as new
data, because a few hundred sagas with large arguments would otherwise exhaust a node's memory."""

REGISTERED = (str, int, str, str, bytes, bytes, str, str)
"""Types of a branch's fields, up to what becomes of it."""

MALFORMED = (ValueError, TypeError, UnpackException)


class Rules:
    """What keeps transactions atomic. Tests take one out at a time."""

    def decides_once(self) -> bool:
        return True

    def counts_votes(self) -> bool:
        return True

    def closes(self) -> bool:
        return True

    def remembers(self) -> bool:
        return True

    def remembers_rollbacks(self) -> bool:
        return True

    def locks_all_or_none(self) -> bool:
        return True

    def frees_rows(self) -> bool:
        return True


class Refusal(Exception):
    """The command changes nothing; its result says why."""


def stamped(now_ms: int, command: bytes) -> bytes:
    """What the log holds of a command."""
    return STAMP.pack(now_ms) + command


def extends_transaction(command: bytes) -> bool:
    """Returns whether the command adds branches or row locks to a transaction that has begun."""
    with suppress(*MALFORMED):
        match unpackb(command[STAMP.size :]):
            case [Command.REGISTER, *_] | [Command.LOCK, _, _, 0, *_]:
                return True
    return False


class CoordinatorMachine(StateMachine):
    """Transactions that have not ended, and the outcomes of those that have."""

    def __init__(self, rules: Rules | None = None) -> None:
        self._rules = rules or Rules()
        self.id = ""
        """Names this coordinator in the databases it decides about; empty until it was first asked for."""
        self.unfinished: dict[str, Transaction] = {}
        """In the order in which they began."""
        self._unfinished_bytes = 0
        self.outcomes = Outcomes()
        self.locks = RowLocks()
        self.on_decided: Callable[[str], None] | None = None
        """Set by the leader: called with the gid when a transaction is decided that has open branches in other processes."""
        self.on_settled: Callable[[str], None] | None = None
        """Set by the leader: called with the gid when a transaction is decided that has locks."""
        self.counts = {State.COMMITTED: 0, State.ROLLED_BACK: 0}
        """Decisions since this replica started."""
        self._commands: dict[int, tuple[tuple[type, ...], Callable[..., tuple[object, ...]]]] = {
            Command.IDENTIFY: ((str,), self._identify),
            Command.BEGIN: ((str, str, int, int, list), self._begin),
            Command.REGISTER: ((str, list), self._register),
            Command.DECIDE: ((str, bool, list, list, str), self._decide_for),
            Command.COMMIT: ((str, str, list), self._commit),
            Command.LOCK: ((str, str, int, int, list, list), self._lock),
            Command.FINISH: ((list,), self._finish),
            Command.EXPIRE: ((list,), self._expire),
            Command.RESOLVE: ((str, str, str), self._resolve),
        }
        """The types of its arguments, and what carries it out."""

    # Commands

    def apply(self, entry: Entry) -> bytes:
        try:
            (now_ms,) = STAMP.unpack_from(entry.data)
            number, *arguments = unpackb(entry.data[STAMP.size :])
            types, carry_out = self._commands[number]
            if tuple(map(type, arguments)) != types:
                raise Refusal(f"the arguments of {Command(number).name} are {_names(types)}")
            result = carry_out(now_ms, *arguments)
        except Refusal as refusal:
            result = (Answer.REFUSED, str(refusal))
        except (*MALFORMED, LookupError) as problem:
            result = (Answer.REFUSED, f"not a command of the coordinator: {problem!r:.200}")
        return pack(result)

    def adds_data(self, command: bytes) -> bool:
        """Whether it begins a transaction or adds much to one. Those that have begun hold locks in databases, and must be able to end."""
        if extends_transaction(command):
            return len(command) > SMALL_COMMAND_BYTES
        try:
            return unpackb(command[STAMP.size :])[0] in (Command.BEGIN, Command.LOCK)
        except (*MALFORMED, LookupError):
            return True

    def memory_use(self) -> MemoryUse:
        """Outcomes are left out: their number is bounded, and nobody can delete them to get back under the quota."""
        return MemoryUse(self._unfinished_bytes + ROW_LOCK_BYTES * len(self.locks))

    def _identify(self, now_ms: int, id: str) -> tuple[object, ...]:
        self.id = self.id or id
        return Answer.OK, self.id, now_ms

    def _begin(self, now_ms: int, gid: str, worker: str, timeout_ms: int, phases: int, rows: list[object]) -> tuple[object, ...]:
        _check_gid(gid)
        if gid in self.unfinished:
            return self._register(now_ms, gid, rows)  # a repetition
        if (ended := self._ended(gid)) is not None:
            return ended
        if not TIMEOUT_MS_MIN <= timeout_ms <= TIMEOUT_MS_MAX:
            raise Refusal(f"a timeout is {TIMEOUT_MS_MIN / 1000:g} s to {TIMEOUT_MS_MAX // 86_400_000} days")
        self._check_room()
        transaction = Transaction(gid, worker, now_ms, now_ms + timeout_ms, phases, _merged((), rows))
        self._store(transaction)
        return Answer.OK, transaction.deadline_ms, now_ms

    def _register(self, now_ms: int, gid: str, rows: list[object]) -> tuple[object, ...]:
        transaction = self.unfinished.get(gid)
        if transaction is None:
            return self._ended(gid) or (Answer.UNKNOWN,)
        branches = _merged(transaction.branches, rows)
        if transaction.state != State.ACTIVE and self._rules.closes():
            if len(branches) > len(transaction.branches):
                return Answer.CLOSED, transaction.state, transaction.reason
            return Answer.OK, transaction.deadline_ms, transaction.began_ms  # a repetition
        self._store(transaction._replace(branches=branches))
        return Answer.OK, transaction.deadline_ms, transaction.began_ms

    def _lock(
        self, now_ms: int, gid: str, worker: str, timeout_ms: int, phases: int, row: list[object], keys: list[object]
    ) -> tuple[object, ...]:
        checked = _keys(keys)
        if len(self.locks) + len(checked) > HELD_MAX:
            raise Refusal(f"{HELD_MAX} rows are locked, the most there may be; `quorate transactions locks` shows by whom")
        known = self.unfinished.get(gid)
        branches = _merged(known.branches if known is not None else (), [row])
        begun = self._begin(now_ms, gid, worker, timeout_ms, phases, []) if timeout_ms else self._register(now_ms, gid, [])
        if begun[0] != Answer.OK:
            return begun
        transaction = self.unfinished[gid]
        if transaction.state != State.ACTIVE and self._rules.closes():
            return Answer.CLOSED, transaction.state, transaction.reason
        taken = self._taken(gid, checked)
        if taken is not None and self._rules.locks_all_or_none():
            return taken
        self.locks.take(gid, str(row[0]), checked)
        if taken is not None:
            return taken
        self._store(transaction._replace(branches=branches))
        return Answer.OK, next(place for place, branch in enumerate(branches) if branch.id == row[0])

    def _taken(self, gid: str, keys: list[bytes]) -> tuple[object, ...] | None:
        """What to answer if another transaction has one of these rows."""
        if (taken := self.locks.taken(gid, keys)) is None:
            return None
        key, holder = taken
        other = self.unfinished[holder]
        return Answer.TAKEN, holder, other.state, other.decided_ms or other.began_ms, key

    def _decide_for(
        self, now_ms: int, gid: str, commit: bool, ready: list[object], refused: list[object], reason: str
    ) -> tuple[object, ...]:
        """The caller's wish. Presumed abort: what the log has never heard of is rolled back, and from then on for good."""
        transaction = self.unfinished.get(gid)
        if transaction is None:
            _check_gid(gid)
            if (ended := self._ended(gid)) is not None:
                return ended
            self._refuse_commit(now_ms, gid)
            return (Answer.UNKNOWN,)
        if transaction.state != State.ACTIVE and self._rules.decides_once():
            return Answer.OK, transaction.state, transaction.reason
        for id in refused:
            transaction = transaction.with_branch(str(id), BranchState.REFUSED)
        missing = [branch.id for branch in transaction.branches if branch.id not in ready and branch.state == BranchState.OPEN]
        if commit and missing and self._rules.counts_votes():
            commit, reason = False, f"no vote of {', '.join(missing)}"
        decided = self._decide(now_ms, transaction, commit=commit, reason=reason)
        return Answer.OK, decided.state, decided.reason

    def _commit(self, now_ms: int, gid: str, worker: str, rows: list[object]) -> tuple[object, ...]:
        """Of a transaction that the log does not know yet, since none of its branches needs that."""
        _check_gid(gid)
        if gid in self.unfinished:
            transaction = self.unfinished[gid]
            return Answer.OK, transaction.state, transaction.reason  # a repetition
        if (ended := self._ended(gid)) is not None:
            return ended
        self._check_room()
        self._decide(now_ms, Transaction(gid, worker, now_ms, now_ms, 2, _merged((), rows)), commit=True, reason="")
        return Answer.OK, State.COMMITTED, ""

    def _decide(self, now_ms: int, transaction: Transaction, *, commit: bool, reason: str) -> Transaction:
        """The only place where a transaction is decided."""
        state = State.COMMITTED if commit else State.ROLLED_BACK
        decided = transaction.decided(state, now_ms, "" if commit else reason[:NOTE_LENGTH_MAX])
        self.counts[state] += 1
        self._keep(now_ms, decided)
        if self.on_settled is not None and Mode.AT in [branch.mode for branch in decided.branches]:
            self.on_settled(decided.gid)
        if self.on_decided is not None and decided.awaits_others:
            self.on_decided(decided.gid)
        return decided

    def _expire(self, now_ms: int, rows: list[object]) -> tuple[object, ...]:
        for gid, worker in [_checked(row, (str, str)) for row in rows]:
            transaction = self.unfinished.get(gid)
            if transaction is None:
                self._refuse_commit(now_ms, gid)
                continue
            if transaction.state != State.ACTIVE:
                continue
            if worker and transaction.worker == worker:
                self._decide(now_ms, transaction, commit=False, reason="the process that began it is gone")
            elif transaction.deadline_ms <= now_ms:
                self._decide(now_ms, transaction, commit=False, reason="its deadline has passed")
        return (Answer.OK,)

    def _finish(self, now_ms: int, rows: list[object]) -> tuple[object, ...]:
        for gid, of_transaction in groupby([_checked(row, (str, str, int, str)) for row in rows], itemgetter(0)):
            transaction = self.unfinished.get(gid)
            if transaction is None or transaction.state == State.ACTIVE:
                continue
            reports, done = list(of_transaction), AS_DECIDED[transaction.state]
            if transaction.is_ended_by([id for _, id, value, _ in reports if value == done]) and len(reports) == len(transaction.branches):
                self._end(now_ms, transaction)  # as nearly always: no record is made of the steps in between
                continue
            for _, id, value, note in reports:
                if value != done and value in (BranchState.COMMITTED, BranchState.ROLLED_BACK):
                    note = note or f"{BranchState(value).name.lower().replace('_', ' ')}, against the decision"
                transaction = transaction.with_branch(id, done if value == done else BranchState.HEURISTIC, note[:NOTE_LENGTH_MAX])
            self._keep(now_ms, transaction)
        return (Answer.OK,)

    def _resolve(self, now_ms: int, gid: str, id: str, note: str) -> tuple[object, ...]:
        transaction = self.unfinished.get(gid)
        if transaction is None:
            return self._ended(gid) or (Answer.UNKNOWN,)
        if transaction.state == State.ACTIVE:
            raise Refusal("it is not decided yet; roll it back instead")
        if all(branch.id != id for branch in transaction.branches):
            raise Refusal(f"no branch {id!r:.80}; there are: {', '.join(branch.id for branch in transaction.branches)}")
        self._keep(now_ms, transaction.with_branch(id, BranchState.RESOLVED, note[:NOTE_LENGTH_MAX]))
        return (Answer.OK,)

    # What is kept

    def _check_room(self) -> None:
        if len(self.unfinished) >= TRANSACTIONS_MAX:
            raise Refusal(
                f"{TRANSACTIONS_MAX} transactions are unfinished, the most there may be; `quorate transactions` shows what they wait for"
            )

    def _store(self, transaction: Transaction) -> None:
        self._unfinished_bytes += _memory_bytes(transaction) - _memory_bytes(self.unfinished.get(transaction.gid))
        self.unfinished[transaction.gid] = transaction

    def _keep(self, now_ms: int, transaction: Transaction) -> None:
        """Until it has ended; then only the outcome is remembered."""
        if transaction.has_ended:
            self._end(now_ms, transaction)
            return
        self._store(transaction)
        for branch in transaction.branches if self.locks.branches else ():
            if self._rules.frees_rows() and not transaction.needs_locks(branch):
                self.locks.release(transaction.gid, branch.id)

    def _end(self, now_ms: int, transaction: Transaction) -> None:
        if self.locks.branches and self._rules.frees_rows():
            for branch in transaction.branches:
                self.locks.release(transaction.gid, branch.id)
        self._unfinished_bytes -= _memory_bytes(self.unfinished.pop(transaction.gid, None))
        if self._rules.remembers():
            self.outcomes.add(transaction.gid, transaction.state, now_ms)

    def _refuse_commit(self, now_ms: int, gid: str) -> None:
        """Of a transaction that is not known here, whoever asks for that later."""
        if not self.knows(gid) and self._rules.remembers_rollbacks():
            self.outcomes.add(gid, State.ROLLED_BACK, now_ms)

    def knows(self, gid: str) -> bool:
        """Or did, perhaps."""
        return gid in self.unfinished or self._ended(gid) is not None

    def _ended(self, gid: str) -> tuple[object, ...] | None:
        """What to answer about a transaction that has ended; None if there never was one."""
        state = self.outcomes.get(gid)
        if state is not None:
            return Answer.CLOSED, state, ""
        if is_gid(gid) and self.outcomes.may_have_forgotten(gid):
            return (Answer.FORGOTTEN,)
        return None

    # Queries

    def query(self, query: bytes) -> bytes:
        return pack(self._query(unpackb(query)))

    def _query(self, query: object) -> tuple[object, ...]:
        match query:
            case [Query.OUTCOME, str(gid)]:
                transaction = self.unfinished.get(gid)
                if transaction is not None:
                    return Answer.OK, transaction.state, transaction.reason
                return self._ended(gid) or (Answer.UNKNOWN,)
            case [Query.SHOW, str(gid)]:
                transaction = self.unfinished.get(gid)
                return (Answer.OK, transaction) if transaction is not None else self._ended(gid) or (Answer.UNKNOWN,)
            case [Query.LIST, str(after), int(limit)]:
                later = nsmallest(min(limit, LIST_ITEMS_MAX), (each for each in self.unfinished if each > after))
                return Answer.OK, [self.unfinished[each] for each in later]
            case [Query.TAKEN, str(gid), list(keys)]:
                return self._taken(gid, keys) or (Answer.OK,)
            case [Query.LOCKS, str(after), int(limit)]:
                held = nsmallest(min(limit, LIST_ITEMS_MAX), (each for each in self.locks.branches.items() if each[0][0] > after))
                return Answer.OK, [(gid, branch, len(keys), keys[:KEYS_SHOWN]) for (gid, branch), keys in held]
            case _:
                return Answer.REFUSED, "not a query of the coordinator"

    # Snapshots

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        id, unfinished, outcomes, locks = self.id, list(self.unfinished.values()), self.outcomes.copy(), self.locks.copy()

        def encode() -> Iterator[bytes]:
            held = (len(locks.branches),) if locks.branches else ()
            yield packb((SNAPSHOT_VERSION if held else 1, id, len(unfinished), outcomes.forgotten_ms, len(outcomes), *held))
            for start in range(0, len(unfinished), SLICE_ITEMS):
                yield from _packed_in_chunks(unfinished[start : start + SLICE_ITEMS])
            yield from outcomes.encode(SLICE_ITEMS)
            yield from map(packb, locks.encode(SLICE_ITEMS))

        return encode

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, None]:
        stream = _values(chunks)
        version, id, count, forgotten_ms, outcome_count, *held = next(stream)
        if version not in (1, SNAPSHOT_VERSION):
            raise ValueError(f"a snapshot of the coordinator in format {version}; this release reads up to {SNAPSHOT_VERSION}")
        unfinished: dict[str, Transaction] = {}
        unfinished_bytes = 0
        while len(unfinished) < count:
            for row in next(stream):
                transaction = Transaction.from_row(row)
                unfinished[transaction.gid] = transaction
                unfinished_bytes += _memory_bytes(transaction)
            yield
        outcomes = Outcomes(forgotten_ms)
        while len(outcomes) < outcome_count:
            outcomes.extend(next(stream))
            yield
        locks = RowLocks()
        while len(locks.branches) < sum(held):
            for gid, branch, keys in next(stream):
                locks.take(gid, branch, keys)
            yield
        self.id, self.unfinished, self.outcomes, self.locks = id, unfinished, outcomes, locks
        self._unfinished_bytes = unfinished_bytes


def _packed_in_chunks(transactions: list[Transaction]) -> Iterator[bytes]:
    """Yields the bytes of `packb(transactions)`, which the digests of existing backups depend on."""
    chunk = bytearray(Packer().pack_array_header(len(transactions)))
    for transaction in transactions:
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
        chunk += packb(transaction)
    yield bytes(chunk)


def _memory_bytes(transaction: Transaction | None) -> int:
    if transaction is None:
        return 0
    return TRANSACTION_BYTES + sum([BRANCH_BYTES + len(branch.arguments) + len(branch.details) for branch in transaction.branches])


def _check_gid(gid: str) -> None:
    if not is_gid(gid):
        raise Refusal(f"a transaction's id is {GID_LENGTH} hexadecimal digits, not {gid!r:.80}")


def _keys(keys: list[object]) -> list[bytes]:
    if len(keys) > KEYS_MAX:
        raise Refusal(f"{len(keys)} rows changed by one branch; at most {KEYS_MAX}. Change them in several transactions")
    for key in keys:
        if type(key) is not bytes or len(key) > KEY_LENGTH_MAX:
            raise Refusal(f"the key of a row is up to {KEY_LENGTH_MAX} bytes, not {key!r:.100}")
    return keys  # type: ignore[return-value]


def _checked(row: object, types: tuple[type, ...]) -> Any:
    """A row of a command, whose fields have these types."""
    if type(row) is not list or tuple(map(type, row)) != types:
        raise Refusal(f"not a row of {_names(types)}: {row!r:.100}")
    return row


def _names(types: tuple[type, ...]) -> str:
    return ", ".join(each.__name__ for each in types)


def _merged(branches: tuple[Branch, ...], rows: list[object]) -> tuple[Branch, ...]:
    """With those that are new; one that is there already was registered by an earlier copy of the command."""
    found = {branch.id: branch for branch in branches}
    for row in rows:
        branch = Branch(*_checked(row, REGISTERED))
        size = len(branch.arguments) + len(branch.details)
        if size > BRANCH_BYTES_MAX:
            raise Refusal(f"branch {branch.id:.80}: {size} bytes of arguments; at most {BRANCH_BYTES_MAX}. Store them, and pass a key")
        found.setdefault(branch.id, branch)
    if len(found) > BRANCHES_MAX:
        raise Refusal(f"more than {BRANCHES_MAX} branches in one transaction; split it")
    return tuple(found.values())


def _values(chunks: Iterable[bytes]) -> Iterator[list]:  # type: ignore[type-arg]
    unpacker = Unpacker(use_list=True, max_buffer_size=0)
    for chunk in chunks:
        unpacker.feed(chunk)
        yield from unpacker
    raise ValueError("the snapshot of the coordinator is cut")
