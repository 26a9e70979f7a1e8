"""The encoding: part of the format on disk and on the wire, so its bytes are frozen here."""

from collections.abc import Callable

import pytest
from hypothesis import given, strategies as st
from msgpack import packb

from quorate.cluster.kv_api import codes, commands, decoding
from quorate.cluster.kv_api.codes import BAD_REQUEST, refusal
from quorate.cluster.kv_api.commands import Operation, Relation, Target, encode, prefix, single
from quorate.cluster.kv_api.decoding import decode_put, error_of
from quorate.cluster.kv_api.queues import Demand, exchange_jobs
from quorate.cluster.kv_api.results import (
    CompactResult,
    DeleteResult,
    GetResult,
    KeyValue,
    LeaseGranted,
    LeaseInfo,
    LeaseList,
    LeaseRevoked,
    PutResult,
    RangeResult,
    Stats,
    SwapResult,
    TxnResult,
    WatchBatch,
    WatchEvent,
)
from quorate.errors import BadRequest, Refused
from tests.support.cluster.commands import decode

FROZEN: list[tuple[Operation, str]] = [
    (commands.put(b"k", b"v"), "9301c4016bc40176"),
    (commands.put(b"k", b"v", lease=3, keep_lease=True, previous=True), "9501c4016bc401760303"),
    (commands.delete(b"k"), "9202c4016b"),
    (commands.delete(b"k", previous=True), "9302c4016b01"),
    (commands.delete_range(b"a", b"b", limit=5), "9503c40161c401620500"),
    (commands.compare_and_swap(b"k", None, b"v"), "9504c4016bc0c4017600"),
    (commands.compare_and_swap(b"k", b"old", None), "9504c4016bc4036f6c64c000"),
    (
        commands.transaction([commands.compare(b"k", Target.MOD_REVISION, Relation.LESS, 9)], [commands.get(b"k")]),
        "9405919403c4016b0209919210c4016b90",
    ),
    (commands.lease_grant(5_000), "9306cd138800"),
    (commands.lease_revoke(7), "920707"),
    (commands.lease_expire(7, 5, 2), "9408070502"),
    (commands.compact(9), "920909"),
    (commands.limit_history(9, 8), "93170908"),
    (exchange_jobs(b"q", [(b"j", b"v")], Demand(1, 2, b"w", 3, 4)), "9a19c401719192c4016ac401760102c401770304c2c400"),
    (commands.get(b"k"), "9210c4016b"),
    (commands.get(b"k", revision=4), "9310c4016b04"),
    (commands.range(b"a", b"", limit=2, keys_only=True, descending=True), "9611c40161c400020005"),
    (commands.lease(7), "931207c2"),
    (commands.leases(), "921300"),
    (commands.stats(), "9114"),
]


@pytest.mark.parametrize(("operation", "expected"), FROZEN)
def test_the_bytes_of_every_operation_are_frozen(operation: Operation, expected: str) -> None:
    assert encode(operation).hex() == expected


@pytest.mark.parametrize(
    ("beginning", "expected"),
    [
        (b"a", (b"a", b"b")),
        (b"ab", (b"ab", b"ac")),
        (b"a\xff", (b"a\xff", b"b")),
        (b"a\xff\xff", (b"a\xff\xff", b"b")),
        (b"\xff", (b"\xff", b"")),
        (b"", (b"", b"")),
    ],
)
def test_a_prefix_is_a_range(beginning: bytes, expected: tuple[bytes, bytes]) -> None:
    assert prefix(beginning) == expected


@given(st.binary(max_size=4), st.binary(max_size=5))
def test_a_prefix_range_contains_exactly_the_keys_with_that_prefix(beginning: bytes, key: bytes) -> None:
    start, end = prefix(beginning)

    assert key.startswith(beginning) == (start <= key and (not end or key < end))


@given(st.binary(max_size=3), st.binary(max_size=4))
def test_a_range_made_of_a_key_holds_just_this_key(key: bytes, other: bytes) -> None:
    start, end = single(key)

    assert (key == other) == (start <= other < end)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x90", b"\x01", b"\x91\xa1x", b"\x93\x01"])
def test_a_malformed_command_does_not_decode(data: bytes) -> None:
    with pytest.raises(ValueError):
        decode(data)


def test_a_refusal_decodes_as_its_error_wherever_it_comes() -> None:
    data = refusal(BAD_REQUEST, "no such thing")

    assert isinstance(error_of(data), BadRequest)
    with pytest.raises(BadRequest, match="no such thing"):
        decode_put(data)


def test_every_refusal_has_its_error() -> None:
    for status in range(codes.BAD_REQUEST, codes.LIMIT_REACHED + 1):
        error = error_of(refusal(status, "message", 3))
        assert error is not None
        assert error.message == "message"


NEW = "a field of a newer release"
PAIR = [b"k", [b"v", 1, 2, 3, 4, NEW], NEW]
ITEM = KeyValue(b"k", b"v", 1, 2, 3, 4)


@pytest.mark.parametrize(
    ("decode_result", "newer", "expected"),
    [
        (decoding.decode_put, [0, 7, None, NEW], PutResult(7)),
        (decoding.decode_put, [0, 7, PAIR, NEW], PutResult(7, ITEM)),
        (decoding.decode_get, [0, 7, PAIR, NEW], GetResult(7, ITEM)),
        (decoding.decode_delete, [0, 7, 1, False, [PAIR], NEW], DeleteResult(7, 1, False, (ITEM,))),
        (decoding.decode_swap, [0, True, 7, PAIR, NEW], SwapResult(True, 7, ITEM)),
        (decoding.decode_range, [0, 7, 1, False, [PAIR], NEW], RangeResult(7, 1, False, (ITEM,))),
        (
            decoding.decode_transaction,
            [0, True, 7, [[codes.PUT, [0, 7, None, NEW], NEW], [codes.GET, [0, 7, PAIR, NEW], NEW]], NEW],
            TxnResult(True, 7, (PutResult(7), GetResult(7, ITEM))),
        ),
        (decoding.decode_lease_grant, [0, 5, 1000, NEW], LeaseGranted(5, 1000)),
        (decoding.decode_lease_revoke, [0, 7, 1, NEW], LeaseRevoked(7, 1)),
        (decoding.decode_lease, [0, 5, 1000, 1, [b"k"], NEW], LeaseInfo(5, 1000, 1, (b"k",))),
        (decoding.decode_leases, [0, [5, 6], False, NEW], LeaseList((5, 6), False)),
        (decoding.decode_compact, [0, 7, 3, NEW], CompactResult(7, 3)),
        (decoding.decode_stats, [0, 1, 2, 3, 4, 5, 6, 7, NEW], Stats(1, 2, 3, 4, 5, 6, 7)),
        (
            decoding.decode_batch,
            [7, [[7, b"k", PAIR[1], None, NEW]], NEW],
            WatchBatch(7, (WatchEvent(7, b"k", ITEM),)),
        ),
    ],
)
def test_a_result_with_an_additional_field_decodes(decode_result: Callable[[bytes], object], newer: list[object], expected: object) -> None:
    assert expected == decode_result(packb(newer))


def test_a_status_that_is_not_known_is_a_refusal() -> None:
    with pytest.raises(Refused, match="the key is locked"):
        decode_put(packb([99, "the key is locked", 0, NEW]))
