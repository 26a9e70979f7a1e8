"""Defines and validates the arguments and results of the key-value model's operations."""

from collections.abc import Callable, Iterator
from typing import cast

from quorate.cluster.kv_api.commands import prefix
from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.keyvalue.state import encoded

_RANGED = "(items, total, revision)"
_SWAPPED = "succeeded, or (succeeded, revision)"
_DELETED = "nothing, or (count, revision)"
FUNCTIONS = {
    "put": "key, value -> nothing, or its revision",
    "get": "key -> nothing if absent, the value, or (value, revision, version)",
    "delete": f"key -> {_DELETED}",
    "cas": f"key, (expected or nothing, new or nothing) -> {_SWAPPED}",
    "cas_revision": f"key, (expected revision, new or nothing) -> {_SWAPPED}",
    "range": f"(start, end, limit) -> {_RANGED}",
    "prefix": f"(prefix, limit) -> {_RANGED}",
    "delete_range": f"(start, end, limit) -> {_DELETED}",
    "txn": "(comparisons, then, otherwise) -> (succeeded, results, revision)",
}
_KEYED = ("put", "get", "delete", "cas", "cas_revision")
_TARGETS = ("value", "version", "mod_revision", "create_revision")
_RELATIONS = ("=", "!=", "<", ">")


Tuple = tuple[object, ...]


def bounds(function: str, argument: object) -> tuple[bytes, bytes, int]:
    """Returns the (start, end, limit) of a range or prefix operation."""
    *edges, limit = cast(Tuple, argument)
    assert isinstance(limit, int), argument
    if function == "prefix":
        return (*prefix(encoded(edges[0])), limit)
    start, end = edges
    return encoded(start), encoded(end), limit


def swap_argument(operation: Operation) -> tuple[object, object]:
    """Returns the (expected, new) argument of a compare-and-swap."""
    return cast(tuple[object, object], operation.argument)


def branches(argument: object) -> tuple[tuple[Tuple, ...], tuple[Tuple, ...], tuple[Tuple, ...]]:
    """Returns the (comparisons, then, otherwise) argument of a transaction."""
    return cast(tuple[tuple[Tuple, ...], tuple[Tuple, ...], tuple[Tuple, ...]], argument)


def all_comparisons(argument: object) -> Iterator[Tuple]:
    """Yields the comparisons of a transaction and of all transactions that are nested in it."""
    comparisons, then, otherwise = branches(argument)
    yield from comparisons
    for kind, *arguments in (*then, *otherwise):
        if kind == "txn":
            yield from all_comparisons(arguments)


def all_steps(argument: object) -> Iterator[Tuple]:
    """Yields the operations in every branch of a transaction, with each nested transaction replaced by its own operations."""
    _, then, otherwise = branches(argument)
    for step in (*then, *otherwise):
        yield from all_steps(step[1:]) if step[0] == "txn" else (step,)


def executed_steps(argument: object, result: object) -> Iterator[tuple[Tuple, object]]:
    """Yields the operations that a completed transaction ran, including those of nested transactions, each with its result."""
    _, then, otherwise = branches(argument)
    succeeded, results, _ = transaction_result(result)
    for step, answer in zip(then if succeeded else otherwise, results):
        yield from executed_steps(step[1:], answer) if step[0] == "txn" else ((step, answer),)


def transaction_result(result: object) -> tuple[bool, Tuple, int | None]:
    """Returns the (succeeded, results, revision) result of a completed transaction."""
    return cast(tuple[bool, Tuple, int | None], result)


def range_result(result: object) -> tuple[tuple[Tuple, ...], int | None, int | None]:
    """Returns the (items, total, revision) result of a completed range read."""
    return cast(tuple[tuple[Tuple, ...], int | None, int | None], result)


