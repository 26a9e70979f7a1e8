"""The application in a simulator run, which consists of a replicated state machine and its clients' operations.

This module defines the interface for applications and a small built-in application. Every value that the built-in application writes is
unique, so each read identifies the write that it observed.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Protocol

from quorate.protocols.core import Entry, StateMachine


@dataclass(frozen=True, slots=True)
class ClientOperation:
    """One client operation in two forms: the fields that a history records, and the bytes that the state machine receives."""

    function: str
    key: str | None
    argument: object
    payload: bytes
    writes: bool = True
    """True if the operation goes through the log. Otherwise `payload` is a query."""


class Application(Protocol):
    """A state machine and the operations of its clients. Other layers supply their own implementations."""

    def machine(self) -> StateMachine:
        """Returns an empty state machine."""

    def write(self, rng: Random, process: int) -> ClientOperation:
        """Returns a random operation that may change the state."""

    def read(self, rng: Random, process: int) -> ClientOperation: ...

    def result(self, call: ClientOperation, payload: bytes) -> object:
        """Decodes the state machine's response to `call` into the value that a history records."""


KEYS = ("x", "y", "z")
"""The keys of the registers. There are only a few, so that clients contend for them."""

_TRUE, _FALSE = b"1", b"0"
_END = b"end\n"


class RegisterMachine:
    """A key-value state machine.

    The operations are `w key value` (write), `c key old new` (compare and swap), `a key value` (append) and `r key` (read). Operations that
    are joined by `;` are applied atomically. A query consists of any number of reads.

    The results are also joined by `;`. A read returns the value, a compare-and-swap returns 1 or 0, a write returns nothing, and an invalid
    operation returns `?`.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, entry: Entry) -> bytes:
        return b";".join([self._execute(act) for act in entry.data.split(b";")])

    def _execute(self, act: bytes) -> bytes:
        values = self.values
        match act.split(b" "):
            case [b"r", key]:
                return values.get(key, b"")
            case [b"w", key, value]:
                values[key] = value
            case [b"a", key, value]:
                values[key] = b"%b,%b" % (values[key], value) if key in values else value
            case [b"c", key, old, new]:
                if values.get(key, b"") != old:
                    return _FALSE
                values[key] = new
                return _TRUE
            case _:
                return b"?"
        return b""

    def query(self, query: bytes) -> bytes:
        return b";".join([self.values.get(act[2:], b"") for act in query.split(b";")])

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        return ()

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        values = dict(self.values)

        def encode() -> Iterator[bytes]:
            yield from (b"%b %b\n" % (key, values[key]) for key in sorted(values))
            yield _END

        return encode

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        data = b"".join(chunks)
        yield
        if not data.endswith(_END):
            raise ValueError(f"the register snapshot is truncated; it ends with {data[-20:]!r}")
        self.values = {key: value for key, _, value in (line.partition(b" ") for line in data.removesuffix(_END).splitlines())}


class Registers:
    """A workload of reads, writes and compare-and-swap operations on a `RegisterMachine`. It suits the `register` and `cas` models."""

    def __init__(self, cas: float = 0.3) -> None:
        self._cas = cas
        """The fraction of writes that are compare-and-swap operations."""
        self._count = 0
        self._latest: dict[str, int] = {}
        """The last value written to each key. Compare-and-swap operations use it as their expected value, so that they have a chance to
        succeed.
        """

    def machine(self) -> StateMachine:
        return RegisterMachine()

    def write(self, rng: Random, process: int) -> ClientOperation:
        key = rng.choice(KEYS)
        expected = self._latest.get(key, 0)
        self._count += 1
        value = self._latest[key] = self._count
        if expected and rng.random() < self._cas:
            return ClientOperation("cas", key, (expected, value), b"c %b %d %d" % (key.encode(), expected, value))
        return ClientOperation("write", key, value, b"w %b %d" % (key.encode(), value))

    def read(self, rng: Random, process: int) -> ClientOperation:
        key = rng.choice(KEYS)
        return ClientOperation("read", key, None, b"r " + key.encode(), writes=False)

    def result(self, call: ClientOperation, payload: bytes) -> object:
        match call.function:
            case "read":
                return int(payload) if payload else None
            case "cas":
                return payload == _TRUE
            case _:
                return None
