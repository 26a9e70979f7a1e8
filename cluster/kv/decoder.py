"""Decodes commands and queries (see kv_api/codes.py) into typed records. Execution, permissions, quota use and cost all start from these.

Which error an invalid command gets is replicated behaviour, so the order of the checks must not change.
"""

import operator
from collections.abc import Callable, Iterable, Sized
from functools import lru_cache
from itertools import repeat
from typing import Any, Final

from msgpack import unpackb

from quorate.cluster.kv import operations as op
from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv.locks import Branch
from quorate.cluster.kv.operations import Condition, Delete, EvaluationStage, Invalid, Put, Request, Selection, Step, Transaction
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.codes import BAD_REQUEST, PUT, TOO_LARGE
from quorate.cluster.kv_api.commands import Operation, SortTarget, Target, encode
from quorate.cluster.kv_api.limits import (
    KEY_BYTES_MAX,
    OLDER_VALUE_BYTES_MAX,
    Refusal,
    bad_request,
    checked_bound,
    checked_key,
    checked_number,
    checked_value,
)
from quorate.cluster.kv_api.queues import EXCHANGED_MAX, NAME_BYTES, Demand, QueueKeys
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.errors import TooLarge

SMALL_BYTES_MAX: Final = 16_384
"""The size of a request that cannot take long to decode, whatever it contains."""
ELEMENTS_MAX: Final = 8_192
"""The number of array elements in a larger request. The largest valid transaction has about 6,000."""
CACHED_COUNT: Final = 128
"""The number of small commands whose records are kept, because a leader authorizes, paces and applies each of them."""

FIELDS: dict[int, int] = {Target.VALUE: 0, Target.CREATE_REVISION: 1, Target.MOD_REVISION: 2, Target.VERSION: 3, Target.LEASE: 4}
SORT_FIELDS: dict[int, int] = {SortTarget.VALUE: 0, SortTarget.CREATE_REVISION: 1, SortTarget.MOD_REVISION: 2, SortTarget.VERSION: 3}
"""The position of each comparison target and each sort target in an unpacked record."""
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = dict(enumerate((operator.eq, operator.ne, operator.lt, operator.gt)))
_TRANSACTIONS: Final = codes.EXTENDED_TXN, codes.TXN
_SHORT_KEY_PUT, _SHORT_KEY_GET = encode((PUT, b"", b""))[:3], encode((codes.GET, b""))[:3]
PLAIN_PUT: Final = _SHORT_KEY_PUT[:2]
"""The first two bytes of a command that is either a put without options or invalid."""

NOT_MSGPACK: Final = Invalid(BAD_REQUEST, StoredMessage.NOT_MSGPACK.format())
UNKNOWN_COMMAND: Final = Invalid(BAD_REQUEST, StoredMessage.INVALID_COMMAND.format())
UNKNOWN_STEP: Final = Invalid(BAD_REQUEST, StoredMessage.INVALID_OPERATION.format())
UNKNOWN_QUERY: Final = Invalid(BAD_REQUEST, "invalid query: unknown operation, or the wrong number or types of arguments")


def decode_command(data: bytes, value_bytes_max: int) -> Request:
    """Decodes a command of the log."""
    return (_small_command if len(data) <= SMALL_BYTES_MAX else _large_command)(data, value_bytes_max)


def written_key(command: bytes) -> bytes | None:
    """Returns the key of a plain put without decoding its value. Returns None for any other command, and for keys of 256 bytes or more."""
    return command[4 : 4 + command[3]] if command[:3] == _SHORT_KEY_PUT and len(command) > 3 else None


def read_key(query: bytes) -> bytes | None:
    """Does the same as `written_key` for a get of the current revision, which is the most common query."""
    return query[4:] if query[:3] == _SHORT_KEY_GET and len(query) > 4 and len(query) == 4 + query[3] else None


def decode_plain_puts(commands: Iterable[bytes]) -> list[list[Any]] | None:
    """Returns the arrays [PUT, key, value] of the commands, or None unless all of them are plain puts that every version accepts."""
    puts = []
    try:
        for command in commands:
            code, key, value = put = unpackb(command)
            puts.append(put)
            if code != PUT or type(key) is not bytes or type(value) is not bytes:
                return None
            if not 0 < len(key) <= KEY_BYTES_MAX or len(value) > OLDER_VALUE_BYTES_MAX:
                return None
    except limits.MALFORMED:
        return None
    return puts


