"""The table of which transaction has locked which rows."""

from quorate.steps import run_at_once
from quorate.transactions.model.records import row_scope
from quorate.transactions.node.coordinator.row_locks import RowLocks


def test_a_row_written_by_several_branches_is_unlocked_with_the_last_branch() -> None:
    locks = RowLocks()
    for branch in ("first", "second", "third", "third"):  # a command may be repeated
        locks.take("mine", branch, [b"row"])

    for branch in ("second", "first"):
        run_at_once(locks.release("mine", branch))
        assert (b"row", "mine") == locks.taken("another", [b"row"])
    run_at_once(locks.release("mine", "third"))

    assert locks.taken("another", [b"row"]) is None
    assert 0 == len(locks)


def test_a_row_locked_by_another_transaction_cannot_be_locked() -> None:
    locks = RowLocks()
    locks.take("mine", "first", [b"row"])
    locks.take("another", "first", [b"row", b"free"])
    run_at_once(locks.release("another", "first"))

    assert (b"row", "mine") == locks.taken("another", [b"row"])
    assert 1 == len(locks)


def test_a_key_with_a_scope_conflicts_with_its_plain_form_but_not_with_another_scope() -> None:
    locks, orders, billing = RowLocks(), row_scope("orders") + b"row", row_scope("billing") + b"row"

    def holders() -> list[str | None]:
        return [(taken := locks.taken("new", [key])) and taken[1] for key in (orders, billing, b"row")]

    locks.take("order", "first", [orders])
    assert ["order", None, "order"] == holders()
    locks.take("bill", "first", [billing])
    run_at_once(locks.release("order", "first"))
    assert [None, "bill", "bill"] == holders()
    run_at_once(locks.release("bill", "first"))
    assert vars(RowLocks()) == vars(locks)
    locks.take("older", "first", [b"row"])
    assert ["older"] * 3 == holders()
