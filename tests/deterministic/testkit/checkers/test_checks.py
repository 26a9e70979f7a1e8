"""What holds for every check, whatever its model."""

from dataclasses import replace

import pytest

from quorate.testkit.checkers.checks import CHECKS, check
from quorate.testkit.checkers.histories.history import BadHistory, History
from quorate.testkit.checkers.verdict import Validity
from tests.deterministic.testkit.checkers.operations import did, failed, line


@pytest.mark.parametrize(("model", "level"), [(each.name, level) for each in CHECKS.values() for level in (None, *each.levels)])
def test_a_history_without_operations_proves_nothing(model: str, level: str | None) -> None:
    verdict = check(History(()), model, level=level)

    assert Validity.UNKNOWN is verdict.answer
    assert "the history has no operations, so nothing was checked." == verdict.reason


def test_a_history_of_only_failed_operations_counts_as_checked() -> None:
    assert Validity.VALID is check(line(failed(did(1, "write", "x", 1))), "register").answer


@pytest.mark.parametrize(
    ("model", "name"), [("watch", "other_writers"), ("session", "other_writers"), ("bank", "negative_balances"), ("lock", "expires")]
)
@pytest.mark.parametrize("value", ["no", 0, 1, ("x",)])
def test_a_flag_that_is_neither_true_nor_false_is_refused(model: str, name: str, value: object) -> None:
    operations = {"bank": did(1, "transfer", None, ("a", "b", 1)), "lock": did(1, "acquire", "x", None, True)}
    history = line(operations.get(model, did(1, "put", "x", "1", 1)), **{name: value})

    with pytest.raises(BadHistory, match=f"history:1: facts.{name} in the history's header must be true or false, got"):
        check(history, model)


MIXED = {
    "register": (did(1, "write", "x", 1), did(1, "read", "x", None, True)),
    "cas": (did(1, "write", "x", 0), did(1, "cas", "x", (False, "a"), True)),
    "queue": (did(1, "enqueue", "x", True), did(1, "dequeue", "x", None, 1)),
    "lock": (did(1, "acquire", "x", 1, True), did(1, "release", "x", True, True)),
    "list-append": (
        did(1, "txn", None, (("append", "x", 1),), (("append", "x", 1),)),
        did(1, "txn", None, (("r", "x", None),), (("r", "x", (True,)),)),
    ),
}


@pytest.mark.parametrize("model", MIXED)
def test_true_is_not_1_and_a_history_with_both_is_refused(model: str) -> None:
    with pytest.raises(
        BadHistory,
        match=r"history:2: (true and 1|false and 0) both occur as a value .* on line 1\); "
        "the checker cannot tell them apart, so write one of them as a string",
    ):
        check(line(*MIXED[model]), model)


def test_true_differs_from_1_in_initial_values_and_keys() -> None:
    with pytest.raises(BadHistory, match="history:1: true and 1 both occur as a value"):
        check(line(did(1, "read", "x", None, True), initial=1), "register")
    first = did(1, "write", "x", "a")
    with pytest.raises(BadHistory, match="history:2: true and 1 both occur as a key"):
        check(line(replace(first, key=1), replace(first, key=True)), "register")


def test_boolean_results_do_not_conflict_with_values_of_1() -> None:
    assert Validity.VALID is check(line(did(1, "write", "x", 1), did(1, "cas", "x", (1, 0), True)), "cas").answer
    assert Validity.VALID is check(line(did(1, "enqueue", "x", 1, True), did(1, "dequeue", "x", None, 1)), "queue").answer
    assert Validity.VALID is check(line(did(1, "acquire", "x", 1, True), did(1, "release", "x", 1, True)), "lock").answer
