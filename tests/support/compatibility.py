"""Describes the public interface of the installed Quorate, and finds the changes that break programs written for an earlier release.

A description is text with one sorted line for each promise, in the form `name: kind detail`:

    quorate.Client.get: coroutine (key, *, revision=...)
    quorate.Consistency.LOCAL: member 2
    quorate get --revision: option value
    [timing.lease_ms]: setting optional

To record a release, install it in a virtual environment of its own and run this file with that environment's interpreter:

    ENVIRONMENT/bin/python -P tests/support/compatibility.py >tests/deterministic/compatibility/releases/RELEASE.txt

The tests check every file in that folder. A recorded file is never edited. MODULES lists the modules that are described.
"""

import ast
import dataclasses
import dis
import enum
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib import import_module
from inspect import Parameter
from types import ModuleType
from typing import Any, Literal, NamedTuple, get_args, get_origin

import typer
from pydantic import BaseModel

MODULES: Mapping[str, tuple[str, ...] | None] = {
    "quorate": None,
    "quorate.cluster.chaos": None,
    "quorate.cluster.chaos.acts": ("Acts",),
    "quorate.cluster.chaos.record": ("read",),
    "quorate.cluster.chaos.report.page": ("write_report",),
    "quorate.cluster.chaos.vocabulary": ("parse",),
    "quorate.cluster.chaos.workload": ("Workload",),
    "quorate.cluster.local": None,
    "quorate.cluster.targets": None,
    "quorate.cluster.verify.checks": ("check",),
    "quorate.cluster.verify.files": ("read",),
    "quorate.cluster.verify.recorded_client": ("RecordedClient",),
    "quorate.cluster.verify.recorder": ("Recorder",),
    "quorate.django": None,
    "quorate.primitives.gossip.metrics": ("export",),
    "quorate.primitives.metrics": ("export",),
    "quorate.protocols.core": None,
    "quorate.protocols.raft": None,
    "quorate.services": None,
    "quorate.sync": None,
    "quorate.sync.transactions": None,
    "quorate.testing": None,
    "quorate.testkit.chaos": None,
    "quorate.testkit.chaos.record": ("read",),
    "quorate.testkit.chaos.report.page": ("write_report",),
    "quorate.testkit.checkers": None,
    "quorate.transactions": None,
}
"""The modules that the manual of any release imports from, with their public names. None stands for all that the module exports."""
SPECIAL_METHODS = {
    f"__{name}__"
    for name in "init call enter exit aenter aexit await iter next aiter anext len bool contains getitem setitem delitem".split()  # noqa: SIM905
}
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Promise(NamedTuple):
    """One line of a description."""

    name: str
    kind: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.name}: {self.kind} {self.detail}".rstrip()


def to_text(promises: Iterable[Promise]) -> str:
    return "".join(f"{promise}\n" for promise in sorted(set(promises)))


def from_text(text: str) -> Iterator[Promise]:
    for line in text.splitlines():
        name, _, rest = line.partition(": ")
        kind, _, detail = rest.partition(" ")
        yield Promise(name, kind, detail)


# Describing


def describe_installed() -> Iterator[Promise]:
    """Describes the Python API, the commands and the settings. A module that is absent from this release is skipped."""
    for path, names in MODULES.items():
        if module := _import_if_present(path):
            yield from describe_module(path, module, names)
    application = import_module("quorate.cluster.cli.application")
    if hasattr(application, "add_plugins"):  # 799a95c has no sub-commands of services.
        application.add_plugins()
    yield from describe_commands("quorate", application.app)
    yield from describe_settings("", import_module("quorate.cluster.runtime.config").NodeConfig)
    if services := _import_if_present("quorate.cluster.runtime.services"):
        for name, settings in services.settings_of_services().items():
            yield from describe_settings(f"services.{name}.", settings)


def _import_if_present(path: str) -> ModuleType | None:
    try:
        return import_module(path)
    except ModuleNotFoundError as error:
        if not f"{path}.".startswith(f"{error.name}."):
            raise
        return None