@lru_cache(1)
def decode_request(data: bytes) -> Request:
    """Decodes a command or query that a client has sent. Raises TooLarge if that would block the node."""
    if codes.version_of(data) is None:
        return decode_query(data)
    check_element_count(data)
    return decode_command(data, limits.VALUE_BYTES_MAX)


def decode_query(data: bytes) -> Request:
    try:
        check_element_count(data)
        match query := limits.decoded(data):
            case [codes.GET, key]:
                return _get(key)
            case [codes.GET, key, revision]:
                return _get(checked_key(key), checked_number(revision, "a revision"))
            case [codes.RANGE, _, _, _, _, int()]:
                return _range(*query[1:])
            case [codes.SELECT, *_]:
                return _selection(codes.SELECT, query[1:])
            case [codes.LEASE, id, with_keys]:
                return op.ReadLease(checked_number(id, "a lease id"), bool(with_keys))
            case [codes.LEASES, after]:
                return op.ListIds(checked_number(after, "a lease id"))
            case [codes.PREPARED, str(after)]:
                return op.ListIds(after)
            case [codes.STATS]:
                return op.Simple.STATS
        return UNKNOWN_QUERY
    except Refusal as refusal:
        return Invalid(*refusal.args)


def decode_read(operation: Any) -> Transaction | Selection:
    """Decodes a SELECT or an EXTENDED_TXN that has not been serialized. Raises a Refusal if it is invalid."""
    if operation[0] == codes.EXTENDED_TXN:
        return _Decoder().transaction(operation, is_extended=True)
    return _selection(codes.SELECT, operation[1:])


def with_leases(operation: Operation, replace: Callable[[int], int]) -> Operation:
    """Returns a copy of a command in which each lease that it uses is replaced by the result of `replace`."""
    command, decoder = unpackb(encode(operation)), _Decoder()
    decoder.command(command, is_versioned=True)
    for array, position in decoder.lease_positions:
        array[position] = replace(array[position])
    return tuple(command)


def check_element_count(data: bytes) -> None:
    """Raises TooLarge for a request with far more elements than any valid one. Two megabytes can hold two million arrays."""
    if len(data) <= SMALL_BYTES_MAX:
        return
    count = 0

    def add(container: Sized | int, _extension: bytes = b"") -> None:
        nonlocal count
        if (count := count + (0 if isinstance(container, int) else len(container)) + 1) > ELEMENTS_MAX:
            raise ValueError

    try:
        unpackb(data, max_array_len=ELEMENTS_MAX, max_map_len=0, max_ext_len=1, list_hook=add, object_hook=add, ext_hook=add)
    except limits.MALFORMED:
        raise TooLarge(f"a transaction can have at most {limits.TXN_OPERATIONS_MAX} operations; got more, or a malformed request") from None


def _command(data: bytes, value_bytes_max: int) -> Request:
    try:
        command = unpackb(data)
    except limits.MALFORMED:
        return NOT_MSGPACK
    try:
        return _Decoder(value_bytes_max).command(command, is_versioned=bool(codes.version_of(data)))
    except Refusal as refusal:
        return Invalid(*refusal.args)


_small_command, _large_command = lru_cache(CACHED_COUNT)(_command), lru_cache(2)(_command)


