"""The key-value service enforces each of its limits."""

from collections.abc import Callable

import pytest
from msgpack import packb, unpackb

from quorate.cluster.kv_api import codes, commands, decoding, limits
from quorate.cluster.kv_api.commands import Operation, encode
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN, DELETED_KEYS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX
from quorate.cluster.kv_api.results import (
    DeleteResult,
    GetResult,
    LeaseExists,
    LeaseGranted,
    LeaseRevoked,
    LimitReached,
    PutResult,
    TxnResult,
)
from quorate.errors import BadRequest, Compacted, TooLarge
from tests.contracts.machine import digest, entry, restore
from tests.deterministic.cluster.kv.keyvalues import World, copied


@pytest.fixture
def world() -> World:
    return World()


def test_keys_and_values_are_bounded(world: World) -> None:
    assert world.do(commands.put(b"k" * KEY_BYTES_MAX, b"v" * VALUE_BYTES_MAX)) == PutResult(1)
    assert world.do(commands.put(b"k" * (KEY_BYTES_MAX + 1), b"v")) is TooLarge
    assert world.do(commands.put(b"k", b"v" * (VALUE_BYTES_MAX + 1))) is TooLarge
    assert world.do(commands.compare_and_swap(b"k", None, b"v" * (VALUE_BYTES_MAX + 1))) is TooLarge
    assert world.ask(commands.get(b"k" * (KEY_BYTES_MAX + 1))) is TooLarge
    many = [commands.put(b"k", b"v")] * (limits.TXN_OPERATIONS_MAX + 1)
    assert world.do(commands.transaction([], many)) is TooLarge


WRITES_OF_A_VALUE: dict[str, Callable[[bytes], Operation]] = {
    "put": lambda value: commands.put(b"k", value),
    "put with options": lambda value: commands.put(b"k", value, previous=True),
    "swap": lambda value: commands.compare_and_swap(b"k", None, value),
    "swap that fails": lambda value: commands.compare_and_swap(b"k", b"other", value),
    "transaction": lambda value: commands.transaction([], [commands.put(b"k", value)]),
    "branch": lambda value: (codes.PREPARE, "branch", 1, [], [], [[b"k", value, 0]]),
}


@pytest.mark.parametrize(("version", "limit"), [(2, 1_048_576), (3, 1_572_864)])
@pytest.mark.parametrize("write", WRITES_OF_A_VALUE.values(), ids=WRITES_OF_A_VALUE.keys())
def test_the_largest_value_depends_on_the_version_of_the_log(
    world: World, write: Callable[[bytes], Operation], version: int, limit: int
) -> None:
    world.machine.version = version
    restore(world.machine, list(world.machine.freeze()()))

    assert packb((2, f"a value of {limit + 1} bytes; at most {limit}", limit)) == world.apply(write(bytes(limit + 1)))
    assert decoding.error_of(world.apply(write(bytes(limit)))) is None
    assert digest(world.machine) == digest(copied(world.machine))


def test_during_an_upgrade_an_oversized_deletion_is_refused_and_succeeds_in_parts(world: World) -> None:
    world.machine.version = 3
    for number in range(DELETED_KEYS_MAX + 5):
        world.apply(commands.put(b"%06d" % number, b""))

    assert world.do(commands.delete_range(b"", b"")) is TooLarge
    assert (
        world.do(commands.transaction([], [commands.delete_range(b"", b"", limit=DELETED_KEYS_MAX), commands.delete(b"%06d" % 10_001)]))
        is TooLarge
    )
    revision = world.machine.revision
    assert world.do(commands.delete_range(b"", b"", limit=1 << 40)) == DeleteResult(revision + 1, DELETED_KEYS_MAX, True)
    assert world.do(commands.delete_range(b"", b"")) == DeleteResult(revision + 2, 5, False)


def test_a_long_range_is_paginated_without_losing_keys(world: World) -> None:
    expected = [b"%04d" % number for number in range(40)]
    for key in expected:
        world.apply(commands.put(key, bytes(100_000)))
    found: list[bytes] = []
    more, start = True, b""
    while more:
        page = decoding.decode_range(world.machine.query(encode(commands.range(start, b"", revision=40))))
        assert sum(len(item.value) for item in page.items) <= limits.RANGE_BYTES_MAX
        found += [item.key for item in page.items]
        more, start = page.more, page.items[-1].key + b"\0"
        world.apply(commands.put(b"%04d" % 39, b"later"))

    assert found == expected


