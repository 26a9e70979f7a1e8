"""Parses the values of all options and arguments with the parsers in quorate.inputs, before Typer checks their ranges.

The declaration of a parameter selects its parser, so a new command needs no extra code:

    float with the metavar SECONDS     a duration: 30, 30s, 1m30s
    int with the metavar BYTES or MIB  a size: 512, 1GiB
    int with the metavar DAYS          a duration: 90, 90d, 4w
    any other int or float             a finite number of at most 64 bits
    Path, or the metavar FILE or OUT   a path, in which `~` is expanded
    Enum, Literal, or a metavar a|b|c  a case-insensitive choice
    str with case_sensitive=False      a keyword, which is converted to lowercase

Relies on internals of Typer: wrapping `process_value` and `get_params`. Other modules name `typer._click` only in annotations. After a
change: `AttributeError`. Tested by tests/deterministic/cli/test_option_values.py.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import typer
from typer.core import TyperGroup
from typer.models import ParameterInfo

from quorate.cli.options import check_global_options
from quorate.cli.output import without_passwords
from quorate.inputs import values
from quorate.inputs.files import expand_path
from quorate.text import escape_controls
lazy from quorate.cli.root_help import print_help
lazy from quorate.units import parse_duration, parse_number, parse_size, parse_whole_duration, parse_whole_number

ValueParser = Callable[[str], object]

SIZE_UNITS = {"BYTES": "B", "MIB": "MiB"}


class RootGroup(TyperGroup):
    """The root command group of `quorate`. The group installs the parsers for option and argument values in all of its subcommands."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        with_value_parsers(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with _escaping_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with _escaping_usage_errors():
            return super().invoke(ctx)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        print_help(self, ctx)  # Typer's own method also prints the help, and leaves the formatter empty.


@contextmanager
def _escaping_usage_errors() -> Iterator[None]:
    """Escapes the arguments that Typer quotes in its errors, and masks their passwords. The errors' class depends on Typer's version."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "format_message") and hasattr(error, "message"):
            error.message = escape_controls(without_passwords(error.message))
        raise


def with_value_parsers[Command](command: Command) -> Command:
    """Installs the value parsers and the check of global options in a built command and its subcommands. Returns the command."""
    built: Any = command
    for parameter in built.params:
        parameter.process_value = partial(_process, parameter, parameter.process_value, built.callback)
    built.get_params = partial(_without_types_of_flags, built.get_params)
    if not hasattr(built, "commands"):
        built.invoke = partial(_invoke_checked, built.invoke)
    for below in getattr(built, "commands", {}).values():
        with_value_parsers(below)
    return command


def _invoke_checked(invoke: Callable[[typer.Context], object], context: typer.Context) -> object:
    check_global_options(context)
    return invoke(context)


def _without_types_of_flags(get_params: Callable[[typer.Context], list[Any]], context: typer.Context) -> list[Any]:
    """Returns a command's parameters, after clearing the metavar of each boolean flag.

    With a metavar, Typer's help shows `<bool>` next to a flag as if the flag took a value. This function wraps `get_params` because the
    `--help` flag appears only in the list that `get_params` returns.
    """
    parameters = get_params(context)
    for parameter in parameters:
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    return parameters


def _process(parameter: Any, process: Callable[..., object], function: object, context: typer.Context, value: object) -> object:
    is_list = isinstance(value, list | tuple)
    given = value if isinstance(value, list | tuple) else [value]
    if any(isinstance(each, str) for each in given) and (read := _parser_for(function, parameter)):
        try:
            converted = [read(each) if isinstance(each, str) else each for each in given]
        except ValueError as error:
            raise typer.BadParameter(str(error), ctx=context, param=parameter) from None
        value = converted if is_list else converted[0]
    return process(context, value)


def _parser_for(function: object, parameter: Any) -> ValueParser | None:
    kind = get_type_hints(function, include_extras=True).get(parameter.name)
    declaration = next((each for each in get_args(kind) if isinstance(each, ParameterInfo)), None)
    if declaration is not None and declaration.parser is not None:
        return None
    while get_origin(kind) in (Annotated, Union, UnionType, list):
        kind = next(each for each in get_args(kind) if each is not NoneType)
    metavar = (parameter.metavar or "").strip("[].")
    if kind is float:
        return parse_duration if metavar == "SECONDS" else parse_number
    if kind is int and metavar == "DAYS":
        return partial(parse_whole_duration, unit="d")
    if kind is int:
        return partial(parse_size, unit=SIZE_UNITS[metavar]) if metavar in SIZE_UNITS else parse_whole_number
    if kind is Path or metavar in ("FILE", "OUT"):
        return _path
    choices = [member.value for member in kind] if isinstance(kind, type) and issubclass(kind, Enum) else []
    choices += get_args(kind) if get_origin(kind) is Literal else ()
    choices += metavar.split("|") if re.fullmatch(r"[a-z-]+(\|[a-z-]+)+", metavar) else ()
    if choices and all(isinstance(each, str) for each in choices):
        return partial(_choice, choices)
    if kind is str and declaration is not None and not declaration.case_sensitive:
        return lambda text: text.strip().lower()
    return None


def _choice(choices: list[str], text: str) -> str:
    """Returns the choice that matches `text`.

    If no choice matches, returns `text` unchanged, so that Typer or the command can report an error that lists the choices.
    """
    try:
        return values.choice(text, dict.fromkeys(choices))
    except ValueError:
        return text


def _path(text: str) -> str:
    return str(expand_path(text)) if text.startswith("~") else text
