"""The operations of locks, semaphores and elections: sampling a wait queue, joining it and leaving it.

Clients send them as an unconditional transaction, which nodes of every release understand and authorize like any other. This module runs
such a transaction without the general decoder, a draft or pauses. It either has exactly the effect and the result that evaluator.py would
have, or changes nothing and leaves the command to the evaluator. It never produces an error itself.
"""

from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from msgpack import unpackb

from quorate.cluster.kv.decoder import CACHED_COUNT, check_element_count
from quorate.cluster.kv.encoding import PartialResult, outcome_head, pack_pair, pack_pairs, range_result, result_of
from quorate.cluster.kv.store import Store, make_record, pack
from quorate.cluster.kv_api import limits
from quorate.cluster.kv_api.codes import DELETE, PUT, RANGE, TXN
from quorate.cluster.kv_api.limits import INTEGER_MAX, KEY_BYTES_MAX
from quorate.errors import TooLarge

LOCK_OPERATIONS_MAX, SAMPLED_KEYS_MAX, LOCK_BYTES_MAX = 128, 2, 65_536
"""The limits of a command that runs in one step. They admit a client's largest batch, in which 64 contenders each sample and join a queue.
LOCK_BYTES_MAX applies to the command and to the sampled records, and is far below the evaluator's size limits.
"""

_UNCONDITIONAL: Final = pack((TXN, (), (), ()))[:3]

_Outcome = tuple[int, PartialResult]
"""The code and the result of one operation."""
_EMPTY_QUEUE: _Outcome = RANGE, range_result(0, False, [])
_JOINED: _Outcome = PUT, (2, b"")
_WAS_GONE, _LEFT = ((DELETE, range_result(count, False, [])) for count in (0, 1))


class LockOperations(NamedTuple):
    """A valid transaction that first reads the start of some ranges, and then writes distinct keys."""

    samples: list[tuple[bytes, bytes, int]]
    """The start, end and limit of each range."""
    writes: dict[bytes, bytes | None]
    """The value of each key that joins a queue, and None for each key that leaves one."""
    lease: int
    """The lease of all keys that join, or 0 if none does."""


def decode(command: bytes) -> LockOperations | None:
    """Returns None unless the command consists of valid lock operations."""
    return _decode_cached(command) if command[:3] == _UNCONDITIONAL and len(command) <= LOCK_BYTES_MAX else None


def _decode(command: bytes) -> LockOperations | None:
    try:
        check_element_count(command)
        _, _, steps, otherwise = unpackb(command)
    except (TooLarge, *limits.MALFORMED):
        return None
    if type(steps) is not list or len(steps) > LOCK_OPERATIONS_MAX or otherwise != []:
        return None
    samples, shared_lease = [], 0
    writes: dict[bytes, bytes | None] = {}
    for step in steps:
        if type(step) is not list or (length := len(step)) < 2:
            return None
        code, key = step[0], step[1]
        if type(code) is not int or type(key) is not bytes or not 0 < len(key) <= KEY_BYTES_MAX or key in writes:
            return None
        if code == DELETE and length == 2:
            writes[key] = None
        elif code == PUT and length == 5:
            _, _, value, lease, flags = step
            if type(value) is not bytes or not type(lease) is type(flags) is int or flags:
                return None
            if not 0 < lease <= INTEGER_MAX or shared_lease not in (lease, 0):
                return None
            writes[key], shared_lease = value, lease
        elif code == RANGE and length == 6 and not writes:
            _, _, end, limit, revision, flags = step
            if type(end) is not bytes or not type(limit) is type(flags) is int or flags or revision != 0:
                return None
            if len(end) > KEY_BYTES_MAX or not 0 < limit <= SAMPLED_KEYS_MAX:
                return None
            samples.append((key, end, limit))
        else:
            return None
    return LockOperations(samples, writes, shared_lease)


_decode_cached = lru_cache(CACHED_COUNT // 4)(_decode)  # The commands are up to four times as large as those in the general cache.


def apply(store: Store, operations: LockOperations) -> bytes | None:
    """Applies the operations and returns their result. Returns None, with nothing changed, if they might be refused or take long."""
    samples, writes, lease_id = operations
    if store.locks.branches:
        return None
    try:
        if lease_id:
            store.lease_to_attach(lease_id, len(writes))
    except limits.Refusal:
        return None
    index, record_of, revision, size = store.index, store.records.get, store.revision + 1, 0
    outcomes = []
    for start, end, limit in samples:
        if not (count := index.count(start, end)):
            outcomes.append(_EMPTY_QUEUE)
            continue
        pairs = [pack_pair(key, record_of(key)) for key in islice(index.slice(start, end), limit)]
        if (size := size + sum(map(len, pairs))) > LOCK_BYTES_MAX:
            return None
        outcomes.append((RANGE, range_result(count, count > limit, pairs)))
    changes: list[tuple[bytes, bytes | None]] = []
    for key, value in writes.items():
        old = record_of(key)
        if value is not None:
            changes.append((key, make_record(value, revision, old, lease_id)))
            outcomes.append(_JOINED)
        elif old is not None:
            changes.append((key, None))
            outcomes.append(_LEFT)
        else:
            outcomes.append(_WAS_GONE)
    store.write(changes, revision)
    return _encoded(outcomes, store.revision)


def _encoded(outcomes: list[_Outcome], revision: int) -> bytes:
    """Encodes the result of the transaction. Most outcomes are equal, so each distinct one is encoded once."""
    parts = {(code, result): b"\x92" + pack(code) + result_of(result, revision) for code, result in set(outcomes)}
    return outcome_head(True, revision) + pack_pairs([parts[outcome] for outcome in outcomes])
