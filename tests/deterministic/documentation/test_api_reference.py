"""The Python API reference lists every public name, and each listed name has the docstrings that the reference is generated from."""

import inspect
import re
from collections import Counter
from importlib import import_module
from pkgutil import resolve_name

import pytest

from tests.support.paths import ROOT

PUBLIC_MODULES = (
    "quorate",
    "quorate.transactions",
    "quorate.services",
    "quorate.cluster.local",
    "quorate.testing",
    "quorate.testkit.chaos",
    "quorate.testkit.checkers",
    "quorate.protocols.core",
    "quorate.cluster.client.transaction",
)
LISTED = [
    name
    for path in sorted((ROOT / "docs/reference/api").glob("*.md"))
    for name in re.findall(r"^- `(quorate[\w.]+)`$", path.read_text("utf-8"), re.MULTILINE)
]


def exported(module: str) -> dict[str, object]:
    names = import_module(module).__all__
    return {name: value for name in names if not inspect.ismodule(value := getattr(import_module(module), name))}


@pytest.mark.parametrize("module", [*PUBLIC_MODULES, "quorate.django", "quorate.sync", "quorate.sync.transactions"])
def test_every_public_name_is_listed(module: str) -> None:
    listed = {(name.rpartition(".")[2], id(resolve_name(name))) for name in LISTED}

    assert [] == [name for name, value in exported(module).items() if (name, id(value)) not in listed]


def test_no_two_public_classes_share_a_name() -> None:
    classes = {(name, value) for module in PUBLIC_MODULES for name, value in exported(module).items() if inspect.isclass(value)}

    assert [] == [name for name, count in Counter(name for name, _ in classes).items() if count > 1]


def undocumented(name: str) -> list[str]:
    value = resolve_name(name)
    if not inspect.isclass(value):
        return [name] if inspect.isfunction(value) and not value.__doc__ else []
    if not value.__module__.startswith("quorate"):  # The name is an alias of a built-in type.
        return []
    owners = value.__mro__ if name == "quorate.Client" else [value]  # The client inherits its operations from internal classes.
    members = {key: each for owner in owners for key, each in vars(owner).items() if key[0] != "_"}
    missing = [
        f"{name}.{key}"
        for key, each in members.items()
        if (inspect.isfunction(each) or isinstance(each, property | classmethod | staticmethod)) and not inspect.getdoc(getattr(value, key))
    ]
    # Python generates a signature as the docstring of a dataclass or named tuple that has none.
    return missing if value.__doc__ and not value.__doc__.startswith(f"{value.__name__}(") else [name, *missing]


def test_every_listed_class_function_and_method_has_a_docstring() -> None:
    assert [] == [missing for name in LISTED for missing in undocumented(name)]


def synchronous_methods() -> dict[str, object]:
    classes = [name for name in LISTED if name.startswith("quorate.sync.") and inspect.isclass(resolve_name(name))]
    members = {f"{name}.{key}": each for name in classes for key, each in inspect.getmembers(resolve_name(name), inspect.isfunction)}
    return {name: each for name, each in members.items() if "._" not in name}


def test_no_synchronous_method_is_documented_as_asynchronous() -> None:
    asynchronous = re.compile(r"\bawait\b|async (with|for|iterator)|asynchronous iterator")

    assert [] == [name for name, method in synchronous_methods().items() if asynchronous.search(inspect.getdoc(method) or "")]


def test_no_synchronous_method_has_annotations_that_contradict_its_signature() -> None:
    def contradicts(method: object) -> bool:
        returns = inspect.signature(method).return_annotation
        return inspect.get_annotations(method).get("return", returns) != returns

    assert [] == [name for name, method in synchronous_methods().items() if contradicts(method)]
