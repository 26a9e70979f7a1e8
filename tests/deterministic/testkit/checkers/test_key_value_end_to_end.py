"""The service's own state machine in the simulator of the cores: its clients' histories, checked by the model of the service.

The engine's worlds fail in every way that the simulator knows; the machine is the one that production runs.
"""

from collections.abc import Callable, Iterator
from random import Random

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.decoding import decode_delete, decode_get, decode_put, decode_range, decode_swap, decode_transaction
from quorate.protocols.core import Entry, StateMachine
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorded_client import (
    encode_comparison,
    encode_delete_result,
    encode_item,
    encode_operation,
    encode_range_result,
    encode_txn_result,
)
from quorate.testkit.checkers.verdict import Validity, Verdict
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.world.application import ClientOperation
from tests.support.cluster.commands import decode
from tests.support.testkit.simulation_recorder import SimulationRecorder

SEEDS = 12
EVENTS = 4_000
KEYS = ("a", "b", "c")
DECODERS: dict[str, Callable[[bytes], object]] = {
    "put": lambda payload: decode_put(payload).revision,
    "get": lambda payload: encode_item(decode_get(payload).item),
    "delete": lambda payload: encode_delete_result(decode_delete(payload)),
    "cas": lambda payload: tuple(decode_swap(payload)[:2]),
    "cas_revision": lambda payload: tuple(decode_swap(payload)[:2]),
    "range": lambda payload: encode_range_result(decode_range(payload)),
    "txn": lambda payload: encode_txn_result(decode_transaction(payload)),
}


class Service(KeyValueMachine):
    """The simulator's disk holds an image as a function and reads it for every node that asks; a node's holds the bytes, written once."""

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        image = tuple(super().freeze()())
        return lambda: iter(image)


class KeyValues:
    """Clients that use all of the service, except leases."""

    def __init__(self, machine: Callable[[], StateMachine] = Service) -> None:
        self._machine = machine
        self._count = 0
        self._values = dict.fromkeys(KEYS, b"")

    def machine(self) -> StateMachine:
        return self._machine()

    def write(self, rng: Random, process: int) -> ClientOperation:
        key = rng.choice(KEYS)
        name, expected = key.encode(), self._values[key]
        self._count += 1
        value = self._values[key] = b"%d" % self._count
        match rng.randrange(6):
            case 0:
                return ClientOperation("delete", key, None, commands.encode(commands.delete(name)))
            case 1:
                return ClientOperation("cas", key, (expected, value), commands.encode(commands.compare_and_swap(name, expected, value)))
            case 2:
                revision = rng.randrange(self._count)
                return ClientOperation(
                    "cas_revision", key, (revision, value), commands.encode(commands.compare_and_swap(name, revision, value))
                )
            case 3:
                comparisons = [commands.compare(name, commands.Target.VERSION, commands.Relation.GREATER, 0)]
                then = [commands.put(rng.choice(KEYS).encode(), value), commands.get(name)]
                otherwise = [commands.put(name, value), commands.range(b"a", b"c")]
                argument = (
                    tuple(map(encode_comparison, comparisons)),
                    tuple(map(encode_operation, then)),
                    tuple(map(encode_operation, otherwise)),
                )
                return ClientOperation("txn", None, argument, commands.encode(commands.transaction(comparisons, then, otherwise)))
            case _:
                return ClientOperation("put", key, value, commands.encode(commands.put(name, value)))

    def read(self, rng: Random, process: int) -> ClientOperation:
        if rng.random() < 0.2:
            return ClientOperation("range", None, (b"a", b"c", 0), commands.encode(commands.range(b"a", b"c")), writes=False)
        key = rng.choice(KEYS)
        return ClientOperation("get", key, None, commands.encode(commands.get(key.encode())), writes=False)

    def result(self, call: ClientOperation, payload: bytes) -> object:
        return DECODERS[call.function](payload)


def verdict_of(seed: int, application: KeyValues) -> Verdict:
    recording = SimulationRecorder()
    result = Campaign(RAFT, seed, application=application, observer=recording).run(EVENTS, liveness=False)
    assert result.violation is None, result.violation
    return check(recording.history({"seed": seed}), "kv")


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_the_service_on_a_correct_engine_gives_histories_that_are_accepted(seed: int) -> None:
    assert Validity.VALID is verdict_of(seed, KeyValues()).answer


class ServesStaleReads(Service):
    """Queries see the state without the last write: what a cache in front of the machine would do."""

    def __init__(self) -> None:
        super().__init__()
        self._before = KeyValueMachine()
        self._last: Entry | None = None

    def apply(self, entry: Entry) -> bytes:
        if self._last is not None:
            self._before.apply(self._last)
        self._last = entry
        return super().apply(entry)

    def query(self, query: bytes) -> bytes:
        return self._before.query(query)


class SwapsWithoutComparing(Service):
    """A compare-and-swap that puts whatever it was given."""

    def apply(self, entry: Entry) -> bytes:
        match decode(entry.data):
            case [codes.SWAP, key, _, bytes(value), *_]:
                data = commands.encode(commands.compare_and_swap(key, self._current(key), value))
                entry = Entry(entry.index, entry.term, entry.origin, entry.kind, data)
        return super().apply(entry)

    def _current(self, key: bytes) -> bytes | None:
        found = decode_get(self.query(commands.encode(commands.get(key)))).item
        return None if found is None else found.value


@pytest.mark.full
@pytest.mark.parametrize("machine", [ServesStaleReads, SwapsWithoutComparing])
@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_a_service_that_lacks_a_safeguard_gives_histories_that_are_refused(machine: type[Service]) -> None:
    """The engine is correct and the nodes agree, so only the client history reveals the bug."""
    assert Validity.INVALID in [verdict_of(seed, KeyValues(machine)).answer for seed in range(4)]