def describe_module(path: str, module: ModuleType, names: Iterable[str] | None = None) -> Iterator[Promise]:
    package = path.partition(".")[0]
    if names is None:
        functions = [name for name, value in vars(module).items() if inspect.isfunction(value) and _is_from(package, value)]
        classes = [name for name, value in vars(module).items() if inspect.isclass(value) and value.__module__ == module.__name__]
        names = {*getattr(module, "__all__", classes), *functions}
    for name in names:
        if name.startswith("_") or not hasattr(module, name):
            continue
        value = getattr(module, name)
        if inspect.ismodule(value):
            yield from describe_module(f"{path}.{name}", value)
        elif inspect.isclass(value) and _is_from(package, value):
            yield from _describe_class(f"{path}.{name}", value, package)
        else:
            yield _describe_value(f"{path}.{name}", value)


def _is_from(package: str, value: Any) -> bool:
    return value.__module__.partition(".")[0] == package


def _describe_value(name: str, value: Any, *, takes_self: bool = False) -> Promise:
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return Promise(name, "attribute")
    parameters = [
        parameter.replace(annotation=Parameter.empty, default=Parameter.empty if parameter.default is Parameter.empty else ...)
        for parameter in inspect.signature(value).parameters.values()
    ]
    if takes_self and parameters and parameters[0].kind in POSITIONAL:
        del parameters[0]
    signature = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    return Promise(name, "coroutine" if inspect.iscoroutinefunction(value) else "function", signature)


