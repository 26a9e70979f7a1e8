"""The list-append workload for worlds of the engine simulator."""

from random import Random

from quorate.protocols.core import StateMachine
from quorate.testkit.engine_simulator.world.application import KEYS, ClientOperation, RegisterMachine


class Lists:
    """Clients whose transactions append to lists and read them: good for the model `list-append`.

    An argument is a tuple of (append, key, value) and (r, key, None); a result is the same with what was read.
    """

    ACTS_MAX = 4
    APPENDS_MAX = 40
    """After this many appends, a new list replaces the key's list, because every read carries the whole list."""

    def __init__(self) -> None:
        self._count = 0

    def machine(self) -> StateMachine:
        return RegisterMachine()

    def write(self, rng: Random, process: int) -> ClientOperation:
        return self._call(rng, rng.randint(1, self.ACTS_MAX), appends=True)

    def read(self, rng: Random, process: int) -> ClientOperation:
        return self._call(rng, rng.randint(1, self.ACTS_MAX), appends=False)

    def _call(self, rng: Random, count: int, *, appends: bool) -> ClientOperation:
        acts: list[tuple[str, str, int | None]] = []
        for at in range(count):
            key = f"{rng.choice(KEYS)}{self._count // (self.APPENDS_MAX * len(KEYS))}"
            if appends and (not at or rng.random() < 0.5):
                self._count += 1
                acts.append(("append", key, self._count))
            else:
                acts.append(("r", key, None))
        payload = ";".join(f"r {key}" if value is None else f"a {key} {value}" for _, key, value in acts)
        return ClientOperation("txn", None, tuple(acts), payload.encode(), writes=appends)

    def result(self, call: ClientOperation, payload: bytes) -> object:
        assert isinstance(call.argument, tuple), call
        reported = []
        for (function, key, value), answer in zip(call.argument, payload.split(b";"), strict=True):
            read = tuple(int(part) for part in answer.split(b",")) if answer else ()
            reported.append((function, key, read if function == "r" else value))
        return tuple(reported)
