"""Parses the well-formed arguments of a command without Typer's value conversion, which imports pydantic.

Importing pydantic would take about a third of the CPU time of `quorate get`, a command that scripts call in loops. This parser reads the
same parameter declarations as Typer and never reports an error. Any command line that it does not fully understand is passed to Typer.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, get_args, get_type_hints

lazy from typer._click import Command

NUMBER_FORMS = {int: r"[0-9]{1,18}", float: r"[0-9]{1,9}(\.[0-9]{1,9})?"}


def parse_plain(command: Command, function: Callable[..., None], words: Sequence[str]) -> dict[str, object] | None:
    """Parses `words` into keyword arguments for `function`. Returns None if the words must be parsed by Typer instead.

    `command` is the command that Typer built from `function`.
    """
    hints = get_type_hints(function, include_extras=True)
    parameters: list[Any] = command.params
    options = {spelling: each for each in parameters if each.param_type_name == "option" for spelling in each.opts}
    unfilled = [each for each in parameters if each.param_type_name == "argument"]
    given: dict[str, object] = {}
    remaining = iter(words)
    for word in remaining:
        if word in options and options[word].is_flag:
            given[options[word].name] = True
            continue
        if word in options:
            parameter, text = options[word], next(remaining, "")
        elif unfilled:
            parameter, text = unfilled.pop(0), word
        else:
            return None
        if not text or text.startswith("-") or parameter.name in given or (value := _convert(text, hints[parameter.name])) is None:
            return None
        given[parameter.name] = value
    return None if any(each.required and each.name not in given for each in parameters) else given


def _convert(text: str, hint: object) -> object:
    """Converts `text` to the type in `hint`, which has the form `Annotated[kind, declaration]`.

    Returns None if the type is neither a string nor a number, or if `text` is not a number in the declared range.
    """
    kind, declaration = get_args(hint)
    if kind in (str, str | None):
        return text
    if kind not in NUMBER_FORMS or not re.fullmatch(NUMBER_FORMS[kind], text):
        return None
    number = kind(text)
    is_within = (declaration.min is None or declaration.min <= number) and (declaration.max is None or number <= declaration.max)
    return number if is_within else None
