"""Builders for histories: `line` makes operations sequential, and `at` sets the times of one operation."""

from dataclasses import replace

from quorate.testkit.checkers.histories.history import History, Operation, Outcome


def did(process: int, function: str, key: str | None, argument: object, result: object = None) -> Operation:
    """Returns a successful operation. `line` or `at` sets its times."""
    return Operation(process, function, key, argument, result, Outcome.OK, 0, 0)


def at(operation: Operation, called: int, returned: int | None) -> Operation:
    """Sets an operation's times. Without a return time, its outcome is unknown."""
    if returned is None:
        return replace(operation, result=None, outcome=Outcome.UNKNOWN, called=called, returned=None)
    return replace(operation, called=called, returned=returned)


def failed(operation: Operation) -> Operation:
    return replace(operation, result=None, outcome=Outcome.FAILED)


def line(*operations: Operation, **facts: object) -> History:
    """Builds a history in which each operation returns before the next is called."""
    return History(
        tuple(
            replace(operation, called=2 * number, returned=2 * number + 1, line=number + 1) for number, operation in enumerate(operations)
        ),
        facts,
    )
