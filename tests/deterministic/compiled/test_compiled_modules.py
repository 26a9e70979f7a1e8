"""The modules in [tool.quorate.compiled] follow those rules of docs/internals/compiled-build.md that can be checked mechanically."""

import ast
import functools
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib import import_module
from pkgutil import resolve_name

import pytest

from tests.support.checkout import LAYERS, compiled_paths, installed_path
from tests.support.paths import ROOT

PATHS = compiled_paths()
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
YIELDS = (ast.Yield, ast.YieldFrom)
SUSPENSIONS = (ast.Await, ast.AsyncWith, ast.AsyncFor, *YIELDS)


def within(nodes: list, kinds: type | tuple[type, ...]) -> list:
    return [each for node in nodes for each in ast.walk(node) if isinstance(each, kinds)]


@functools.cache
def closures_of(node: ast.FunctionDef | ast.AsyncFunctionDef) -> list:
    return within(node.body, (*FUNCTIONS, ast.Lambda))


def as_without_a_class_pattern(node: ast.MatchAs) -> bool:
    return node.pattern is not None and not isinstance(node.pattern, ast.MatchClass)


def lazy_generator_expression(node: ast.Assign | ast.AnnAssign | ast.Return | ast.YieldFrom | ast.Call) -> bool:
    if isinstance(node, ast.Call):
        is_lazy = getattr(node.func, "id", getattr(node.func, "attr", "")) in ("chain", "from_iterable", "islice", "takewhile")
        return is_lazy and any(isinstance(argument, ast.GeneratorExp) for argument in node.args)
    is_unpacked = isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple)
    return isinstance(node.value, ast.GeneratorExp) and not is_unpacked


def nested_generator_or_coroutine(node: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    return any(isinstance(inner, ast.AsyncFunctionDef) or within([inner], YIELDS) for inner in closures_of(node))


def closure_that_names_another(node: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    closures = closures_of(node)
    return any(name.id == getattr(closure, "name", "") for name in within(closures, ast.Name) for closure in closures)


def suspending_in_except(node: ast.ExceptHandler) -> bool:
    return bool(within(node.body, SUSPENSIONS))


def suspending_in_finally(node: ast.Try) -> bool:
    return bool(within(node.finalbody, SUSPENSIONS))


def unreliable_type_check(node: ast.Name) -> bool:
    return node.id in ("GeneratorType", "ABC", "runtime_checkable")


RULES: dict[Callable[..., bool], tuple[tuple[type, ...], list[str]]] = {
    as_without_a_class_pattern: ((ast.MatchAs,), ["as_after_a_sequence_pattern"]),
    lazy_generator_expression: ((ast.Assign, ast.AnnAssign, ast.Return, ast.YieldFrom, ast.Call), ["stored_generator_expression"]),
    nested_generator_or_coroutine: (FUNCTIONS, ["nested_generator_closed_after_its_end"]),
    closure_that_names_another: (FUNCTIONS, ["_closure"]),
    suspending_in_except: ((ast.ExceptHandler,), ["_reraise_later", "_retry_later"]),
    suspending_in_finally: ((ast.Try,), ["_clean_up_later"]),
    unreliable_type_check: ((ast.Name,), ["type_of_a_generator", "_Shape", "_Closable"]),
}
"""For each refused construct: the nodes to check, and the definitions in tests/support/compiler_samples.py that contain it."""


def violations(tree: ast.AST) -> Iterator[tuple[int, str]]:
    nodes = defaultdict(list)
    for node in ast.walk(tree):
        nodes[type(node)].append(node)
    for rule, (kinds, _) in RULES.items():
        yield from ((node.lineno, rule.__name__) for kind in kinds for node in nodes[kind] if rule(node))


@pytest.fixture(scope="module")
def trees() -> dict[str, ast.Module]:
    return {module: ast.parse((ROOT / path).read_text("utf-8")) for module, path in PATHS.items()}


def test_each_rule_refuses_its_samples_and_no_others() -> None:
    samples = ast.parse((ROOT / "tests/support/compiler_samples.py").read_text("utf-8")).body

    expected = {(sample, rule.__name__) for rule, (_, names) in RULES.items() for sample in names}
    assert expected == {(sample.name, rule) for sample in samples for _, rule in violations(sample)}


def test_no_compiled_module_has_a_construct_that_mypyc_compiles_differently(trees: dict[str, ast.Module]) -> None:
    assert [] == [f"{PATHS[module]}:{line}: {rule}" for module, tree in trees.items() for line, rule in violations(tree)]


def test_no_compiled_module_has_a_lazy_import(trees: dict[str, ast.Module]) -> None:
    imports = {module: within([tree], (ast.Import, ast.ImportFrom)) for module, tree in trees.items()}

    assert [] == [f"{PATHS[module]}:{node.lineno}" for module, nodes in imports.items() for node in nodes if node.is_lazy]


def test_no_documented_class_or_function_is_compiled(trees: dict[str, ast.Module]) -> None:
    defined = {node.name for tree in trees.values() for node in tree.body if isinstance(node, (ast.ClassDef, *FUNCTIONS))}
    pages = "".join(path.read_text("utf-8") for path in (ROOT / "docs/reference/api").glob("*.md"))
    documented = re.findall(r"^- `(quorate[\w.]+)`$", pages, re.MULTILINE)

    assert "quorate.Client" in documented
    assert [] == [name for name in documented if name.rpartition(".")[2] in defined and resolve_name(name).__module__ in PATHS]


def is_closed(node: ast.ClassDef) -> bool:
    """Returns True if the class is compiled to a native class that interpreted code cannot subclass."""
    declarations = " ".join(map(ast.unparse, [*node.decorator_list, *node.bases]))
    return not re.search(r"allow_interpreted_subclasses=True|native_class=False|(?<![\w.])Protocol\b", declarations)


def test_every_compiled_base_of_an_interpreted_class_allows_it(trees: dict[str, ast.Module]) -> None:
    closed = {(module, node.name) for module, tree in trees.items() for node in tree.body if type(node) is ast.ClassDef and is_closed(node)}
    names = {name for _, name in closed}
    wrong = []
    for path in (path for layer in ("quorate", *LAYERS) for path in (ROOT / layer).rglob("*.py")):
        module = ".".join(installed_path(path.relative_to(ROOT)).with_suffix("").parts)
        for name, bases in re.findall(r"\nclass (\w+)\(([^)]*)\)", "" if module in PATHS else path.read_text("utf-8")):
            if not names.isdisjoint(re.findall(r"\w+", bases)):  # Importing every module would be slow.
                actual = getattr(import_module(module), name).__bases__
                wrong += [f"{module}.{name}({base.__name__})" for base in actual if (base.__module__, base.__name__) in closed]

    assert [] == wrong
