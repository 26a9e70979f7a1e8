"""Queues of distinct values: the checker agrees with the plain specification, and it decides long queues in few steps."""

from collections import Counter, deque
from dataclasses import replace
from itertools import count as numbers
from random import Random

import pytest

from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.history import History, Outcome
from quorate.testkit.checkers.linearizability import check_linearizable
from quorate.testkit.checkers.models.queue import Queue
from quorate.testkit.checkers.models.queue_states import OrderedQueue
from quorate.testkit.checkers.verdict import Budget, Validity
from tests.deterministic.testkit.checkers.operations import at, did, line
from tests.deterministic.testkit.checkers.oracle import generate, spoil

SEEDS = 1500
DEPTH = 100
BUDGET = Budget(600, 200_000)


class PlainQueue(Queue):
    def initial(self, operations, facts):
        return OrderedQueue(facts["initial"])


def queue_history(rng, enqueue_share, initial=(), **options):
    """Generates a valid history. `enqueue_share` maps the length of the queue to the probability of an enqueue."""
    queue, values = deque(initial), numbers()

    def ask(rng):
        return ("enqueue", None, next(values)) if rng.random() < enqueue_share(len(queue)) else ("dequeue", None, None)

    def answer(asked, process):
        if asked[0] == "enqueue":
            return queue.append(asked[2])
        return queue.popleft() if queue else None

    return generate(rng, ask, answer, facts={"initial": initial}, **options)


def long_queue_history(seed, unknown):
    """The queue alternately grows to DEPTH values and drains."""
    share = 0.8

    def enqueue_share(length):
        nonlocal share
        share = 0.2 if length >= DEPTH else share if length else 0.8
        return share

    return queue_history(Random(seed), enqueue_share, count=1000, clients=8, unknown=unknown, failed=0.02)


@pytest.mark.parametrize("unknown", [0, 0.15])
def test_the_checker_agrees_with_the_plain_specification(unknown):
    answers = Counter()
    for seed in range(SEEDS):
        rng = Random(seed)
        initial = ("a", "b")[: rng.randrange(3)]
        history = queue_history(rng, lambda _: 0.5, initial, count=rng.randint(4, 12), clients=4, unknown=unknown, failed=0.05)
        assert Validity.VALID is check(history, "queue").answer, seed
        spoiled = spoil(rng, history)
        expected = check_linearizable(spoiled, PlainQueue()).answer
        assert expected is check(spoiled, "queue").answer, seed
        answers[expected] += 1

    assert min(answers[Validity.VALID], answers[Validity.INVALID]) > SEEDS // 10, answers


@pytest.mark.parametrize("unknown", [0, 0.05])
@pytest.mark.parametrize("seed", range(2))
def test_a_long_queue_is_accepted(seed, unknown):
    assert Validity.VALID is check_linearizable(long_queue_history(seed, unknown), Queue(), BUDGET).answer


@pytest.mark.parametrize("unknown", [0, 0.05])
@pytest.mark.parametrize("fault", ["duplicated", "invented", "reordered", "empty"])
def test_a_fault_in_a_long_queue_is_detected(fault, unknown):
    history = long_queue_history(0, unknown)
    operations = list(history.operations)
    dequeues = [index for index, each in enumerate(operations) if each.outcome is Outcome.OK and each.result is not None]
    first, second = dequeues[DEPTH // 2], dequeues[DEPTH]
    early, late = operations[first].result, operations[second].result
    results = {"duplicated": (early, early), "invented": (early, -1), "reordered": (late, early), "empty": (None, late)}[fault]
    for index, result in zip((first, second), results):
        operations[index] = replace(operations[index], result=result)

    assert Validity.INVALID is check_linearizable(replace(history, operations=tuple(operations)), Queue(), BUDGET).answer


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([("dequeue", None, 1), ("enqueue", 1), ("dequeue", None, 1)], "1 was enqueued only later (process 0, line 2)."),
        ([("enqueue", 1), ("dequeue", None), ("dequeue", None, 1)], "1 was enqueued earlier and dequeued only later"),
        ([("enqueue", 1), ("enqueue", 2), ("dequeue", None, 2), ("dequeue", None, 1)], "1 was enqueued earlier and dequeued only later"),
    ],
)
def test_an_explanation_names_the_later_operation_that_proves_the_fault(steps, expected):
    history = line(*(did(0, function, "q", *rest) for function, *rest in steps))

    assert f"but {expected}" in check(history, "queue").findings[0].why


def test_the_time_limit_also_ends_the_search_for_a_short_explanation():
    class CountingQueue(Queue):
        steps = 0

        def step(self, state, operation):
            self.steps += 1
            return super().step(state, operation)

    pairs = [(did(0, "enqueue", "q", value), did(0, "dequeue", "q", None, value)) for value in range(50)]
    lost = line(*(each for pair in pairs for each in pair), did(0, "enqueue", "q", 50), did(0, "dequeue", "q", None))
    patient, late = CountingQueue(), CountingQueue()

    assert Validity.INVALID is check_linearizable(lost, patient, Budget(1), now_ms=lambda: 0).answer
    assert Validity.INVALID is check_linearizable(lost, late, Budget(1), now_ms=numbers(step=2000).__next__).answer
    assert late.steps < patient.steps / 2


def test_an_explanation_says_that_concurrent_enqueues_have_no_order():
    enqueues = at(did(1, "enqueue", "q", 1), 0, 2), at(did(2, "enqueue", "q", 2), 1, 3), at(did(1, "enqueue", "q", 3), 4, 5)
    unanswered = at(did(3, "dequeue", "q", None), 6, None)
    [finding] = check(History((*enqueues, unanswered, at(did(2, "dequeue", "q", None, 3), 7, 8))), "queue").findings

    state = "holds 1, 2, 3 (concurrent enqueues in any order), of which up to 1 may have been dequeued without a response"
    assert f"{state}, which rules out the next operation: process 2 dequeued 3" in finding.why
