"""A client call with an argument far beyond its limit gets a definite error, without copying the argument or losing the connection."""

import json
import tracemalloc
from math import inf, nan
from pathlib import Path

import pytest

from quorate import BadRequest, Barrier, Latch, Lock, Queue, QuorateError, Semaphore, TooLarge, embedded, txn
from quorate.primitives.backends.interface import prefix_of
from quorate.transactions import Coordinator

HUGE_BYTES = 32 << 20


async def test_an_oversized_argument_is_refused_before_it_is_copied(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client:
        coordinator = Coordinator(client, service="shop")
        keys = coordinator.keys()

        @coordinator.action
        async def book(payload: object) -> None: ...

        @book.cancel
        async def _(payload: object) -> None: ...

        async def in_transaction(function, *arguments: object) -> None:
            async with coordinator.begin():
                await function(*arguments)

        async def put_many() -> None:
            for index in range(32):
                await keys.put(f"key{index}", value)

        huge, value = "x" * HUGE_BYTES, bytes(1 << 20)
        data = huge.encode()
        calls = [
            lambda: client.put("key", huge),
            lambda: client.put(huge, "value"),
            lambda: client.get(huge),
            lambda: client.compare_and_swap("key", expected=data, value="value"),
            lambda: client.transaction([], [txn.put(f"key{index}", value) for index in range(32)]),
            lambda: client.propose(data, timeout=5),
            lambda: client.query(data, timeout=5),
            lambda: client.call("ping", [huge]),
            lambda: Queue("jobs", on=client).put(huge),
            lambda: Lock(huge, on=client).acquire(),
            lambda: coordinator.send("orders", {"body": huge}),
            lambda: coordinator.send("orders", 1, key=huge),
            lambda: in_transaction(book, huge),
            lambda: in_transaction(keys.put, "key", huge),
            lambda: in_transaction(put_many),
        ]
        async with coordinator:
            tracemalloc.start()
            try:
                for call in calls:
                    with pytest.raises(QuorateError, match=r"limit of \d|at most \d") as caught:
                        await call()
                    assert caught.value.definite
                _, peak_bytes = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
        with pytest.raises(TooLarge, match="4 MiB"):
            await client.remove_member("n" * (5 << 20))

    assert peak_bytes < HUGE_BYTES / 2


async def test_a_number_that_cannot_be_sent_is_a_bad_request(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client:
        for call in (
            lambda: client.get("key", revision=1 << 64),
            lambda: client.put("key", "value", lease=1 << 64),
            lambda: client.keep_alive(1 << 64),
            lambda: client.watch("key", from_revision=1 << 64),
            lambda: client.lease(ttl=float("inf")),
            lambda: client.lease(ttl=float("nan")),
            lambda: client.get("key", timeout=True),
            lambda: Lock("lock", on=client, delay=float("inf")),
        ):
            with pytest.raises(BadRequest):
                await call()


async def test_a_wrong_count_or_timeout_is_refused_with_its_name(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client:
        coordinator = Coordinator(client, service="shop")

        @coordinator.action
        async def book() -> None: ...

        @book.cancel
        async def _() -> None: ...

        for name, call, values in (
            ("permits", lambda value: Semaphore("a", permits=value, on=client), ("2", None, nan, 0)),
            ("maxsize", lambda value: Queue("a", maxsize=value, on=client), ("2", None, nan, 0)),
            ("max_attempts", lambda value: Queue("a", max_attempts=value, on=client), ("2", nan, 0)),
            ("parties", lambda value: Barrier("a", parties=value, on=client), ("2", None, nan, 0, inf, 1 << 64)),
            ("count", lambda value: Latch("a", count=value, on=client), ("2", None, nan, 0, inf, 1 << 64)),
            ("timeout", lambda value: coordinator.begin(timeout=value), ("2", None, nan)),
        ):
            for value in values:
                with pytest.raises(BadRequest, match=f"{name} must be"):
                    call(value)
        with pytest.raises(BadRequest, match=r"timeout must be between .* and 30 days"):
            async with coordinator, coordinator.begin(timeout=inf):
                await book()


async def test_an_infinite_limit_is_no_limit(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client, Semaphore("a", permits=inf, on=client):
        (holder,) = (await client.range(prefix=prefix_of("semaphore", "a"))).items
        await Queue("a", maxsize=inf, on=client).put("job")

    assert json.loads(holder.value)["permits"] > 1 << 30
