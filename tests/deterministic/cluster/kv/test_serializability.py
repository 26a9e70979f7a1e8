"""Transactions over several stores, interleaved by a seed and checked as list-append histories.

Callers die between any two steps, commands are duplicated or delayed, and stores are replaced by their snapshots.
"""

from collections.abc import Iterator
from itertools import count
from random import Random

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.locks import Rules
from quorate.cluster.kv_api import codes, commands, decoding
from quorate.cluster.kv_api.commands import Operation, encode
from quorate.cluster.kv_api.results import KeyValue, SwapResult
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity, Verdict
from tests.deterministic.cluster.kv.keyvalues import World, copied

STORES, KEYS, CALLERS, STEPS = 2, 2, 6, 1_500
SEEDS = range(30)

Steps = Iterator[None]
"""The steps of one caller. Other callers run between any two steps."""


class Cluster:
    """Some stores and the callers that use them."""

    def __init__(self, seed: int, rules: Rules) -> None:
        self.rng = Random(seed)
        self.stores = [World(KeyValueMachine(rules)) for _ in range(STORES)]
        self.recorder = Recorder(now_ns=count().__next__, model="list-append")
        self.numbers = count(1)
        self.undecided: dict[str, list[int]] = {}
        """For each transaction whose caller died, the stores that it asked to prepare."""
        self.late: list[tuple[int, Operation]] = []
        """Prepare commands that are still in flight when their transaction has ended."""
        self.committed = 0
        self.is_on = True

    def run(self) -> Verdict:
        callers = [self.caller() for _ in range(CALLERS)]
        for _ in range(STEPS):
            next(self.rng.choice(callers))
            if self.rng.random() < 0.01:
                store = self.rng.choice(self.stores)
                store.machine = copied(store.machine) if type(store.machine._rules) is Rules else store.machine
            if self.late and self.rng.random() < 0.1:
                number, operation = self.late.pop()
                self.stores[number].apply(operation)
        self.is_on = False
        for caller in callers:
            for _ in caller:
                pass
        for number, operation in self.late:
            self.stores[number].apply(operation)
        return check(self.recorder.history(), "list-append")

    def caller(self) -> Steps:
        while self.is_on or self.undecided:
            if self.undecided and self.rng.random() < 0.5:
                yield from self.roll_back_one()
            elif self.rng.random() < 0.2:
                yield from self.append()
            elif self.is_on:
                yield from self.transaction()
            yield

    @property
    def left(self) -> int:
        """Branches that are still prepared."""
        return sum(len(store.machine.store.locks.branches) for store in self.stores)

    def do(self, store: int, operation: Operation) -> object:
        """Applies a command, sometimes twice, in which case both results must be equal."""
        answer = self.stores[store].do(operation)
        if operation[0] in (codes.PREPARE, codes.FINISH) and self.rng.random() < 0.2 and not isinstance(answer, type):
            assert answer == self.stores[store].do(operation)
        return answer

    def read(self, store: int, key: bytes) -> KeyValue | None:
        return decoding.decode_get(self.stores[store].machine.query(encode(commands.get(key)))).item

    def append(self) -> Steps:
        """One plain write."""
        process, number = self.recorder.client(), next(self.numbers)
        store, key = self.rng.randrange(STORES), b"%d" % self.rng.randrange(KEYS)
        process.invoke("txn", None, (("append", f"{store}/{key.decode()}", number),))
        item = self.read(store, key)
        yield
        old = b"" if item is None else item.value
        swap = self.do(store, commands.compare_and_swap(key, item.mod_revision if item else None, old + b" %d" % number))
        if isinstance(swap, SwapResult) and swap.succeeded:
            process.ok((("append", f"{store}/{key.decode()}", number),))
        else:
            process.fail()

    def transaction(self) -> Steps:
        """Read some keys, append to some of them, prepare all stores, decide, and finish them."""
        rng, process, began = self.rng, self.recorder.client(), next(self.numbers)
        id = f"t{began}"
        places = rng.sample([(store, b"%d" % key) for store in range(STORES) for key in range(KEYS)], rng.randint(1, 3))
        steps = [("append" if rng.random() < 0.5 else "r", place, next(self.numbers)) for place in places]
        asked = tuple((kind, f"{store}/{key.decode()}", number if kind == "append" else None) for kind, (store, key), number in steps)
        process.invoke("txn", None, asked)
        reads: dict[int, list[commands.KeyRead]] = {}
        writes: dict[int, list[commands.Write]] = {}
        answers: list[object] = []
        for kind, (store, key), number in steps:
            item = self.read(store, key)
            old = b"" if item is None else item.value
            reads.setdefault(store, []).append((key, item.mod_revision if item else 0))
            if kind == "append":
                writes.setdefault(store, []).append((key, old + b" %d" % number, 0))
            answers.append((kind, f"{store}/{key.decode()}", number if kind == "append" else tuple(map(int, old.split()))))
            yield
        prepares = {store: commands.prepare(id, began, reads[store], [], writes.get(store, [])) for store in reads}
        votes = []
        for store, prepare in prepares.items():
            if rng.random() < 0.03:
                self.undecided[id] = list(reads)
                self.late.append((store, prepare))
                process.fail()  # only roll_back_one can decide it now
                return
            votes.append(self.do(store, prepare) is None)
            yield
        for store in rng.sample(list(reads), len(reads)):
            self.do(store, commands.finish(id, began, commit=all(votes)))
            yield
        if all(votes):
            self.committed += 1
            process.ok(tuple(answers))
        else:
            process.fail()

    def roll_back_one(self) -> Steps:
        """Rolls back the transaction of a dead caller, as the coordinator does."""
        id, stores = self.undecided.popitem()
        for store in stores:
            self.do(store, commands.finish(id, int(id[1:]), commit=False))
            yield


class WithoutValidation(Rules):
    def validates_reads(self) -> bool:
        return False


class WithoutLocks(Rules):
    def locks(self) -> bool:
        return False


class WithoutMemory(Rules):
    def remembers_rollbacks(self) -> bool:
        return False


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", SEEDS)
def test_transactions_over_several_stores_are_strictly_serializable(seed: int) -> None:
    cluster = Cluster(seed, Rules())

    verdict = cluster.run()
    assert verdict.answer is Validity.VALID, verdict
    assert cluster.left == 0
    assert cluster.committed > 50


@pytest.mark.full
@pytest.mark.parametrize("rules", [WithoutValidation(), WithoutLocks()], ids=lambda rules: type(rules).__name__)
def test_without_one_of_the_rules_some_order_of_steps_is_not_serializable(rules: Rules) -> None:
    answers = [Cluster(seed, rules).run().answer for seed in SEEDS]

    assert Validity.INVALID in answers


def test_without_rollback_records_late_prepares_leak_locks() -> None:
    cluster = Cluster(SEEDS[0], WithoutMemory())
    cluster.run()

    assert cluster.left > 0
