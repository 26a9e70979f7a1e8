"""Every type that the client accepts or returns has a public name."""

import ast
import inspect
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import get_args, get_type_hints

import aiohttp
import httpx
import pytest

import quorate

LIBRARIES = {"aiohttp": aiohttp, "httpx": httpx}
"""Modules that quorate imports lazily, and whose names appear in annotations."""
LAZY_PACKAGES = (
    *("quorate", "quorate.transactions", "quorate.sync", "quorate.sync.transactions", "quorate.testing"),
    *("quorate.cluster.local", "quorate.testkit.chaos", "quorate.testkit.checkers"),
)


def types_in(hint: object) -> Iterator[type]:
    """Returns Quorate's own types at any depth of a union, tuple or callable."""
    if isinstance(hint, type) and hint.__module__.startswith("quorate."):
        yield hint
    for argument in get_args(hint):
        for inner in argument if isinstance(argument, list) else [argument]:
            yield from types_in(inner)


def signatures(public: object) -> Iterator[object]:
    """Returns the signatures of a function, or of a class's methods, properties and fields.

    Constructors are skipped, because `connect` and its client create all objects.
    """
    if not isinstance(public, type):
        yield public
        return
    yield public
    for name, member in inspect.getmembers(public):
        if not name.startswith("_"):
            yield member.fget if isinstance(member, property) else member


@pytest.mark.parametrize("name", [name for name in quorate.__all__ if name != "txn"])
def test_every_type_in_a_public_signature_has_a_public_name(name: str) -> None:
    for signature in signatures(getattr(quorate, name)):
        if isinstance(signature, type) or inspect.isroutine(signature):
            for hint in get_type_hints(signature, localns=LIBRARIES).values() if not inspect.isbuiltin(signature) else ():
                for found in types_in(hint):
                    assert found is getattr(quorate, found.__name__, None), f"{found.__module__}.{found.__name__} in {signature}"


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("package", LAZY_PACKAGES)
def test_every_public_name_resolves_to_what_type_checkers_see(package: str) -> None:
    module = import_module(package)
    declared = {}
    for node in ast.parse(Path(module.__file__).read_text()).body:
        for alias in node.names if isinstance(node, ast.ImportFrom) else ():
            assert alias.name == alias.asname, "Type checkers export only the form `name as name`."
            assert node.is_lazy, alias.name
            declared[alias.name] = getattr(import_module(node.module), alias.name)

    assert declared == {name: getattr(module, name) for name in module.__all__}


@pytest.mark.parametrize("package", [*LAZY_PACKAGES, "quorate.django"])
def test_no_submodule_can_overwrite_a_public_name(package: str) -> None:
    module = import_module(package)

    assert [] == [each.name for each in iter_modules(module.__path__) if each.name in module.__all__]