class _Decoder:
    """Decodes one command."""

    __slots__ = ("_branches", "_value_bytes_max", "lease_positions")

    def __init__(self, value_bytes_max: int = limits.VALUE_BYTES_MAX) -> None:
        self._value_bytes_max = value_bytes_max
        self._branches: list[tuple[list[Step], Any]] = []
        self.lease_positions: list[tuple[Any, int]] = []

    def command(self, command: Any, *, is_versioned: bool) -> Request:
        """`is_versioned` is False for a non-canonical encoding. It hides the command's version, so the newer commands refuse it."""
        match command:
            case [codes.TXN, _, _, _]:
                return self.transaction(command, is_extended=False)
            case [codes.EXTENDED_TXN, _, _, _] if is_versioned:
                return self.transaction(command, is_extended=True)
            case [codes.PUT | codes.DELETE | codes.DELETE_RANGE, *_]:
                return self._operation(command, is_extended=False)
            case [codes.SWAP, key, expected, value, _]:
                return self._swap(checked_key(key), expected, value, self._lease(command, 4))
            case [codes.EXCHANGE_JOBS, _, list(), _, _, bytes(), _, _, bool(), bytes()] if is_versioned:
                return self._exchange(command)
            case [codes.PREPARE, id, began, reads, ranges, writes]:
                id, began = _branch_identity(id, began)
                try:
                    return op.Prepare(id, began, self._branch(began, reads, ranges, writes))
                except Refusal as refusal:
                    return op.Prepare(id, began, Invalid(*refusal.args))
            case [codes.FINISH, id, began, commit]:
                id, began = _branch_identity(id, began)
                if type(commit) is not bool:
                    raise bad_request(StoredMessage.INVALID_DECISION.format())
                return op.Finish(id, began, commit)
            case [codes.LEASE_GRANT, ttl_ms, id]:
                return _grant(codes.LEASE_GRANT, ttl_ms, id)
            case [codes.LEASE_GRANT_TO, ttl_ms, id, bytes() as owner] if is_versioned:
                return _grant(codes.LEASE_GRANT_TO, ttl_ms, id, owner)
            case [codes.LEASE_GRANT_WITH_ID, ttl_ms, int(), bytes() as owner] if is_versioned and command[2] > 0:
                return _grant(codes.LEASE_GRANT_WITH_ID, ttl_ms, command[2], owner)
            case [codes.LEASE_REVOKE, _]:
                return op.EndLease(self._lease(command, 1))
            case [codes.LEASE_EXPIRE, _, granted, term]:
                return op.EndLease(self._lease(command, 1), (granted, term))
            case [codes.LEASE_CHECKPOINT, term, number, clock_ms, list(renewed), list(recorded)] if is_versioned:
                if all(type(each) is int and abs(each) <= limits.INTEGER_MAX for each in (clock_ms, *renewed, *recorded)):
                    return op.CheckpointLeases(term, number, clock_ms, renewed, recorded)
            case [codes.EMPTY_REVISION] if is_versioned:
                return op.Simple.EMPTY_REVISION
            case [codes.COMPACT, revision]:
                return op.Compact(checked_number(revision, "a revision"))
            case [codes.COMPACT, revision, True] if type(revision) is int and revision >= 0:
                return op.Compact(revision, is_once=True)
            case [codes.LIMIT_HISTORY, changes_max, bytes_max] if is_versioned:
                return HistoryLimits(checked_number(changes_max, "a limit"), checked_number(bytes_max, "a limit"))
        return UNKNOWN_COMMAND

    def transaction(self, array: Any, *, is_extended: bool) -> Transaction:
        # This does not recurse, because at some stack depths CPython maps and unmaps memory for every call, which is ten times slower.
        transaction = self._head(array, is_extended)
        for steps, arrays in self._branches:  # Each nested transaction adds its own.
            for step in arrays:
                steps.append(self._step(step, is_extended))
        return transaction

    def _head(self, array: Any, is_extended: bool) -> Transaction:
        if not _is_transaction(array) or not (is_extended or type(array[1]) is type(array[2]) is type(array[3]) is list):
            raise bad_request(StoredMessage.INVALID_TRANSACTION.format())
        if not self._branches:
            _check_size(array, is_extended)
        _, comparisons, then, otherwise = array
        transaction = Transaction(is_extended, list(map(_condition, comparisons, repeat(is_extended))), [], [])
        self._branches += (transaction.then, then), (transaction.otherwise, otherwise)
        return transaction

    def _step(self, array: Any, is_extended: bool) -> Step:
        try:
            if is_extended:
                match array:
                    case [codes.EXTENDED_TXN | codes.TXN, *_]:
                        return self._head(array, is_extended=True)
                    case [codes.SELECT, *_]:
                        return _selection(codes.SELECT, array[1:])
                    case [codes.GET, key, revision]:
                        return _get(checked_key(key), checked_number(revision, "a revision"), is_page=False)
                    case [codes.RANGE, _, _, _, revision, _] if revision:
                        return _selection(codes.RANGE, (*array[1:], 0, 0, 0, 0, 0))
                    case [code, *_] if isinstance(code, int):
                        return self._operation(array, is_extended=True)
            elif type(array) is list and array and type(array[0]) is int:
                return self._operation(array, is_extended=False)
            raise bad_request(StoredMessage.OPERATION_NOT_AN_ARRAY.format())
        except Refusal as refusal:
            status, message, number = refusal.args
            return Invalid(status, message, number, EvaluationStage.CHOOSE_BRANCHES if is_extended else EvaluationStage.RUN)

    def _operation(self, array: Any, *, is_extended: bool) -> Step:
        is_checked_early = False
        try:
            match array:  # The pattern `int(flags)` is slower than `int() as flags`.
                case [codes.PUT, key, value]:
                    return Put(codes.PUT, checked_key(key), checked_value(value, self._value_bytes_max))
                case [codes.PUT, key, value, _, int() as flags]:
                    is_checked_early, flags = is_extended, flags if is_extended else flags & (codes.PREVIOUS | codes.KEEP_LEASE)
                    return Put(codes.PUT, checked_key(key), checked_value(value, self._value_bytes_max), self._lease(array, 3), flags)
                case [codes.DELETE, key]:
                    return Delete(codes.DELETE, checked_key(key), key + b"\0")
                case [codes.DELETE, key, int() as flags]:
                    return Delete(codes.DELETE, checked_key(key), key + b"\0", flags)
                case [codes.GET, key]:
                    return _get(key)
                case [codes.DELETE_RANGE, start, end, limit, int() as flags]:
                    return Delete(codes.DELETE_RANGE, checked_bound(start), checked_bound(end), flags, checked_number(limit, "a limit"))
                case [codes.RANGE, start, end, limit, 0, int() as flags]:
                    return _range(start, end, limit, 0, flags)
            return UNKNOWN_STEP
        except Refusal as refusal:
            status, message, number = refusal.args
            return Invalid(status, message, number, EvaluationStage.CHECK_PUTS if is_checked_early else EvaluationStage.RUN)

    def _swap(self, key: bytes, expected: object, value: object, lease: int) -> op.Swap:
        expected, end = 0 if expected in (None, 0) else expected, key + b"\0"
        if not isinstance(expected, (bytes, int)):
            raise bad_request(StoredMessage.INVALID_EXPECTATION.format())
        field = FIELDS[Target.VALUE if isinstance(expected, bytes) else Target.MOD_REVISION]
        condition = Condition(key, end, field, operator.eq, expected, expected == 0)
        if value is None:
            return op.Swap(condition, Delete(codes.DELETE, key, end))
        return op.Swap(condition, Put(codes.PUT, key, checked_value(value, self._value_bytes_max), lease))

    def _exchange(self, command: Any) -> Request:
        _, prefix, finished, count, _, value, now_ms, seen_revision, is_repeat, turn = command
        keys, count = QueueKeys(checked_key(prefix)), checked_number(count, "a count")
        for key in keys.job_keys(bytes(NAME_BYTES)):
            checked_key(key)
        if max(count, len(finished)) > EXCHANGED_MAX or len(value) > NAME_BYTES or not all(map(_is_finished_job, finished)):
            return UNKNOWN_COMMAND
        now_ms, seen_revision = checked_number(now_ms, "a time"), checked_number(seen_revision, "a revision")
        demand = Demand(count, self._lease(command, 4), value, now_ms, seen_revision, is_repeat, turn and checked_key(turn))
        return op.ExchangeJobs(keys, [(job, claim) for job, claim in finished], demand)

    def _branch(self, began: int, reads: object, ranges: object, writes: object) -> Branch:
        if type(reads) is not list or type(ranges) is not list or type(writes) is not list:
            raise bad_request(StoredMessage.INVALID_BRANCH.format())
        if (count := len(reads) + len(ranges) + len(writes)) > (limit := limits.PREPARED_ITEMS_MAX):
            raise Refusal(TOO_LARGE, StoredMessage.BRANCH_TOO_LARGE.format(count=count, limit=limit), limit)
        branch = Branch(began, tuple(map(_key_read, reads)), tuple(map(_range_read, ranges)), tuple(map(self._write, writes)))
        if len(writes) > 1 and len({key for key, _, _ in branch.writes}) < len(writes):
            raise bad_request(StoredMessage.DUPLICATE_WRITE.format())
        return branch

    def _write(self, write: object) -> tuple[bytes, bytes | None, int]:
        match write:
            case [key, value, _]:
                return checked_key(key), None if value is None else checked_value(value, self._value_bytes_max), self._lease(write, 2)
        raise bad_request(StoredMessage.INVALID_WRITE.format())

    def _lease(self, array: Any, position: int) -> int:
        self.lease_positions.append((array, position))
        return checked_number(array[position], "a lease id")


