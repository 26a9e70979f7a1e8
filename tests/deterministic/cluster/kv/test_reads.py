"""When a sliced read pauses, what it holds, and what it refuses. test_extended_model.py checks its results."""

from collections.abc import Generator
from typing import Any

import pytest

from quorate import txn
from quorate.cluster.kv.reads import read_in_slices
from quorate.cluster.kv.store import Store
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import Refusal
from quorate.errors import BadRequest, TooLarge

COUNT = 12_000
BYTES_MAX = 1 << 28


@pytest.fixture(scope="module")
def store() -> Store:
    store = Store()
    store.put_each((codes.PUT, b"%05d" % number, b"%0100d" % -number) for number in range(COUNT))
    return store


def select(start: bytes = b"", end: bytes = b"", *, limit: int = 0, revision: int = 0, flags: int = 0, sort: int = 0) -> tuple[Any, ...]:
    return codes.SELECT, start, end, limit, revision, flags, sort, 0, 0, 0, 0


def finished(read: Generator[None, None, Any]) -> tuple[Any, int]:
    """Returns the result of a read and the number of its pauses."""
    pause_count = 0
    try:
        while True:
            next(read)
            pause_count += 1
    except StopIteration as stop:
        return stop.value, pause_count


@pytest.mark.parametrize(
    "operation",
    [select(b"00007", b"00007\0"), select(limit=500), select(limit=500, revision=COUNT - 20), select(flags=codes.COUNT_ONLY)],
)
def test_a_small_read_never_pauses(store: Store, operation: tuple[Any, ...]) -> None:
    assert 0 == finished(read_in_slices(store, operation, BYTES_MAX))[1]


@pytest.mark.parametrize(
    ("operation", "pair_count"),
    [(select(), COUNT), (select(sort=4), COUNT), (select(sort=3, limit=1), 1), (select(revision=1), 1)],
)
def test_a_large_read_pauses_often_and_is_never_truncated(store: Store, operation: tuple[Any, ...], pair_count: int) -> None:
    selected, pause_count = finished(read_in_slices(store, operation, BYTES_MAX))

    assert pair_count == len(selected.pairs)
    assert pause_count >= COUNT // 2_000
    assert [] == store.views


def test_a_comparison_over_a_large_range_pauses(store: Store) -> None:
    branch, pause_count = finished(read_in_slices(store, txn.nested(when=[txn.exists(prefix="")]), BYTES_MAX))

    assert branch.succeeded
    assert pause_count >= COUNT // 2_000


def test_a_read_that_is_closed_or_dropped_releases_its_view(store: Store) -> None:
    closed, dropped = read_in_slices(store, select(), BYTES_MAX), read_in_slices(store, select(), BYTES_MAX)
    next(closed), next(dropped)
    assert 2 == len(store.views)

    closed.close()
    del dropped

    assert [] == store.views


def test_a_read_continues_after_its_store_was_replaced_by_a_snapshot() -> None:
    store = Store()
    store.put_each((codes.PUT, b"%05d" % number, b"") for number in range(3_000))
    read = read_in_slices(store, select(), BYTES_MAX)
    next(read)

    list(store.free())

    assert 3_000 == len(finished(read)[0].pairs)


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (select(), TooLarge),
        (select(sort=3), TooLarge),
        (select(sort=3, limit=2_000), TooLarge),
        (txn.nested(then=[select(limit=1_000)] * 2), TooLarge),
        (txn.nested(then=[txn.put("k", "v")]), BadRequest),
        (txn.get("k"), BadRequest),
    ],
)
def test_a_result_above_the_limit_and_a_write_are_refused(store: Store, operation: tuple[Any, ...], error: type) -> None:
    finished(read_in_slices(store, select(limit=3_000, flags=codes.KEYS_ONLY), 200_000))

    with pytest.raises(Refusal) as refused:
        finished(read_in_slices(store, operation, 200_000))

    assert isinstance(error_of(refused.value.result), error)
    assert [] == store.views
