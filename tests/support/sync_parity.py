"""Compares a package of the asyncio API with its counterpart in `quorate.sync`: names, members, signatures and forwarded arguments."""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import pairwise
from types import ModuleType

import pytest

from quorate.errors import WrongStatement

PROTOCOLS = {"__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__", "__anext__": "__next__"}
OPERATORS = {"__call__", "__contains__", "__delitem__", "__getitem__", "__iter__", "__len__", "__setitem__"}


def differences(asyncio_api: ModuleType, sync_api: ModuleType, exceptions: Mapping[str, str]) -> list[str]:
    """Returns a sentence for each difference between the two packages. Old names and `:meta private:` members are ignored.

    `exceptions` maps a name, such as "Lock" or "Lock.acquire", to the reason why it may differ. A constructor is "Lock.__init__", and
    "Backend.id" also covers the subclasses of Backend. An exception that covers no difference is reported too.
    """
    found = [(set(names), sentence) for names, sentence in _compare_packages(asyncio_api, sync_api)]
    used = {name for names, _ in found for name in names}
    unexpected = [sentence for names, sentence in found if names.isdisjoint(exceptions)]
    return unexpected + [f"the exception for {name} is not needed" for name in exceptions if name not in used]


def _compare_packages(asyncio_api: ModuleType, sync_api: ModuleType) -> Iterator[tuple[list[str], str]]:
    names = set(asyncio_api.__all__)
    for name in sorted(names ^ set(sync_api.__all__)):
        yield [name], f"{name} is missing from {(sync_api if name in names else asyncio_api).__name__}"
    for name in sorted(names & set(sync_api.__all__)):
        original, counterpart = getattr(asyncio_api, name), getattr(sync_api, name)
        if not inspect.isclass(original):
            if callable(original):
                yield from (([name], f"{name} {problem}") for problem in _compare_functions(original, counterpart))
            elif original is not counterpart:
                yield [name], f"{name} is not the same object in both packages"
            continue
        if original is not counterpart and not _is_wrapper(counterpart):
            yield [name], f"{name} is neither the same class in both packages nor a class of quorate.sync"
        for member, problem in _compare_classes(original, counterpart):
            yield [name, *(f"{base.__name__}.{member}" for base in original.__mro__)], f"{name}.{member} {problem}"


def _is_wrapper(value: object) -> bool:
    return value.__module__.startswith("quorate.sync")


def _compare_classes(original: type, counterpart: type) -> Iterator[tuple[str, str]]:
    members, own_members = public_members(original), public_members(counterpart)
    for member in sorted(members):
        name = PROTOCOLS.get(member, member)
        if name not in own_members:
            yield member, f"has no synchronous counterpart {name}"
        elif member not in PROTOCOLS and callable(method := getattr(original, member, None)) and inspect.isroutine(method):
            yield from ((member, problem) for problem in _compare_functions(method, getattr(counterpart, name, None)))
    if original is not counterpart:
        yield from (("__init__", problem) for problem in _compare_functions(original, counterpart))
        for member in sorted(own_members - {PROTOCOLS.get(member, member) for member in members}):
            if not any(re.search(rf"\bself\.{member}\b[^=\n]* = ", _source(base)) for base in original.__mro__):
                yield member, "exists only in the synchronous class"


def _compare_functions(original: Callable, counterpart: object) -> Iterator[str]:
    if not callable(counterpart):
        yield "is not callable in the synchronous API"
        return
    if any(inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each) for each in (counterpart, inspect.unwrap(counterpart))):
        yield "is asynchronous in the synchronous API"
    if original is not counterpart and (expected := _parameters(original)) != (actual := _parameters(counterpart)):
        yield f"takes {expected} in the asyncio API, but {actual} in the synchronous API"


def _parameters(function: Callable) -> str:
    parameters = [each.replace(annotation=each.empty) for each in inspect.signature(function).parameters.values()]
    # A default that is a function, such as `client_host`, can have a counterpart of its own, so only its name is compared.
    return re.sub(r" at 0x\w+", "", str(inspect.Signature(parameters)))