def _is_finished_job(pair: object) -> bool:
    match pair:
        case [bytes() as job, bytes()]:
            return len(job) == NAME_BYTES
    return False


def _is_transaction(array: object) -> bool:
    match array:
        case [code, [*_], [*_], [*_]]:
            return code in _TRANSACTIONS
    return False


def _check_size(transaction: Any, is_extended: bool) -> None:
    """Checks the depth and the number of operations of a transaction, including the branches that will not run."""
    count, pending = 0, [(1, transaction)]
    while pending:
        depth, (_, comparisons, then, otherwise) = pending.pop()
        count += len(comparisons) + len(then) + len(otherwise)
        if depth > (limit := limits.TXN_DEPTH_MAX):
            raise Refusal(TOO_LARGE, StoredMessage.NESTED_TOO_DEEPLY.format(limit=limit), limit)
        if count > (limit := limits.TXN_OPERATIONS_MAX):
            raise Refusal(TOO_LARGE, StoredMessage.TOO_MANY_OPERATIONS.format(count=count, limit=limit), limit)
        for step in filter(_is_transaction, (*then, *otherwise)) if is_extended else ():
            pending.append((depth + 1, step))


def _condition(comparison: Any, allows_range: bool) -> Condition:
    """Decodes [target, key, relation, operand], or [target, start, end, relation, operand].

    The second form follows etcd, where the value of a missing key fails every relation. In the first, it is unequal to every operand.
    """
    match comparison:
        case [target, start, *_, relation, operand] if (
            (is_range := len(comparison) - 4) <= allows_range
            and (isinstance(target, int) and isinstance(relation, int) and isinstance(operand, (int, bytes)))
            and (target in FIELDS and relation in _RELATIONS)
        ):
            start, end = (checked_bound(start), checked_bound(comparison[2])) if is_range else (checked_key(start), start + b"\0")
            field, holds = FIELDS[target], _RELATIONS[relation]
            if bool(field) == isinstance(operand, bytes):
                raise bad_request(StoredMessage.INVALID_OPERAND.format())
            return Condition(start, end, field, holds, operand, holds(0, operand) if field else not is_range and holds is operator.ne)
    raise bad_request(StoredMessage.INVALID_COMPARISON.format())