def _describe_class(path: str, kind: type, package: str) -> Iterator[Promise]:
    """Members that are inherited from the standard library are left out."""
    bases = [base.__name__ for base in kind.__mro__[1:-1] if not base.__name__.startswith("_") and base.__module__ not in ("abc", "typing")]
    exported = import_module(path.rpartition(".")[0]) if path.startswith("quorate.") and path.count(".") == 1 else None
    aliases = [name for name in getattr(exported, "__all__", ()) if any(getattr(exported, name) is base for base in kind.__mro__[1:-1])]
    yield Promise(path, "class", " ".join(base for base in dict.fromkeys([*bases, *aliases]) if base != "ReprEnum"))
    fields = [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else list(getattr(kind, "_fields", ()))
    if fields:
        yield Promise(path, "tuple" if issubclass(kind, tuple) else "fields", " ".join(fields))
    members = kind.__members__ if issubclass(kind, enum.Enum) else {}
    for name, member in members.items():
        yield Promise(f"{path}.{name}", "member", repr(member.value))
    if issubclass(kind, tuple):
        yield _describe_value(f"{path}.__new__", kind.__new__, takes_self=True)
    own_classes = [base for base in kind.__mro__ if _is_from(package, base)]
    declared = {name for base in own_classes for name in vars(base)}
    for name in declared - {*fields, *members}:
        if name in SPECIAL_METHODS or not name.startswith("_"):
            static = inspect.getattr_static(kind, name)
            value = getattr(kind, name) if isinstance(static, staticmethod | classmethod) else static
            yield _describe_value(f"{path}.{name}", value, takes_self=inspect.isfunction(static))
    for name in {name for base in own_classes for name in _assigned_by_constructor(base)} - {*fields, *declared}:
        yield Promise(f"{path}.{name}", "attribute")
    for name in getattr(kind, "__abstractmethods__", ()):
        same = [other for other in kind.__abstractmethods__ if other != name and getattr(kind, other) is getattr(kind, name)]
        yield Promise(f"{path}.{name}", "abstract", " ".join(sorted(same)))


def _assigned_by_constructor(kind: type) -> Iterator[str]:
    """Yields the public attributes that `__init__` assigns to `self`."""
    if inspect.isfunction(constructor := vars(kind).get("__init__")):
        previous: Any = None
        for instruction in dis.get_instructions(inspect.unwrap(constructor)):
            # One instruction may load two variables.
            target = previous[-1] if isinstance(previous, tuple) and previous else previous
            if instruction.opname == "STORE_ATTR" and target == "self" and not instruction.argval.startswith("_"):
                yield instruction.argval
            if instruction.opname != "EXTENDED_ARG":
                previous = instruction.argval


def describe_commands(path: str, app: typer.Typer) -> Iterator[Promise]:
    return _describe_command(path, typer.main.get_command(app))


def _describe_command(path: str, command: Any) -> Iterator[Promise]:
    arguments = []
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            name = parameter.name.upper() + ("..." if parameter.nargs == -1 else "")
            arguments.append(name if parameter.required else f"[{name}]")
            continue
        form = "switch" if parameter.is_flag or parameter.count else "value"
        traits = [form, *["repeatable"] * parameter.multiple, *["required"] * parameter.required]
        for spelling in (*parameter.opts, *parameter.secondary_opts):
            yield Promise(f"{path} {spelling}", "option", " ".join(traits))
    yield Promise(path, "command", " ".join(arguments))
    if hasattr(command, "list_commands"):
        context = typer.Context(command)
        for name in command.list_commands(context):
            yield from _describe_command(f"{path} {name}", command.get_command(context, name))


def describe_settings(prefix: str, model: type[BaseModel]) -> Iterator[Promise]:
    for name, field in model.model_fields.items():
        path, annotation = f"{prefix}{name}", field.annotation
        yield Promise(f"[{path}]", "setting", "required" if field.is_required() else "optional")
        if get_origin(annotation) is Literal:
            yield Promise(f"[{path}]", "choices", " ".join(map(str, get_args(annotation))))
        if get_origin(annotation) is dict:
            path, annotation = f"{path}.*", get_args(annotation)[-1]
        if inspect.isclass(annotation) and issubclass(annotation, BaseModel):
            yield from describe_settings(f"{path}.", annotation)


# Comparing


def breaking_changes(recorded: Iterable[Promise], current: Iterable[Promise]) -> list[str]:
    """Returns one sentence for each difference that can break a program, script or configuration file. Additions are allowed."""
    old = {(promise.name, promise.kind): promise.detail for promise in recorded}
    new = {(promise.name, promise.kind): promise.detail for promise in current}
    old_names = {name for name, _ in old}
    new_kinds = {name: kind for name, kind in new if kind != "abstract"}
    # A field is an attribute too.
    new_kinds |= {f"{name}.{field}": "attribute" for (name, kind), detail in new.items() if kind in RECORDS for field in detail.split()}
    found = []
    for (name, kind), detail in old.items():
        if (name, kind) in new:
            if kind in RULES and (reason := RULES[kind](detail, new[name, kind])):
                found.append(f"{name}: {reason}")
        elif kind in ("abstract", "choices") or new_kinds.get(name) == kind:
            continue  # A restriction was lifted, or an attribute became a field.
        elif name not in new_kinds:
            found.append(f"{name}: was removed")
        elif kind in RECORDS:
            found.append(f"{name}: no longer has the fields '{detail}'")
        else:
            found.append(f"{name}: is no longer {'an' if kind == 'attribute' else 'a'} {kind}")
    for (name, kind), detail in new.items():
        # A renamed abstract method lists its other name. A subclass that implements that name still works.
        is_renamed = kind == "abstract" and any((f"{_owner(name, kind)}.{other}", kind) in old for other in detail.split())
        is_demand = (kind == "abstract" and not is_renamed) or (kind in ("option", "setting") and "required" in detail.split())
        if is_demand and (name, kind) not in old and _owner(name, kind) in {*old_names, "[]"}:
            found.append(f"{name}: is new and {'abstract' if kind == 'abstract' else 'required'}")
    return sorted(set(found))


def _owner(name: str, kind: str) -> str:
    """Returns the name of the class, command or section that a name belongs to. The section of top-level settings is `[]`."""
    if kind == "setting":
        return f"[{name[1:-1].rpartition('.')[0].removesuffix('.*')}]"
    return name.rpartition(" " if kind == "option" else ".")[0]


def _parameters(signature: str) -> list[Parameter]:
    definition = ast.parse(f"def function{signature}: ...").body[0]
    assert isinstance(definition, ast.FunctionDef)
    arguments = definition.args
    positional = [*arguments.posonlyargs, *arguments.args]
    found = [
        Parameter(
            argument.arg,
            Parameter.POSITIONAL_ONLY if argument in arguments.posonlyargs else Parameter.POSITIONAL_OR_KEYWORD,
            default=... if index >= len(positional) - len(arguments.defaults) else Parameter.empty,
        )
        for index, argument in enumerate(positional)
    ]
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults):
        found.append(Parameter(argument.arg, Parameter.KEYWORD_ONLY, default=... if default else Parameter.empty))
    return found + [Parameter(argument.arg, kind) for argument, kind in zip((arguments.vararg, arguments.kwarg), VARIADIC) if argument]


