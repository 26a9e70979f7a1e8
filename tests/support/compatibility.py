"""Describes the public interface that the manual shows, as text with one sorted line for each name, command, option and setting:

    quorate.Client.get: coroutine (key, *, revision=0)
    quorate.Consistency.LOCAL: member 2
    quorate get --revision: option value
    [timing.lease_ms]: setting optional

Hidden options are left out, because the manual does not teach them.
"""

import dataclasses
import enum
import inspect
import re
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from typing import Literal, get_args, get_origin

import typer
from pydantic import BaseModel

from quorate.cli import dispatch
from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.node.services import settings_of_services
from tests.support.paths import ROOT
from tests.support.sync_parity import public_members

REEXPORTING_MODULES = ("quorate.django", "quorate.sync", "quorate.sync.transactions", "quorate.transactions")
"""The modules of which the API reference says that they also export names that it lists elsewhere."""

_members = cache(public_members)


def listed_names(*, without_pages: Iterable[str] = ()) -> list[str]:
    """Returns the qualified names that the API reference lists."""
    pages = sorted(page for page in (ROOT / "docs/reference/api").glob("*.md") if page.stem not in without_pages)
    return [name for page in pages for name in re.findall(r"^- `(quorate[\w.]+)`$", page.read_text("utf-8"), re.MULTILINE)]


def _imported_names() -> Iterator[str]:
    """Yields the qualified names that the manual's examples import."""
    for page in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]:
        for module, names in re.findall(r"^ *from (quorate[\w.]*) import ([\w, ]+)", page.read_text("utf-8"), re.MULTILINE):
            yield from (f"{module}.{name.split()[0]}" for name in names.split(","))


def _reexported_names() -> Iterator[str]:
    for module in REEXPORTING_MODULES:
        yield from (f"{module}.{name}" for name in import_module(module).__all__)


def describe_interface() -> str:
    """Returns the description of the Python API, the commands and the settings."""
    dispatch.add_plugins()
    lines = [
        *describe_names([*listed_names(), *sorted({*_imported_names(), *_reexported_names()})]),
        *describe_command("quorate", typer.main.get_command(dispatch.complete_application())),
        *describe_settings("", NodeConfig),
    ]
    for service, settings in settings_of_services().items():
        lines += describe_settings(f"services.{service}.", settings)
    return "".join(f"{line.rstrip()}\n" for line in sorted(set(lines)))


def describe_names(names: Iterable[str]) -> Iterator[str]:
    """Describes each class or function under the first of its names. Any further name refers to that one."""
    values = {name: resolve_name(name) for name in names}
    first_names = {}
    for name, value in values.items():
        if inspect.isfunction(value) or (inspect.isclass(value) and value.__module__ != "builtins"):
            first_names.setdefault(value, name)
    for name, value in values.items():
        if not (callable(value) and value in first_names):
            yield f"{name}: {'module' if inspect.ismodule(value) else 'constant'}"
        elif first_names[value] != name:
            yield f"{name}: same as {first_names[value]}"
        elif inspect.isclass(value):
            yield from _describe_class(name, value, first_names)
        else:
            yield _describe_function(name, value)


def _describe_function(name, function, *, takes_self=False) -> str:
    parameters = [
        each.replace(annotation=each.empty, default=each.default if _is_literal(each.default) else ...)
        for each in inspect.signature(function).parameters.values()
    ]
    if takes_self and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    signature = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    return f"{name}: {'coroutine' if inspect.iscoroutinefunction(function) else 'function'} {signature}"


def _is_literal(default) -> bool:
    return default is inspect.Parameter.empty or default is None or type(default) in (bool, int, float, str, bytes)


def _describe_class(path, kind, public_names) -> Iterator[str]:
    """Leaves out the members that the class inherits unchanged from a public class or from a library."""
    bases = [base for base in kind.__mro__[1:-1] if base in public_names or base.__module__ == "builtins"]
    yield f"{path}: class {' '.join(public_names.get(base, base.__name__) for base in bases)}"
    fields = [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else getattr(kind, "_fields", ())
    if fields := [field for field in fields if not field.startswith("_")]:
        yield f"{path}: fields {' '.join(fields)}"
    inherited = {name for base in bases for name in (*_members(base), "__init__")}
    for name in sorted({*_members(kind), "__init__"} - set(fields)):
        owner = next((base for base in kind.__mro__ if name in vars(base)), None)
        if name in inherited and (owner is None or any(owner in base.__mro__ for base in bases)):
            continue
        if not (owner or kind).__module__.startswith("quorate") or (owner is None and hasattr(kind, name) and name.startswith("_")):
            continue
        value = getattr(kind, name, None)
        if isinstance(value, enum.Enum):
            yield f"{path}.{name}: member {value.value!r}"
        elif inspect.isfunction(value) or inspect.ismethod(value):
            yield _describe_function(f"{path}.{name}", value, takes_self=inspect.isfunction(vars(owner)[name]))
        else:
            yield f"{path}.{name}: attribute"
    if abstract := _members(kind) & set(getattr(kind, "__abstractmethods__", ())):
        yield f"{path}: abstract {' '.join(sorted(abstract))}"


def describe_command(path: str, command) -> Iterator[str]:
    arguments = []
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            name = parameter.name.upper() + ("..." if parameter.nargs == -1 else "")
            arguments.append(name if parameter.required else f"[{name}]")
        elif not parameter.hidden:
            form = "switch" if parameter.is_flag or parameter.count else "value"
            traits = [form, *["repeatable"] * parameter.multiple, *["required"] * parameter.required]
            yield from (f"{path} {spelling}: option {' '.join(traits)}" for spelling in (*parameter.opts, *parameter.secondary_opts))
    yield f"{path}: command {' '.join(arguments)}"
    if hasattr(command, "list_commands"):
        context = typer.Context(command)
        for name in command.list_commands(context):
            if not (subcommand := command.get_command(context, name)).hidden:
                yield from describe_command(f"{path} {name}", subcommand)


def describe_settings(prefix: str, model: type[BaseModel]) -> Iterator[str]:
    for name, field in model.model_fields.items():
        path = f"{prefix}{name}"
        annotation = field.annotation
        choices = get_args(annotation) if get_origin(annotation) is Literal else ()
        yield f"[{path}]: setting {'required' if field.is_required() else 'optional'} {' '.join(map(str, choices))}"
        if get_origin(annotation) is dict:
            path = f"{path}.*"
            annotation = get_args(annotation)[-1]
        if inspect.isclass(annotation) and issubclass(annotation, BaseModel):
            yield from describe_settings(f"{path}.", annotation)
