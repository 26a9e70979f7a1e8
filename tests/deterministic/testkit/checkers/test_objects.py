"""Locks, semaphores, counters and queues: against every permutation, and with planted anomalies."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation
from quorate.testkit.checkers.linearizability import check_linearizable
from quorate.testkit.checkers.models import MODELS
from quorate.testkit.checkers.verdict import Budget, Validity
from tests.deterministic.testkit.checkers.operations import at, did, failed, line
from tests.deterministic.testkit.checkers.oracle import Asked, explained, generate, spoil

SEEDS = 1200
PERMITS = 2
FACTS: dict[str, object] = {"permits": PERMITS}


class LockObject:
    def __init__(self) -> None:
        self.owner: int | None = None
        self.token = 0

    def answer(self, asked: Asked, process: int) -> object:
        if asked[0] == "release":
            is_mine = self.owner == process
            self.owner = None if is_mine else self.owner
            return is_mine
        if self.owner is not None:
            return False
        self.owner, self.token = process, self.token + 1
        return self.token


class SemaphoreObject:
    def __init__(self) -> None:
        self.owners: list[int] = []

    def answer(self, asked: Asked, process: int) -> object:
        if asked[0] == "release":
            if process not in self.owners:
                return False
            self.owners.remove(process)
            return True
        if len(self.owners) == PERMITS:
            return False
        self.owners.append(process)
        return True


class CounterObject:
    def __init__(self) -> None:
        self.value = 0

    def answer(self, asked: Asked, process: int) -> object:
        match asked:
            case ("increment", _, _):
                self.value += 1
                return None
            case ("add", _, int(amount)):
                self.value += amount
        return self.value


class QueueObject:
    def __init__(self) -> None:
        self.values: list[object] = []

    def answer(self, asked: Asked, process: int) -> object:
        if asked[0] == "enqueue":
            self.values.append(asked[2])
            return None
        return self.values.pop(0) if self.values else None


def ask_lock(rng: Random) -> Asked:
    return rng.choice(["acquire", "acquire", "release"]), "l", None


def ask_semaphore(rng: Random) -> Asked:
    return rng.choice(["acquire", "acquire", "release"]), "s", None


def ask_counter(rng: Random) -> Asked:
    function = rng.choice(["increment", "add", "read", "read"])
    return function, None, rng.choice([-1, 2]) if function == "add" else None


def ask_queue(rng: Random) -> Asked:
    return ("enqueue", None, rng.randrange(1, 4)) if rng.random() < 0.45 else ("dequeue", None, None)


Object = LockObject | SemaphoreObject | CounterObject | QueueObject
OBJECTS: dict[str, tuple[Callable[[Random], Asked], type[Object]]] = {
    "lock": (ask_lock, LockObject),
    "semaphore": (ask_semaphore, SemaphoreObject),
    "counter": (ask_counter, CounterObject),
    "queue": (ask_queue, QueueObject),
}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("name", OBJECTS)
def test_the_checker_agrees_with_every_permutation(name: str) -> None:
    model = MODELS[name]
    ask, kind = OBJECTS[name]
    answers = {True: 0, False: 0}
    for seed in range(SEEDS):
        rng = Random(seed)
        history = generate(rng, ask, kind().answer, count=rng.randint(3, 6), clients=3, unknown=0.15, failed=0.1, facts=FACTS)
        assert Validity.VALID is check_linearizable(history, model).answer, seed
        spoiled = spoil(rng, history)
        ((_, operations),) = model.partition(spoiled.operations)
        expected = explained(model, operations, model.initial(operations, FACTS))
        answers[expected] += 1
        assert (Validity.VALID if expected else Validity.INVALID) is check_linearizable(spoiled, model).answer, seed

    assert min(answers.values()) > SEEDS // 20, answers


@pytest.mark.parametrize("name", OBJECTS)
def test_long_histories_are_accepted(name: str) -> None:
    ask, kind = OBJECTS[name]
    for seed in range(20):
        history = generate(Random(seed), ask, kind().answer, count=80, clients=3, unknown=0.02, failed=0.05, facts=FACTS)
        assert Validity.VALID is check(history, name).answer, seed


def why(model: str, *operations: Operation, **facts: object) -> str:
    verdict = check(line(*operations, **facts), model)
    assert Validity.INVALID is verdict.answer
    return verdict.findings[0].why


ACQUIRED, ALSO = did(1, "acquire", "l", None, True), did(2, "acquire", "l", None, True)


def test_a_lock_with_two_holders_is_detected() -> None:
    expected = (
        "process 1 acquired (line 1); then process 2 acquired (line 2):\n"
        "after the longest valid order, key 'l' is held by 1, which rules out the next operation: process 2 acquired (line 2)."
    )

    assert expected == why("lock", ACQUIRED, ALSO)


def test_a_failure_to_acquire_a_released_lock_is_detected() -> None:
    released = did(1, "release", "l", None)
    refused = did(3, "acquire", "l", None, False)

    assert "process 3 failed to acquire the lock (line 3)" in why("lock", ACQUIRED, released, refused)
    assert Validity.VALID is check(line(ACQUIRED, refused, released, ALSO), "lock").answer


def test_a_release_by_a_nonholder_is_detected() -> None:
    assert "rules out the next operation: process 2 released (line 2)" in why("lock", ACQUIRED, did(2, "release", "l", None, True))
    assert Validity.VALID is check(line(ACQUIRED, did(2, "release", "l", None, False)), "lock").answer


def test_a_lock_belongs_to_the_named_owner_and_not_to_the_process() -> None:
    taken = did(1, "acquire", "l", "worker-1", True)

    assert Validity.VALID is check(line(taken, did(2, "release", "l", "worker-1", True), ALSO), "lock").answer
    assert "process 1 acquired for 'worker-1'" in why("lock", taken, ALSO)


def test_a_decreasing_fencing_token_is_detected() -> None:
    operations = did(1, "acquire", "l", None, 7), did(1, "release", "l", None), did(2, "acquire", "l", None, 7)

    expected = "process 2 acquired with token 7 (line 3) on key 'l',\nbut token 7 had been issued earlier (process 1, line 1)."
    assert expected == why("lock", *operations)
    assert "token 7 had been issued" in why("lock", operations[0], did(2, "acquire", "l", None, 6), expires=True)


def test_an_expiring_lock_may_pass_to_another_holder_with_a_higher_token() -> None:
    operations = did(1, "acquire", "l", None, 7), did(2, "acquire", "l", None, 8), did(1, "release", "l", None, False)

    assert Validity.VALID is check(line(*operations, expires=True), "lock").answer
    assert Validity.INVALID is check(line(*operations), "lock").answer


def test_a_semaphore_with_too_many_holders_is_detected() -> None:
    first, second, third = (did(process, "acquire", "s", None, True) for process in (1, 2, 3))
    released = did(1, "release", "s", None)

    expected = (
        "process 3 acquired a permit (line 3) on key 's',\n"
        "but all 2 permits were held the whole time (process 1, line 1) (process 2, line 2)."
    )
    assert expected == why("semaphore", first, second, third, permits=2)
    assert Validity.VALID is check(line(first, second, released, third, permits=2), "semaphore").answer


def test_a_release_without_an_answer_may_have_given_the_permit_back() -> None:
    unknown = at(did(1, "release", "s", None), 2, None)
    first, second = (at(did(process, "acquire", "s", None, True), 4 * process, 4 * process + 1) for process in (0, 2))
    history = History((replace(first, process=1), unknown, second), {"permits": 1})

    assert Validity.VALID is check(history, "semaphore").answer
    assert Validity.INVALID is check(replace(history, operations=(history.operations[0], second)), "semaphore").answer


def test_a_release_without_an_answer_may_have_freed_the_lock() -> None:
    unknown = at(did(1, "release", "l", None), 2, None)

    assert Validity.VALID is check(History((at(ACQUIRED, 0, 1), unknown, at(ALSO, 3, 4))), "lock").answer


@pytest.mark.parametrize("model", ["lock", "semaphore"])
def test_many_acquisitions_without_an_answer_do_not_exhaust_the_budget(model: str) -> None:
    unknown = [at(did(process, "acquire", "l", None), process, None) for process in range(40)]

    def answer_if_released_for(owner: int) -> Validity:
        history = History((*unknown, at(did(50, "release", "l", owner), 50, 51)), {"expires": True, "permits": 5})
        return check_linearizable(history, MODELS[model], Budget(60, 1_000)).answer

    assert (Validity.VALID, Validity.INVALID) == (answer_if_released_for(39), answer_if_released_for(40))


def test_a_lost_increment_is_detected() -> None:
    increments = [did(number, "increment", None, None) for number in range(3)]

    expected = "process 9 read 2 (line 4) on the object,\nbut the additions acknowledged before the read give a total of at least 3."
    assert expected == why("counter", *increments, did(9, "read", None, None, 2))


def test_an_increment_counted_twice_is_detected() -> None:
    expected = "process 9 read 2 on the object,\nbut the additions invoked by then give a total of at most 1."
    history = History((at(did(1, "increment", None, None), 0, None), at(did(9, "read", None, None, 2), 1, 2)))

    assert expected == check(history, "counter").findings[0].why


def test_a_counter_that_returns_a_value_twice_is_detected() -> None:
    adds = did(1, "add", "c", 5, 5), did(2, "add", "c", 5, 5)

    assert "process 1 added 5 and received 5 (line 1); then process 2 added 5 and received 5 (line 2)" in why("counter", *adds)
    assert Validity.VALID is check(line(adds[0], did(2, "add", "d", -5, 5), initial_by_key=(("d", 10),)), "counter").answer


ENQUEUED = did(1, "enqueue", "q", 1), did(1, "enqueue", "q", 2)


def test_a_reordering_queue_is_detected() -> None:
    assert "key 'q' holds 1, 2, which rules out the next operation: process 2 dequeued 2 (line 3)." in why(
        "queue", *ENQUEUED, did(2, "dequeue", "q", None, 2)
    )


def test_a_value_dequeued_twice_is_detected() -> None:
    twice = did(2, "dequeue", "q", None, 1), did(3, "dequeue", "q", None, 1)

    assert "but 1 was dequeued more often than it was enqueued (process 2, line 3)." in why("queue", *ENQUEUED, *twice)


def test_a_lost_value_is_detected() -> None:
    assert "rules out the next operation: process 2 found the queue empty (line 2)" in why(
        "queue", ENQUEUED[0], did(2, "dequeue", "q", None)
    )


def test_a_value_that_was_never_successfully_enqueued_is_detected() -> None:
    assert "but 9 was never enqueued." in why("queue", *ENQUEUED, did(2, "dequeue", "q", None, 9))
    history = History((failed(at(did(1, "enqueue", "q", 9), 0, 1)), at(did(2, "dequeue", "q", None, 9), 2, 3)))
    assert "but 9 was enqueued only by an operation that failed (process 1)." in check(history, "queue").findings[0].why


def test_a_dequeue_without_an_answer_may_have_removed_a_value() -> None:
    unknown = at(did(2, "dequeue", "q", None), 4, None)
    enqueued = [at(each, 2 * number, 2 * number + 1) for number, each in enumerate(ENQUEUED)]

    for value in (1, 2):
        assert Validity.VALID is check(History((*enqueued, unknown, at(did(3, "dequeue", "q", None, value), 5, 6))), "queue").answer


def test_a_queue_may_have_initial_contents() -> None:
    assert Validity.VALID is check(line(did(1, "dequeue", None, None, 5), did(1, "dequeue", None, None), initial=(5,)), "queue").answer


@pytest.mark.parametrize(
    ("model", "operation", "problem"),
    [
        ("lock", did(1, "acquire", "l", (1,), True), "the owner of a lock must be a string or an integer"),
        ("lock", did(1, "acquire", "l", None), "the result of `acquire` must be true, false or a fencing token, got None"),
        ("lock", did(1, "release", "l", None, 3), "the result of `release` must be null, true or false, got 3"),
        ("semaphore", did(1, "acquire", "s", None, 7), "the result of `acquire` must be true or false, got 7"),
        ("counter", did(1, "add", None, "1"), "the argument of `add` must be an integer, got '1'"),
        ("counter", did(1, "increment", None, 1), "`increment` takes no argument, got 1"),
        ("counter", did(1, "read", None, None), "the result of `read` must be an integer, got None"),
        ("queue", did(1, "enqueue", None, None), "the argument of `enqueue` must not be null"),
        ("queue", did(1, "enqueue", None, 1, 2), "the result of `enqueue` must be null, true or the enqueued value, got 2"),
        ("queue", did(1, "dequeue", None, 1), "`dequeue` takes no argument, got 1"),
        ("queue", did(1, "peek", None, None), "the queue model has no function 'peek'; its functions are enqueue .*; dequeue "),
    ],
)
def test_operations_outside_the_model_are_refused(model: str, operation: Operation, problem: str) -> None:
    with pytest.raises(BadHistory, match=f"history:1: {problem}"):
        check(line(operation), model)


@pytest.mark.parametrize("permits", [None, 0, True, "2"])
def test_the_semaphore_model_requires_the_permit_count(permits: object) -> None:
    with pytest.raises(BadHistory, match=r"facts\.permits in the history's header must be an integer of at least 1"):
        check(line(did(1, "acquire", "s", None, True), permits=permits), "semaphore")


@pytest.mark.parametrize(("model", "operation"), [("counter", did(1, "increment", None, None)), ("queue", did(1, "enqueue", None, 1))])
def test_an_invalid_initial_state_is_refused(model: str, operation: Operation) -> None:
    with pytest.raises(BadHistory, match="the initial value of"):
        check(line(operation, initial="x"), model)


def test_an_explanation_accounts_for_later_invocations() -> None:
    """The operation that found the queue empty cannot be left out: without that the dequeue of unknown outcome explains the 0."""
    empty = at(did(0, "dequeue", "q", None), 2, 8)
    operations = (
        at(did(4, "enqueue", "q", 1), 0, 1),
        empty,
        at(did(2, "dequeue", "q", None, 0), 3, 13),
        at(did(1, "enqueue", "q", 0), 4, 9),
        at(did(5, "dequeue", "q", None), 11, None),
    )
    [finding] = check(History(operations), "queue").findings

    assert empty in finding.operations