def test_a_range_reply_carries_one_item_however_large(world: World) -> None:
    world.apply(commands.put(b"a" * KEY_BYTES_MAX, bytes(VALUE_BYTES_MAX)))
    page = decoding.decode_range(world.machine.query(encode(commands.range(b"", b""))))

    assert (len(page.items), page.more) == (1, False)


def test_the_answers_of_one_transaction_are_bounded(world: World) -> None:
    world.apply(commands.put(b"a", bytes(VALUE_BYTES_MAX)))

    assert isinstance(world.do(commands.transaction([], [commands.get(b"a")])), TxnResult)
    assert world.do(commands.transaction([], [commands.get(b"a"), commands.get(b"a")])) is TooLarge


def test_lease_ids_are_unique_whoever_chooses_them(world: World) -> None:
    assert world.do(commands.lease_grant(5_000)) == LeaseGranted(1, 5_000)
    assert world.do(commands.lease_grant(5_000, id=CHOSEN_LEASE_ID_MIN)) == LeaseGranted(CHOSEN_LEASE_ID_MIN, 5_000)
    assert world.do(commands.lease_grant(5_000, id=CHOSEN_LEASE_ID_MIN)) is LeaseExists
    assert world.do(commands.lease_grant(5_000, id=5)) is BadRequest


def test_keys_on_one_lease_are_bounded(world: World) -> None:
    world.do(commands.lease_grant(5_000))
    for number in range(limits.LEASE_KEYS_MAX):
        world.apply(commands.put(b"%06d" % number, b"", lease=1))

    assert world.do(commands.put(b"more", b"", lease=1)) is LimitReached
    assert isinstance(world.do(commands.put(b"%06d" % 0, b"again", lease=1)), PutResult)
    ended = world.do(commands.lease_revoke(1))
    assert isinstance(ended, LeaseRevoked)
    assert ended.deleted == limits.LEASE_KEYS_MAX


@pytest.mark.full
def test_history_is_bounded_and_reports_compaction(world: World) -> None:
    data = encode(commands.put(b"k", b"v"))
    for index in range(1, limits.HISTORY_EVENTS_MAX + 3_000):
        world.machine.apply(entry(index, data))
    stats = decoding.decode_stats(world.machine.query(encode(commands.stats())))

    assert limits.HISTORY_EVENTS_MAX - 2_000 <= stats.history_events <= limits.HISTORY_EVENTS_MAX + 2_000
    assert stats.compacted >= 1_000
    assert world.ask(commands.get(b"k", revision=stats.compacted - 1)) is Compacted
    assert isinstance(world.ask(commands.get(b"k", revision=stats.compacted)), GetResult)
    assert digest(copied(world.machine)) == digest(world.machine)


def test_history_is_bounded_in_bytes(world: World) -> None:
    data = encode(commands.put(b"k", bytes(VALUE_BYTES_MAX)))
    for index in range(1, 100):
        world.machine.apply(entry(index, data))

    # Each event has the record and the one before it, of 1.5 MiB each.
    assert world.machine.history.byte_count <= limits.HISTORY_BYTES_MAX + 3 * VALUE_BYTES_MAX
    assert world.machine.history.compacted >= 60


def test_a_history_above_the_default_limits_is_kept_whole_and_survives_a_snapshot(world: World) -> None:
    count = limits.HISTORY_EVENTS_MAX + 3_000
    world.apply(commands.limit_history(2 * count, limits.HISTORY_BYTES_MAX))
    world.machine.store.put_each([(codes.PUT, b"k", b"v")] * count)

    copy = copied(world.machine).history
    assert (count, 0, world.machine.history.limits) == (copy.event_count, copy.compacted, copy.limits)


def test_a_snapshot_has_the_limits_of_the_history_only_while_they_are_not_the_defaults(world: World) -> None:
    before = digest(world.machine)
    world.apply(commands.limit_history(20_000, limits.HISTORY_BYTES_MAX))
    assert before != digest(world.machine)

    world.apply(commands.limit_history(limits.HISTORY_EVENTS_MAX, limits.HISTORY_BYTES_MAX))

    assert [[1, 0, 0], [3, True], [5, 0]] == [unpackb(part) for part in world.machine.freeze()()]


@pytest.mark.parametrize("arguments", [(-1, 1), (1, "many"), (1,), (1, 1, 1)])
def test_malformed_limits_of_the_history_change_nothing(world: World, arguments: tuple[object, ...]) -> None:
    assert isinstance(decoding.error_of(world.apply((codes.LIMIT_HISTORY, *arguments))), BadRequest)
    assert (limits.HISTORY_EVENTS_MAX, limits.HISTORY_BYTES_MAX) == world.machine.history.limits
