"""Seeded key-value operations, and changes that give any msgpack value wrong types or a wrong shape."""

from contextlib import suppress
from random import Random

from msgpack import ExtType, Timestamp, UnpackException, packb, unpackb

from quorate.cluster.kv_api import codes
from quorate.protocols.shared.sessions import COMMAND_OFFSET

LEASE = 5
JOB = b"n" * 33
ODD_VALUES = (
    *(None, True, False, 0, 1, -1, 1.0, 0.5, float("nan"), float("inf"), 2**31, 2**62, 2**63 - 1, 2**64 - 1, -(2**63)),
    *("", "text", b"", b"bytes", [], [1], [[b"a"]], [[], []], {}, {"a": 1}, ExtType(1, b"a"), ExtType(16, b"a"), Timestamp(1)),
)


def _lookalikes(value: object) -> list[object]:
    """Returns values of another type or length that careless code would accept in the place of `value`."""
    match value:
        case bool():
            return [int(value), float(value)]
        case int():
            return [float(value), bool(value), str(value), -min(value, 2**63)]
        case bytes():
            return [value.decode("latin-1"), list(value[:8]), value[:-1]]
        case str():
            return [value.encode(), [value]]
        case list():
            return [value[:-1], value[1:], [*value, 0], [*value, None, b""], [value]]
        case dict():
            return [dict(list(value.items())[1:]), list(value), {**value, "new": 1}]
    return [0]


def mutated(rng: Random, value: object) -> object:
    """Replaces one part of a value. Bytes that hold msgpack, directly or after a session's header, are changed inside."""
    if rng.random() < 0.85:
        if isinstance(value, list | dict) and value:
            place = rng.choice(list(value) if isinstance(value, dict) else [*range(len(value)), -1])
            copy = value.copy()
            copy[place] = mutated(rng, value[place])
            return copy
        for offset in (0, 1, COMMAND_OFFSET) if isinstance(value, bytes) else ():
            with suppress(ValueError, UnpackException):
                if isinstance(inner := unpackb(value[offset:]), list):
                    return value[:offset] + packb(mutated(rng, inner))
    return rng.choice(_lookalikes(value) if rng.random() < 0.5 else ODD_VALUES)


def _key(rng: Random) -> bytes:
    return rng.choice([b"a", b"ab", b"b", b"c"])


def put(rng: Random) -> list[object]:
    return [codes.PUT, _key(rng), b"value", *rng.choice([[], [], [rng.choice([0, LEASE]), rng.choice([0, 0, rng.randrange(16)])]])]


def _step(rng: Random, depth: int) -> list[object]:
    key, number = _key(rng), rng.randrange
    steps = [
        *(put(rng), put(rng), [codes.DELETE, key], [codes.DELETE, key, 1], [codes.DELETE_RANGE, b"a", key, 0, 1]),
        *([codes.GET, key], [codes.GET, key, number(9)], [codes.RANGE, b"a", b"z", number(3), 0, number(8)]),
        [codes.SELECT, b"a", b"z", number(3), 0, number(8), number(5), 0, 0, 0, 0],
    ]
    return _transaction(rng, depth + 1) if depth < 2 and rng.random() < 0.1 else rng.choice(steps)


def _transaction(rng: Random, depth: int) -> list[object]:
    number = rng.randrange
    comparison = [number(5), *rng.choice([[_key(rng)], [b"a", b"z"]]), number(4), rng.choice([0, 1, b"value"])]
    then, otherwise = ([_step(rng, depth) for _ in range(number(count))] for count in (4, 2))
    return [rng.choice([codes.TXN, codes.EXTENDED_TXN]), [comparison] * number(2), then, otherwise]


def operation(rng: Random) -> list[object]:
    """Returns any command or query. Most are well-formed."""
    if rng.random() < 0.6:
        return rng.choice([_step, _transaction])(rng, 0)
    operations = [
        [codes.SWAP, _key(rng), rng.choice([0, 1, b"value", None]), rng.choice([b"other", None]), 0],
        [codes.TXN, [], [[codes.RANGE, b"q", b"r", 2, 0, 0], [codes.PUT, b"q1", b"", LEASE, 0], [codes.DELETE, b"q2"]], []],
        *([codes.LEASE_GRANT, 1000, 0], [codes.LEASE_GRANT_TO, 1000, 0, b"owner"], [codes.LEASE_GRANT_WITH_ID, 1000, LEASE, b""]),
        *([codes.LEASE_REVOKE, LEASE], [codes.LEASE_EXPIRE, LEASE, 1, 1], [codes.LEASE_CHECKPOINT, 1, 0, 5, [LEASE], [LEASE]]),
        *([codes.COMPACT, 1], [codes.COMPACT, rng.randrange(9), True], [codes.LIMIT_HISTORY, 1000, 100_000], [codes.EMPTY_REVISION]),
        [codes.PREPARE, "branch", began := rng.randrange(1, 9), [[b"x", 0]], [[b"y", b"z", 0, 0]], [[b"p", b"value", 0]]],
        [codes.FINISH, "branch", began, rng.random() < 0.5],
        [codes.TXN, [], [[codes.PUT, b"Q" + rng.choice([b"job/", b"free/", b"future/0/", b"held/"]) + JOB, b"value"]], []],
        [codes.EXCHANGE_JOBS, b"Q", [[JOB, b"value"]], 2, LEASE, b"value", 9, 2**40, rng.random() < 0.2, b"q1"],
        *([codes.LEASE, LEASE, True], [codes.LEASES, 0], [codes.PREPARED, ""], [codes.STATS]),
    ]
    return rng.choice(operations)