def readable(key: bytes) -> str | bytes:
    """Returns the key as a string if it is valid UTF-8, and otherwise unchanged."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def validate(operation: Operation) -> None:
    """Raises ValueError if the key, argument or result is invalid for the operation's function."""
    function, argument, result = operation.function, operation.argument, operation.result
    if (function in _KEYED) != _is_text(operation.key):
        raise ValueError(f"`{function}` takes {'a string or bytes key' if function in _KEYED else 'no key'}, got {operation.key!r}")
    if not _ARGUMENTS[function](argument):
        raise ValueError(f"invalid argument {argument!r:.100} for `{function}`, which takes `{FUNCTIONS[function].partition(' ->')[0]}`")
    if operation.outcome is Outcome.OK and not _is_valid_result(function, argument, result):
        raise ValueError(f"the result of `{function}` must be {FUNCTIONS[function].partition('-> ')[2]}, got {result!r:.100}")


def _is_text(value: object) -> bool:
    return isinstance(value, str | bytes)


def _is_number(value: object) -> bool:
    return type(value) is int and value >= 0


def _is_none_or(test: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: value is None or test(value)


def _tuple_of(*tests: Callable[[object], bool]) -> Callable[[object], bool]:
    """Returns a predicate for tuples. It accepts a tuple if the tuple has one element per test and each element passes its test."""
    return lambda value: isinstance(value, tuple) and len(value) == len(tests) and all(test(part) for test, part in zip(tests, value))


def _each(test: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, tuple) and all(map(test, value))


def _comparison(value: object) -> bool:
    if not (isinstance(value, tuple) and len(value) in (4, 5)):
        return False
    target, *keys, relation, operand = value
    is_operand = _is_text if target == "value" else _is_number
    return target in _TARGETS and all(map(_is_text, keys)) and relation in _RELATIONS and is_operand(operand)


_RANGE = _tuple_of(_is_text, _is_text, _is_number)
_PREFIX = _tuple_of(_is_text, _is_number)


def _nothing(value: object) -> bool:
    return value is None


def _nested(value: object) -> bool:
    match value:
        case ("put", key, new):
            return _is_text(key) and _is_text(new)
        case ("get" | "delete", key):
            return _is_text(key)
        case ("range" | "delete_range", *rest):
            return _RANGE(tuple(rest))
        case ("prefix", *rest):
            return _PREFIX(tuple(rest))
        case ("txn", *rest):
            return _ARGUMENTS["txn"](tuple(rest))
    return False


_ARGUMENTS: dict[str, Callable[[object], bool]] = {
    "put": _is_text,
    "get": _nothing,
    "delete": _nothing,
    "cas": _tuple_of(_is_none_or(_is_text), _is_none_or(_is_text)),
    "cas_revision": _tuple_of(_is_number, _is_none_or(_is_text)),
    "range": _RANGE,
    "prefix": _PREFIX,
    "delete_range": _RANGE,
    "txn": _tuple_of(_each(_comparison), _each(_nested), _each(_nested)),
}


def _is_flag(value: object) -> bool:
    return type(value) is bool


def _any(*tests: Callable[[object], bool]) -> Callable[[object], bool]:
    return lambda value: any(test(value) for test in tests)


_REVISION = _is_none_or(_is_number)
_ITEM = _any(_nothing, _is_text, _tuple_of(_is_text, _is_number, _is_number))
_LISTED = _tuple_of(_each(_any(_tuple_of(_is_text, _is_text), _tuple_of(_is_text, _is_text, _is_number, _is_number))), _REVISION, _REVISION)
_COUNT = _any(_nothing, _tuple_of(_is_number, _REVISION))
_SWAP = _any(_is_flag, _tuple_of(_is_flag, _REVISION))
_RESULTS: dict[str, Callable[[object], bool]] = {
    "put": _REVISION,
    "get": _ITEM,
    "delete": _COUNT,
    "cas": _SWAP,
    "cas_revision": _SWAP,
    "range": _LISTED,
    "prefix": _LISTED,
    "delete_range": _COUNT,
}


def _is_valid_result(function: str, argument: object, result: object) -> bool:
    if function != "txn":
        return _RESULTS[function](result)
    if not _tuple_of(_is_flag, lambda results: isinstance(results, tuple), _REVISION)(result):
        return False
    succeeded, results, _ = transaction_result(result)
    _, then, otherwise = branches(argument)
    chosen = then if succeeded else otherwise
    return len(results) == len(chosen) and all(_is_valid_result(str(one[0]), one[1:], answer) for one, answer in zip(chosen, results))
