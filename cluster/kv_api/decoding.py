"""Decodes the result of a key-value operation to its type in results.py, or raises the error that the result represents.

Results are not validated, because the client trusts any node that has completed the handshake. Their parts are typed `Any`, because the
compiled build would enforce any other annotation.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from msgpack import unpackb

from quorate.cluster.kv_api import codes, results
from quorate.cluster.kv_api.results import DeleteResult, GetResult, KeyValue, PutResult, RangeResult, TxnResult
from quorate.cluster.wire.stored_messages import reword
from quorate.errors import BadRequest, Compacted, LeaseNotFound, QuorateError, TooLarge, own_refusal

_ERRORS: dict[int, type[QuorateError]] = {
    codes.BAD_REQUEST: BadRequest,
    codes.TOO_LARGE: TooLarge,
    codes.FUTURE_REVISION: results.FutureRevision,
    codes.LEASE_NOT_FOUND: LeaseNotFound,
    codes.LEASE_EXISTS: results.LeaseExists,
    codes.LIMIT_REACHED: results.LimitReached,
    codes.KEY_NOT_FOUND: results.KeyNotFound,
    codes.CHANGED: results.KeyChanged,
}


def error_of(data: bytes) -> QuorateError | None:
    """Returns the error that an encoded result represents, or None if the operation succeeded."""
    result = unpackb(data, use_list=False)
    return _error(*result) if result[0] else None


def _error(status: Any, message: Any = "", number: Any = None, *_: object) -> QuorateError:
    if number is None:
        return BadRequest("the response is not a key-value result: the group runs a different state machine")
    message = reword(message)
    if status == codes.COMPACTED:
        return Compacted(message, revision=number)
    if status == codes.LOCKED:
        return results.KeyLocked(message, began=number)
    return _ERRORS.get(status, own_refusal)(message)


_new_tuple = tuple.__new__


def array_of(data: bytes) -> Any:
    """Returns the decoded array of a result, or raises the error that the result represents."""
    result = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    return result


def _pair(pair: Any) -> KeyValue | None:
    return None if pair is None else KeyValue(pair[0], *pair[1][:5])


def _pairs(pairs: Any) -> tuple[KeyValue, ...]:
    """Decodes many key-value pairs. It bypasses the `KeyValue` constructor, which would dominate the cost of a large range. A missing lease
    defaults to 0.
    """
    return tuple([_new_tuple(KeyValue, (pair[0], *pair[1], 0)[:6]) for pair in pairs]) if pairs else ()


def decode_put(data: bytes) -> PutResult:
    result = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    if len(result) == 2:
        return _new_tuple(PutResult, (result[1], None))
    return PutResult(result[1], _pair(result[2]))


def _put(_: Any, revision: Any, previous: Any = None, *__: object) -> PutResult:
    return PutResult(revision, _pair(previous))


def decode_delete(data: bytes) -> DeleteResult:
    return _delete(*array_of(data))


def _delete(_: Any, revision: Any, deleted: Any, more: Any, previous: Any, *__: object) -> DeleteResult:
    return DeleteResult(revision, deleted, more, _pairs(previous))


def decode_get(data: bytes) -> GetResult:
    result = unpackb(data, use_list=False)
    if result[0]:
        raise _error(*result)
    return GetResult(result[1], _pair(result[2]))


def _get(_: Any, revision: Any, pair: Any, *__: object) -> GetResult:
    return GetResult(revision, _pair(pair))


def decode_range(data: bytes) -> RangeResult:
    return _range(*array_of(data))


def _range(_: Any, revision: Any, total: Any, more: Any, pairs: Any, *__: object) -> RangeResult:
    return RangeResult(revision, total, more, _pairs(pairs))


def decode_swap(data: bytes) -> results.SwapResult:
    _, succeeded, revision, pair, *_ = array_of(data)
    return results.SwapResult(succeeded, revision, _pair(pair))


def decode_transaction(data: bytes) -> TxnResult:
    return _transaction(*array_of(data))


def _transaction(_: Any, succeeded: Any, revision: Any, nested: Any, *__: object) -> TxnResult:
    decoded, previous = [], None
    for each in nested:
        if each != previous:  # Consecutive writes, or the reads of a batch of free locks, have equal results.
            result, previous = _NESTED[each[0]](*each[1]), each
        decoded.append(result)
    return TxnResult(succeeded, revision, tuple(decoded))


_NESTED: dict[int, Callable[..., PutResult | DeleteResult | GetResult | RangeResult | TxnResult]] = {
    codes.PUT: _put,
    codes.DELETE: _delete,
    codes.DELETE_RANGE: _delete,
    codes.GET: _get,
    codes.RANGE: _range,
    codes.SELECT: _range,
    codes.EXTENDED_TXN: _transaction,
}


def decode_prepare(data: bytes) -> None:
    array_of(data)


def decode_finish(data: bytes) -> results.FinishResult:
    outcome, revision = array_of(data)[1:3]
    return results.FinishResult(results.BranchOutcome(outcome), revision)


def _decoder[Plain: NamedTuple](kind: type[Plain]) -> Callable[[bytes], Plain]:
    """Returns a decoder for a result whose fields are encoded in the same order as the fields of `kind`."""
    return lambda data: kind(*array_of(data)[1 : len(kind._fields) + 1])


decode_lease_grant = _decoder(results.LeaseGranted)
decode_lease_revoke = _decoder(results.LeaseRevoked)
decode_lease = _decoder(results.LeaseInfo)
decode_leases = _decoder(results.LeaseList)
decode_prepared = _decoder(results.PreparedList)
decode_compact = _decoder(results.CompactResult)
decode_stats = _decoder(results.Stats)


def decode_batch(data: bytes) -> results.WatchBatch:
    """Decodes a batch of watch events. A batch never represents an error."""
    revision, rows, *_ = unpackb(data, use_list=False)
    return results.WatchBatch(revision, tuple(_event(*row) for row in rows))


def _event(revision: Any, key: Any, record: Any, previous: Any, *_: object) -> results.WatchEvent:
    current = None if record is None else KeyValue(key, *record[:5])
    return results.WatchEvent(revision, key, current, None if previous is None else KeyValue(key, *previous[:5]))