def _get(key: Any, revision: int = 0, *, is_page: bool = True) -> Selection:
    return Selection(codes.GET, checked_key(key), key + b"\0", 0, revision, 0, is_page)


def _range(start: object, end: object, limit: object, revision: object, flags: Any) -> Selection:
    start, end, limit = checked_bound(start), checked_bound(end), checked_number(limit, "a limit") or limits.RANGE_ITEMS_MAX
    return Selection(codes.RANGE, start, end, min(limit, limits.RANGE_ITEMS_MAX), checked_number(revision, "a revision"), flags)


def _selection(code: int, arguments: Any) -> Selection:
    match arguments:
        case [start, end, limit, revision, int() as flags, int() as sort_target, _, _, _, _] if (
            not sort_target or sort_target in SORT_FIELDS
        ):
            start, end = checked_bound(start), checked_bound(end)
            limit, revision = checked_number(limit, "a limit"), checked_number(revision, "a revision")
            filters = tuple(map(checked_number, arguments[6:], repeat("a revision")))
            return Selection(code, start, end, limit, revision, flags, False, sort_target, filters if any(filters) else ())
    raise bad_request(StoredMessage.INVALID_SELECTION.format())


def _grant(code: int, ttl_ms: object, id: object, owner: bytes = b"") -> op.GrantLease:
    ttl_ms, id = checked_number(ttl_ms, "a TTL"), checked_number(id, "a lease id")
    if not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX:
        raise bad_request(StoredMessage.INVALID_TTL.format(low=limits.LEASE_TTL_MS_MIN, high=limits.LEASE_TTL_MS_MAX))
    if 0 < id < limits.CHOSEN_LEASE_ID_MIN and code != codes.LEASE_GRANT_WITH_ID:
        raise bad_request(StoredMessage.INVALID_LEASE_ID.format(low=limits.CHOSEN_LEASE_ID_MIN))
    return op.GrantLease(code, ttl_ms, id, owner)


def _branch_identity(id: object, began: object) -> tuple[str, int]:
    if type(id) is not str or not 0 < len(id) <= limits.BRANCH_ID_LENGTH_MAX:
        raise bad_request(StoredMessage.INVALID_BRANCH_ID.format(limit=limits.BRANCH_ID_LENGTH_MAX))
    return id, checked_number(began, "the time at which a transaction began")


def _key_read(read: object) -> tuple[bytes, int]:
    match read:
        case [key, revision]:
            return checked_key(key), checked_number(revision, "a revision")
    raise bad_request(StoredMessage.INVALID_KEY_READ.format())


def _range_read(read: object) -> tuple[bytes, bytes, int, int]:
    match read:
        case [start, end, revision, count]:
            return checked_bound(start), checked_bound(end), checked_number(revision, "a revision"), checked_number(count, "a count")
    raise bad_request(StoredMessage.INVALID_RANGE_READ.format())
