"""Counts what operations cost a backend, and checks that the cost does not grow with the number of participants."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from unittest.mock import patch

import msgpack

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api.codes import LEASE_CHECKPOINT
from quorate.cluster.wire.dispatch import RESPONSE
from quorate.cluster.wire.rpc import ServerConnection
from quorate.primitives.backends.memory import MemoryStore, MemoryWatch

CROWDS = 100, 1_000
GROWTH_MAX = 1.5
HEARTBEATS = {"keep_alive", "ping", "status", "status_of"}
"""A client sends these at a fixed rate, so their number measures how long the test took and not what it did."""


@dataclass
class Cost:
    requests: float = 0
    bytes: float = 0
    """In both directions."""
    entries: float = 0
    """Log entries, or the backend's closest equivalent."""

    def __sub__(self, other: Cost) -> Cost:
        return Cost(self.requests - other.requests, self.bytes - other.bytes, self.entries - other.entries)

    def per(self, count: int) -> Cost:
        return Cost(self.requests / count, self.bytes / count, self.entries / count)


Meter = Callable[[], Awaitable[Cost]]
"""Returns the running totals of a backend. A world of the contract suites has one as its method `cost`."""


def assert_no_growth(small: Cost, large: Cost) -> None:
    """Both costs are per operation."""
    assert small.requests and small.bytes, f"the meter has counted nothing: {small}"
    grown = [each.name for each in fields(Cost) if getattr(large, each.name) > GROWTH_MAX * getattr(small, each.name)]
    assert not grown, f"{grown} per operation grow with the crowd: {small} among {CROWDS[0]}, {large} among {CROWDS[1]}"


async def assert_constant_cost(measure: Callable[[int], Awaitable[Cost]]) -> None:
    """`measure(count)` returns the cost per operation with that many participants."""
    assert_no_growth(*[await measure(count) for count in CROWDS])


def meter_of(total: Cost) -> Meter:
    async def read() -> Cost:
        return replace(total)

    return read


@contextmanager
def _observing(owner: type, name: str, observe: Callable[..., None]) -> Iterator[None]:
    """Calls `observe` with the arguments before each call of the method."""
    original = getattr(owner, name)

    def observed(*args, **kwargs):
        observe(*args, **kwargs)
        return original(*args, **kwargs)

    with patch.object(owner, name, observed):
        yield


@contextmanager
def counting_on_nodes() -> Iterator[Cost]:
    """The running totals of the nodes in this process, real or simulated. Enter it before they start. Each replica counts an entry."""
    total = Cost()
    heartbeats: set[tuple[int, int]] = set()

    def on_request(connection: ServerConnection, frame: list) -> None:
        if frame[2] in HEARTBEATS:
            heartbeats.add((id(connection), frame[1]))
        else:
            heartbeats.discard((id(connection), frame[1]))
            total.requests += 1
            total.bytes += len(msgpack.packb(frame))

    def on_send(connection: ServerConnection, data: bytes) -> None:
        frames = msgpack.Unpacker(strict_map_key=False)
        frames.feed(data)
        kind, number, *_ = next(frames)
        if kind != RESPONSE or (id(connection), number) not in heartbeats:
            total.bytes += len(data)

    def on_apply(_: KeyValueMachine, entry) -> None:
        if entry.data[1] != LEASE_CHECKPOINT:  # Like heartbeats, checkpoints follow the clock.
            total.entries += 1

    with (
        _observing(ServerConnection, "_on_frame", on_request),
        _observing(ServerConnection, "send", on_send),
        _observing(KeyValueMachine, "start_command", on_apply),
    ):
        yield total


@contextmanager
def counting_in_memory() -> Iterator[Cost]:
    """The running totals of every InMemoryBackend in this process: what would be sent to a cluster and received from it."""
    total = Cost()
    apply, query = KeyValueMachine.apply, KeyValueMachine.query

    def count(request: bytes, reply: bytes) -> bytes:
        total.requests += 1
        total.bytes += len(request) + len(reply)
        return reply

    def counted_apply(machine: KeyValueMachine, entry) -> bytes:
        total.entries += 1
        return count(entry.data, apply(machine, entry))

    def on_batch(_: MemoryWatch, watcher, batch) -> None:
        total.bytes += len(batch.encoded(False))

    with (
        patch.object(KeyValueMachine, "apply", counted_apply),
        patch.object(KeyValueMachine, "query", lambda machine, data: count(data, query(machine, data))),
        _observing(MemoryStore, "watch", lambda *_, **__: count(b"", b"")),
        _observing(MemoryStore, "call", lambda *_, **__: count(b"", b"")),
        _observing(MemoryWatch, "deliver", on_batch),
    ):
        yield total
