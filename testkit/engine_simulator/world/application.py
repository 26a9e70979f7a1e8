"""The replicated state machine of a world and its clients' operations: small built-in ones, and the interface for others.

Every written value is unique, so a read shows which write it saw."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Protocol

from quorate.protocols.core import Entry, StateMachine


@dataclass(frozen=True, slots=True)
class Call:
    """One client's operation, as histories record it and as the state machine's bytes."""

    function: str
    key: str | None
    argument: object
    payload: bytes
    writes: bool = True
    """Whether it needs the log; else `payload` is a query."""


class Application(Protocol):
    """A state machine and the operations of its clients. Other layers supply their own."""

    def machine(self) -> StateMachine:
        """An empty one."""

    def write(self, rng: Random, process: int) -> Call:
        """An operation that may change the state."""

    def read(self, rng: Random, process: int) -> Call: ...

    def result(self, call: Call, payload: bytes) -> object:
        """What the machine's answer to the call means, as a history records it."""


KEYS = ("x", "y", "z")
"""Few, so that clients use the same keys."""

_TRUE, _FALSE = b"1", b"0"
_END = b"end\n"


class RegisterMachine:
    """Keys and their values: `w key value`, `c key old new`, `a key value` appends, `r key` reads; several, joined by `;`, at once.

    A query is any number of `r key`. Answers are joined in the same way: values, 1 or 0 for a comparison, nothing for a write, ? for
    what is none of these.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, entry: Entry) -> bytes:
        return b";".join([self._carry_out(act) for act in entry.data.split(b";")])

    def _carry_out(self, act: bytes) -> bytes:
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
            raise ValueError(f"the snapshot of the registers ends early: {data[-20:]!r}")
        self.values = {key: value for key, _, value in (line.partition(b" ") for line in data.removesuffix(_END).splitlines())}


class Registers:
    """Clients of a RegisterMachine that read, write, and compare and swap: good for the models `register` and `cas`."""

    def __init__(self, cas: float = 0.3) -> None:
        self._cas = cas
        """The share of the writes that compare first."""
        self._count = 0
        self._latest: dict[str, int] = {}
        """Per key the value written last: what comparisons expect, or some of them would never succeed."""

    def machine(self) -> StateMachine:
        return RegisterMachine()

    def write(self, rng: Random, process: int) -> Call:
        key = rng.choice(KEYS)
        expected = self._latest.get(key, 0)
        self._count += 1
        value = self._latest[key] = self._count
        if expected and rng.random() < self._cas:
            return Call("cas", key, (expected, value), b"c %b %d %d" % (key.encode(), expected, value))
        return Call("write", key, value, b"w %b %d" % (key.encode(), value))

    def read(self, rng: Random, process: int) -> Call:
        key = rng.choice(KEYS)
        return Call("read", key, None, b"r " + key.encode(), writes=False)

    def result(self, call: Call, payload: bytes) -> object:
        match call.function:
            case "read":
                return int(payload) if payload else None
            case "cas":
                return payload == _TRUE
            case _:
                return None