def _signature_break(old_signature: str, new_signature: str) -> str:
    if old_signature == new_signature:
        return ""
    new = _parameters(new_signature)
    by_name = {parameter.name: parameter for parameter in new if parameter.kind not in (Parameter.POSITIONAL_ONLY, *VARIADIC)}
    by_index = dict(enumerate(parameter for parameter in new if parameter.kind in POSITIONAL))
    old = _parameters(old_signature)
    successors = []
    for index, parameter in enumerate(old):
        if parameter.kind in VARIADIC:
            if all(each.kind is not parameter.kind for each in new):
                return f"no longer takes {parameter}"
            if parameter.kind is Parameter.VAR_POSITIONAL and len(by_index) > sum(each.kind in POSITIONAL for each in old):
                return f"has a new parameter before {parameter}"
            continue
        successor = by_index.get(index) if parameter.kind is Parameter.POSITIONAL_ONLY else by_name.get(parameter.name)
        if successor is None:
            return f"no longer takes the parameter {parameter.name}"
        if parameter.kind in POSITIONAL and by_index.get(index) is not successor:
            return f"no longer takes {parameter.name} at position {index + 1}"
        if successor.default is Parameter.empty and parameter.default is not Parameter.empty:
            return f"now requires the parameter {parameter.name}"
        successors.append(successor)
    added = [each.name for each in new if each not in successors and each.kind not in VARIADIC and each.default is Parameter.empty]
    return f"now requires the parameter {added[0]}" if added else ""


def _arguments_break(old_usage: str, new_usage: str) -> str:
    """Arguments of a command are compared by position, because a script never names them."""
    old, new = old_usage.split(), new_usage.split()
    is_kept = (
        len(new) >= len(old)
        and all(("[" in now or "[" not in before) and ("..." in now or "..." not in before) for before, now in zip(old, new))
        and all("[" in added for added in new[len(old) :])
    )
    return "" if is_kept else f"took the arguments '{old_usage}', and now takes '{new_usage}'"


def _option_break(old: str, new: str) -> str:
    before, now = set(old.split()), set(new.split())
    return "" if before - {"required"} <= now and ("required" in before or "required" not in now) else f"was '{old}', and is now '{new}'"


def _missing(what: str) -> Callable[[str, str], str]:
    return lambda old, new: next((f"lost the {what} {word}" for word in old.split() if word not in new.split()), "")


RECORDS = ("tuple", "fields")
RULES: Mapping[str, Callable[[str, str], str]] = {
    "function": _signature_break,
    "coroutine": _signature_break,
    "class": _missing("base class"),
    # A tuple may be unpacked, so even a field at its end breaks programs. The order of a dataclass's fields is that of its __init__.
    "tuple": lambda old, new: "" if old == new else f"had the fields '{old}', and now has '{new}'",
    "fields": _missing("field"),
    "member": lambda old, new: "" if old == new else f"had the value {old}, and now has {new}",
    "command": _arguments_break,
    "option": _option_break,
    "setting": lambda old, new: "is now required" if (old, new) == ("optional", "required") else "",
    "choices": _missing("choice"),
}
"""For each kind of promise, a function of the recorded and the current detail that returns how the promise is broken, or ""."""

if __name__ == "__main__":
    print(to_text(describe_installed()), end="")
