"""Which transaction has which rows."""

from quorate.transactions.coordinator.row_locks import RowLocks


def test_a_row_that_several_branches_have_written_is_free_when_the_last_of_them_is() -> None:
    locks = RowLocks()
    for branch in ("first", "second", "third", "third"):  # a command may be repeated
        locks.take("mine", branch, [b"row"])

    for branch in ("second", "first"):
        locks.release("mine", branch)
        assert (b"row", "mine") == locks.taken("another", [b"row"])
    locks.release("mine", "third")

    assert locks.taken("another", [b"row"]) is None
    assert 0 == len(locks)


def test_nobody_takes_a_row_of_another_transaction() -> None:
    locks = RowLocks()
    locks.take("mine", "first", [b"row"])
    locks.take("another", "first", [b"row", b"free"])
    locks.release("another", "first")

    assert (b"row", "mine") == locks.taken("another", [b"row"])
    assert 1 == len(locks)
