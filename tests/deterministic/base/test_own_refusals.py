"""Every refusal that the library creates is marked as its own, so that a saga never takes it for a step's promise that nothing happened.

The command line and the test kit are applications of the library, so they may raise a plain `Refused`.
"""

import ast
import pickle
from collections.abc import Iterator
from copy import copy
from pathlib import Path

import pytest

from quorate.errors import Refused, is_application_refusal, own_refusal
from quorate.primitives.errors import BreakerOpen

ROOT = Path(__file__).parents[3]
ACCEPTED = {
    "primitives/ratelimit/outages.py: Refused, LimitReached",  # A tuple for `except`
    "quorate/errors.py: Refused(message, **details)",  # own_refusal itself
    "quorate/errors.py: type(error)(message or error.message, **error.details)",  # recreated itself
    "transactions/sagas/execution.py: Refused(step.error)",  # The replay of the application's refusal
}


def unmarked(tree: ast.AST, subclasses: set[str]) -> Iterator[str]:
    """Yields the code that can create an unmarked refusal: a subclass without `is_own`, `Refused` as a value, or a copy by `type`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef) and node.name in subclasses and "is_own=True" not in map(ast.unparse, node.keywords):
            yield f"class {node.name}"
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Call) and ast.unparse(node.func.func) == "type" and node.args:
            yield ast.unparse(node)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("isinstance", "issubclass", "suppress"):
            node.args.clear()
        if isinstance(node, ast.Call | ast.IfExp | ast.Dict | ast.Tuple | ast.List | ast.Assign | ast.Raise | ast.Return | ast.keyword):
            if any(getattr(each, "id", getattr(each, "attr", "")) == "Refused" for each in ast.iter_child_nodes(node)):
                yield ast.unparse(node).strip("()") if isinstance(node, ast.Tuple) else ast.unparse(node)
        elif isinstance(node, ast.ExceptHandler):
            node.type = None


def subclasses_in(trees: list[ast.AST]) -> set[str]:
    bases = {node.name: {*map(ast.unparse, node.bases)} for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}
    found = {"Refused"}
    while more := {name for name, each in bases.items() if each & found} - found:
        found |= more
    return found - {"Refused"}


def test_the_library_creates_no_unmarked_refusal() -> None:
    paths = [path for package in ("cluster", "primitives", "quorate", "transactions") for path in (ROOT / package).rglob("*.py")]
    texts = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths if path == path.resolve()}
    trees = {name: ast.parse(text) for name, text in texts.items() if any(each in text for each in ("Refused", "is_own=", "type(error)("))}
    subclasses = subclasses_in(list(trees.values()))

    assert {"BreakerOpen", "RollingBack"} <= subclasses
    assert ACCEPTED == {f"{name}: {code}" for name, tree in trees.items() for code in unmarked(tree, subclasses)}


@pytest.mark.parametrize(
    "code",
    [
        "raise Refused('no')",
        "raise errors.Refused",
        "kind = Forbidden if denied else Refused",
        "errors.get(status, Refused)(message)",
        "raise type(error)(message)",
        "class Full(Refused): ...",
    ],
)
def test_the_check_finds_each_way_to_create_one(code: str) -> None:
    assert 1 == len(list(unmarked(tree := ast.parse(code), subclasses_in([tree]))))


def test_the_mark_survives_copies_and_is_not_inherited() -> None:
    class NoSeat(BreakerOpen):
        pass

    error = own_refusal("no", retry_after=1)

    assert (Refused, "Refused", {"retry_after": 1}) == (type(error), error.code, error.details)
    assert not any(map(is_application_refusal, (error, copy(error), pickle.loads(pickle.dumps(error)), BreakerOpen())))
    assert is_application_refusal(Refused()) and is_application_refusal(NoSeat())