def public_members(cls: type) -> set[str]:
    """Returns the names of a class's public methods, properties, documented attributes, operators and protocol methods."""
    names = {*dir(cls), *vars(cls)}  # `dir` omits the properties of an enumeration.
    docs = {name: inspect.getdoc(getattr(cls, name, None)) or "" for name in names if not _is_stand_in(cls, name)}
    for base in reversed(cls.__mro__):
        docs.update(_documented_attributes(base))
    special = {*PROTOCOLS, *PROTOCOLS.values(), *OPERATORS}
    return {name for name, doc in docs.items() if (name[0] != "_" or name in special) and ":meta private:" not in doc}


def _is_stand_in(cls: type, name: str) -> bool:
    return isinstance(inspect.getattr_static(cls, name, None), WrongStatement)


def _documented_attributes(cls: type) -> Iterator[tuple[str, str]]:
    """Yields the attributes that the class's docstring lists, and those whose assignment is followed by a docstring."""
    section = (inspect.cleandoc(cls.__doc__ or "").partition("Attributes:\n")[2]).partition("\n\n")[0]
    yield from re.findall(r"^    (\w+): (.*)", section, re.MULTILINE)
    for node in ast.walk(ast.parse(_source(cls))):
        for statement, following in pairwise(node.body if isinstance(node, ast.ClassDef | ast.FunctionDef) else ()):
            match statement, following:
                case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target), ast.Expr(value=ast.Constant(value=str(doc))):
                    yield ast.unparse(target).removeprefix("self."), doc


def _source(cls: type) -> str:
    return _class_sources(cls.__module__).get(cls.__name__, "") if cls.__module__.startswith("quorate") else ""


@cache
def _class_sources(module: str) -> dict[str, str]:
    source = inspect.getsource(sys.modules[module])
    lines, classes = source.splitlines(), [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]
    return {node.name: "\n".join(lines[node.lineno - 1 : node.end_lineno]) for node in classes}


def handwritten(asyncio_api: ModuleType, sync_api: ModuleType) -> list[str]:
    """Returns the names, such as "connect" and "Lock.__init__", of the wrappers that pass on their arguments one by one."""
    names = []
    for name in sorted(set(asyncio_api.__all__) & set(sync_api.__all__)):
        original, counterpart = getattr(asyncio_api, name), getattr(sync_api, name)
        functions = {name: counterpart}
        if inspect.isclass(counterpart):
            members = public_members(original) & public_members(counterpart) | {"__init__"}
            functions = {f"{name}.{member}": getattr(counterpart, member, None) for member in sorted(members)}
        for label, function in functions.items():
            is_handwritten = inspect.isfunction(function) and _is_wrapper(function) and "__signature__" not in vars(function)
            if is_handwritten and set(inspect.signature(function).parameters) - {"self"}:
                names.append(label)
    return names


class Marker:
    """An argument that is equal only to itself."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"<the value of {self._name}>"


class _Arrived(Exception):
    pass


def lost_arguments(wrapper: Callable, owner: object, name: str, translated: Mapping[str, tuple[object, object]] = {}) -> list[str]:
    """Calls `wrapper` with a different value for each parameter, and returns the parameters that do not reach `owner.name` unchanged.

    The asyncio function is replaced for the duration of the call, so it does no work. `translated` has a pair for each parameter that needs
    a real value: the value to pass, and the value that must arrive.
    """
    original, arrived = inspect.signature(getattr(owner, name)), {}

    def record(*args: object, **kwargs: object) -> None:
        arrived.update(original.bind(*args, **kwargs).arguments)
        raise _Arrived

    signature, passed, expected = inspect.signature(wrapper), {}, {}
    for parameter in signature.parameters.values():
        marker = Marker(parameter.name)
        value = {parameter.VAR_POSITIONAL: (marker, Marker("another")), parameter.VAR_KEYWORD: {"option": marker}}.get(
            parameter.kind, marker
        )
        passed[parameter.name], expected[parameter.name] = translated.get(parameter.name, (value, value))
    call = inspect.BoundArguments(signature, passed)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(_Arrived):
        is_static = isinstance(inspect.getattr_static(owner, name), staticmethod)
        patch.setattr(owner, name, staticmethod(record) if is_static else record)
        result = wrapper(*call.args, **call.kwargs)
        if inspect.isgenerator(result):
            next(result)
    return [parameter for parameter, value in expected.items() if parameter not in arrived or arrived[parameter] != value]
