"""Rules for the tracked files: imports between layers and between tests, module docstrings, and no path of one machine."""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.checkout import LAYERS, tracked
from tests.support.paths import ROOT

PURE_FOLDERS = ("protocols/", "testkit/engine_simulator/", "testkit/fault_names.py")
PURE_BASE = ("quorate.steps", "quorate.inputs.signatures", "quorate.quantiles", "quorate.text")
"""The modules of the base that pure code uses. The same rule holds for them."""
IMPURE = frozenset(
    {"asyncio", "concurrent", "datetime", "io", "logging", "multiprocessing", "os", "pathlib", "secrets", "select", "selectors"}
    | {"signal", "socket", "ssl", "subprocess", "sys", "tempfile", "threading", "time", "uuid"}
)
"""Standard modules that reach a loop, a socket, a disk, a clock, a thread or another process."""


def python_sources() -> Iterator[tuple[Path, str]]:
    """Every tracked Python file, with or without a suffix, and its text."""
    for path in tracked():
        if (ROOT / path).is_symlink():
            continue
        if path.suffix == ".py":
            yield path, (ROOT / path).read_text("utf-8")
        elif path.parts[0] in ("scripts", ".ci") and not path.suffix:
            text = (ROOT / path).read_text("utf-8")
            if text.startswith("#!") and "python" in text.partition("\n")[0]:
                yield path, text


class Module(NamedTuple):
    """The facts about a Python file that the rules check."""

    path: Path
    says_what_it_is: bool
    imports: list[tuple[str, tuple[str, ...]]]
    """(module, names taken from it) for every import statement, at any depth."""


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    parsed = ((path, ast.parse(text)) for path, text in python_sources())
    return [Module(path, not tree.body or ast.get_docstring(tree) is not None, [*imports(tree)]) for path, tree in parsed]


def imports(tree: ast.AST) -> Iterator[tuple[str, tuple[str, ...]]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, ()) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield "." * node.level + (node.module or ""), tuple(alias.name for alias in node.names)
        elif not isinstance(node, ast.expr):  # Most nodes are within expressions, which cannot contain a statement.
            yield from imports(node)


def test_the_protocols_and_the_engine_simulator_import_only_each_other_and_pure_standard_modules(modules: list[Module]) -> None:
    wrong = [
        f"{path}: {module}"
        for path, _, imported in modules
        if str(path).startswith(PURE_FOLDERS) or ".".join(path.with_suffix("").parts) in PURE_BASE
        for module, _ in imported
        if not module.startswith(("quorate.protocols", "quorate.testkit.engine_simulator", "quorate.testkit.fault_names", *PURE_BASE))
        and module != "mypy_extensions"  # Its declarations for the compiler do nothing at run time.
        and ((top := module.partition(".")[0]) not in sys.stdlib_module_names or top in IMPURE)
    ]

    assert [] == wrong


def test_the_protocols_and_the_engine_simulator_take_no_randomness_but_a_seeded_random(modules: list[Module]) -> None:
    wrong = [
        f"{path}: {module} {names}"
        for path, _, imported in modules
        if str(path).startswith(PURE_FOLDERS)
        for module, names in imported
        if module == "random" and names != ("Random",)
    ]

    assert [] == wrong


def test_the_layers_are_imported_by_their_full_name(modules: list[Module]) -> None:
    wrong = [
        f"{path}: {module}"
        for path, _, imported in modules
        for module, _ in imported
        if module.startswith(".") or (path.parts[0] != "tests" and module.partition(".")[0] in LAYERS)
    ]

    assert [] == wrong


def test_no_test_file_is_imported_as_a_library(modules: list[Module]) -> None:
    wrong = [
        f"{path}: {module}"
        for path, _, imported in modules
        for module, names in imported
        if module.startswith("tests.") and any(part.startswith(("test_", "conftest")) for part in (*module.split("."), *names))
    ]

    assert [] == wrong


def test_every_test_file_is_in_a_stage(modules: list[Module]) -> None:
    """scripts/test would never run a test file in another folder."""
    folders = {path.parts[:2] for path, _, _ in modules if path.name.startswith("test_")}

    assert {("tests", stage) for stage in ("deterministic", "integration", "smoke", "full")} == folders


def test_every_module_has_a_docstring(modules: list[Module]) -> None:
    assert [] == [str(module.path) for module in modules if not module.says_what_it_is]


def test_no_file_contains_a_machine_specific_path() -> None:
    paths = tuple("/" + folder + "/" for folder in ("work", "root"))
    wrong = []
    for path in tracked():
        if (ROOT / path).is_symlink():
            continue
        text = (ROOT / path).read_bytes().decode("utf-8", "replace")
        wrong += [f"{path}:{number}" for number, line in enumerate(text.splitlines(), 1) if any(name in line for name in paths)]

    assert [] == wrong


def test_only_the_components_of_a_transaction_assign_their_own_fields() -> None:
    assigned = re.compile(r"\b_?(life|registrar|scopes)\.\w+ [-+|&]?= ")
    layers = ("transactions", "integrations")

    assert [] == [str(path) for path, text in python_sources() if path.parts[0] in layers and assigned.search(text)]
