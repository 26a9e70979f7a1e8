"""Extended transactions, selections and sliced reads give the results of a naive model, for seeded random requests."""

from collections.abc import Callable, Generator
from typing import Any

import pytest

from quorate.cluster.kv import drafts, history, selection, store, work
from quorate.cluster.kv.reads import Branch, Selected, read_in_slices
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import encode
from quorate.cluster.kv_api.decoding import decode_range, decode_transaction, error_of
from quorate.cluster.kv_api.limits import Refusal
from quorate.cluster.kv_api.results import KeyValue, RangeResult, TxnResult
from tests.contracts.machine import image
from tests.deterministic.cluster.kv.extended_model import LEASES, Model, Requests, Step
from tests.deterministic.cluster.kv.keyvalues import World, copied

SEEDS = [1, 2, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(3, 40))]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a dozen keys span several batches, index chunks and history segments, and makes a sliced read pause at every opportunity."""
    monkeypatch.setattr(selection, "BATCH_KEYS", 2)
    monkeypatch.setattr(selection, "BATCH_BYTES", 400)
    monkeypatch.setattr(work, "STEP_EFFORT", 1)
    monkeypatch.setattr(work, "BATCH_KEYS", 2)
    monkeypatch.setattr(drafts, "BULK_KEYS", 2)
    monkeypatch.setattr("quorate.cluster.kv.index.CHUNK_KEYS_MAX", 3)
    for module in history, store:
        monkeypatch.setattr(module, "SEGMENT_EVENTS", 7)


class Run:
    """A state machine and a model that receive the same requests."""

    def __init__(self, seed: int) -> None:
        self.world, self.model = World(), Model()
        self.requests = Requests(seed, self.model)
        for id in LEASES:
            self.world.apply(commands.lease_grant(60_000, id=id))

    def write(self) -> None:
        transaction = self.requests.transaction(writes=True)
        assert self.model.run(transaction) == decoded(decode_transaction, self.world.apply(transaction)), transaction
        if self.requests.random.random() < 0.03:
            self.model.compacted = self.requests.random.randint(self.model.compacted, self.model.revision)
            self.world.apply(commands.compact(self.model.compacted))


def decoded(decode: Callable[[bytes], object], result: bytes) -> object:
    error = error_of(result)
    return decode(result) if error is None else type(error)


def as_selected(result: Any) -> Any:
    """Returns a result of the model or of a sliced read in a form in which the two can be compared."""
    if isinstance(result, (TxnResult, Branch)):
        return result.succeeded, list(map(as_selected, result.results))
    if isinstance(result, Selected):
        return result.total, result.more, [KeyValue(key, *store.fields(record)) for key, record in result.pairs]
    return (result.total, result.more, list(result.items)) if isinstance(result, RangeResult) else result


def with_values(operation: Step) -> Step:
    if operation[0] == codes.SELECT:
        return *operation[:5], operation[5] & ~codes.KEYS_ONLY, *operation[6:]
    return *operation[:2], *(list(map(with_values, branch)) for branch in operation[2:])


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", SEEDS)
def test_transactions_and_selections_agree_with_the_model_also_after_a_restore(seed: int) -> None:
    run = Run(seed)
    for step in range(400):
        run.write()
        query = run.requests.selection()
        assert run.model.run(query) == decoded(decode_range, run.world.machine.query(encode(query))), query
        if step % 50 == 49:
            restored = copied(run.world.machine)
            assert image(run.world.machine) == image(restored)
            run.world.machine = restored


@pytest.mark.parametrize("seed", SEEDS)
def test_a_sliced_read_sees_the_state_of_its_first_step_whatever_is_written_or_compacted_meanwhile(seed: int) -> None:
    run = Run(seed)
    running: dict[Generator[None, None, Selected | Branch], tuple[Step, object]] = {}
    for step in range(500):
        operation = run.requests.selection() if step % 2 else run.requests.transaction(writes=False)
        running[read_in_slices(run.world.machine.store, operation, 1 << 30)] = operation, run.model.run(with_values(operation))
        for read, (asked, expected) in list(running.items()):
            try:
                next(read)
                continue
            except StopIteration as finished:
                actual = finished.value
            except Refusal as refusal:
                actual = type(error_of(refusal.result))
            assert as_selected(expected) == as_selected(actual), asked
            del running[read]
        run.write()
    for read in running:
        read.close()
    assert [] == run.world.machine.store.views
