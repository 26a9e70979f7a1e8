"""Converts human-written setting values into the types that a pydantic model declares.

The conversion is driven by the type and name of each field, so it works for every setting, including the settings of services. Choices are
case-insensitive, and `~` in a path is expanded. If the name of a numeric setting ends in a unit, such as `_ms`, the value can be written in
any compatible unit.
"""

import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin

from pydantic import BaseModel, BeforeValidator, PlainValidator, ValidationError, WrapValidator
from pydantic_core import ErrorDetails

from quorate.inputs import values
from quorate.inputs.files import expand_path, read_text
from quorate.units import BYTES, INTEGER_MAX, parse_duration, parse_number, parse_size, parse_whole_duration, parse_whole_number

TIME_UNITS = {"us": "us", "ms": "ms", "s": "s", "seconds": "s", "minutes": "min", "hours": "h", "days": "d"}
SIZE_UNITS = {"bytes": "B", "kib": "KiB", "mib": "MiB", "gib": "GiB"}
"""Maps the suffix of a setting's name to the setting's unit."""
_STRING_OR_SPACE = re.compile(
    r'''"""(?:[^\\]|\\.)*?(?:"""|\Z) | \'{3}.*?(?:\'{3}|\Z) | "(?:[^"\\\n]|\\.)*+"? | '[^'\n]*'? | \#[^\n]* | \xa0''',
    re.DOTALL | re.VERBOSE,
)

Location = tuple[int | str, ...]


class WrittenFloat(float):
    """A float that keeps its original text, so that ambiguous input can be detected. For example, `1.000` might mean one thousand."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return str(self._text)


def parse_toml(text: str) -> dict[str, object]:
    """Parses TOML text. Raises ValueError if the text is invalid. The error never quotes a value."""
    try:
        return tomllib.loads(_with_plain_spaces(text), parse_float=WrittenFloat)
    except RecursionError:
        raise ValueError("not valid TOML: it is nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"not valid TOML: {error}{_advice(text, str(error))}") from None


def read_toml(path: Path) -> dict[str, object]:
    """Reads a TOML file. Raises OSError, or ValueError if the file is too large, is not text, or is not valid TOML."""
    text = read_text(path)
    if not text and path.stat().st_size:
        raise ValueError("not valid TOML: the file contains only a byte order mark")
    return parse_toml(text)


def _with_plain_spaces(text: str) -> str:
    """Replaces non-breaking spaces with plain spaces, except in strings and comments. Text copied from web pages often contains
    non-breaking spaces.
    """
    if "\xa0" not in text:
        return text
    return _STRING_OR_SPACE.sub(lambda found: " " if found[0] == "\xa0" else found[0], text)


def _advice(text: str, problem: str) -> str:
    number = problem.rpartition("at line ")[2].partition(",")[0]
    line = text.split("\n")[int(number) - 1] if number.isdecimal() else ""
    if any(quote in line for quote in "“”„‘’"):
        return '; replace the typographic quotes with straight ones (")'
    if line.startswith("```"):
        return "; remove the lines of the Markdown code fence"
    if "\\" in line:
        return "; put a path with backslashes in single quotes"
    if "=" in line and problem.startswith(("Invalid value", "Expected newline", "Unclosed inline")):
        return '; write true and false in lower case, and put text and values with a unit in quotes, as in "30s"'
    return ""


def load_values[Model: BaseModel](model: type[Model], given: Mapping[str, object]) -> Model:
    """Converts and validates the settings from one source. Raises a ValueError that lists every invalid setting."""
    converter = Converter()
    try:
        loaded = model.model_validate(converter.convert(model, given))
    except ValidationError as error:
        raise ValueError(converter.explain(error, model)) from None
    if converter.soft_errors:
        raise ValueError("; ".join(converter.soft_errors))
    return loaded


class Converter:
    """Converts the settings from one or more sources.

    Later sources override earlier ones. Values that cannot be parsed are passed on unchanged, for pydantic to validate.
    """

    def __init__(self, *, missing: str = "Field required") -> None:
        self._missing = missing
        """The message that `explain` uses for a missing required setting."""
        self._problems: dict[Location, tuple[object, str]] = {}

    @property
    def soft_errors(self) -> list[str]:
        """A message for each questionable value, such as `true` or `1.000` in a numeric setting.

        The converter rejects these values, but pydantic alone would accept them as numbers or paths.
        """
        return [f"{_dotted(location)}: {problem}" for location, (value, problem) in self._problems.items() if _passes_pydantic(value)]

    def convert(self, model: type[BaseModel], given: Mapping[str, object], location: Location = ()) -> dict[str, object]:
        """Returns the converted settings, with their names spelled as in the model."""
        # A field with several aliases is left to pydantic.
        fields = {field.alias or name: name for name, field in model.model_fields.items() if field.validation_alias == field.alias}
        spellings = {values.folded(name): name for name in fields}
        result: dict[str, object] = {}
        for written, value in given.items():
            name = spellings.get(values.folded(written), written)
            if name != written and (name in given or name in result or written in fields):
                name = written  # The setting appears under two spellings. Keeping both makes pydantic report the duplicate.
            if name not in fields or (_has_raw_validator(model, fields[name]) and not isinstance(value, Mapping)):
                result[name] = value
                continue
            field = model.model_fields[fields[name]]
            has_lower_bound = any(hasattr(rule, "ge") or hasattr(rule, "gt") for rule in field.metadata)
            lowest = -INTEGER_MAX if has_lower_bound else 0
            # A plain integer is checked only against the field's own bounds, because -1 or a huge number may mean "no limit".
            is_plain = _unwrap(field.annotation) is int and type(value) is int and lowest <= value <= INTEGER_MAX
            self._problems.pop((*location, name), None)
            result[name] = value if is_plain else self._value(field.annotation, value, (*location, name))
        return result

    def explain(self, error: ValidationError, model: type[BaseModel]) -> str:
        """Returns a message that lists each invalid setting with its problem and its valid values."""
        return "; ".join(self._explain(problem, model) for problem in error.errors())

    def _value(self, annotation: object, value: object, location: Location) -> object:
        kind = _unwrap(annotation)
        origin, arguments = get_origin(kind), get_args(kind)
        self._problems.pop(location, None)
        if isinstance(value, Mapping) and isinstance(kind, type) and issubclass(kind, BaseModel):
            return self.convert(kind, value, location)
        if isinstance(value, Mapping) and origin in (dict, Mapping) and arguments:
            return {key: self._value(arguments[1], each, (*location, key)) for key, each in value.items()}
        if isinstance(value, str | list) and origin in (list, set, frozenset, tuple) and arguments[1:] in ((), (...,)) and arguments:
            items = values.split_list(value) if isinstance(value, str) else value
            return [self._value(arguments[0], each, (*location, index)) for index, each in enumerate(items)]
        try:
            return value if value is None else _scalar(kind, value, location)
        except ValueError as error:
            self._problems[location] = value, str(error)
            return value

    def _explain(self, problem: ErrorDetails, model: type[BaseModel]) -> str:
        location = problem["loc"]
        name = _dotted(location)
        if location in self._problems:
            return f"{name}: {self._problems[location][1]}"
        is_misplaced = problem["type"] in ("extra_forbidden", "model_type") and not isinstance(problem["input"], Mapping)
        field = model.model_fields.get(str(location[-1])) if is_misplaced and len(location) > 1 else None
        if field is not None and get_origin(field.annotation) is not dict:  # A table cannot slip into the section above it.
            return f"{name}: {location[-1]} is a top-level setting, so in a TOML file it must precede the first [section]"
        if problem["type"] == "extra_forbidden":
            return f"{name}: no such setting{_accepted(location, model)}"
        if problem["type"] == "missing":
            return f"{name}: {self._missing}"
        message = problem["msg"].removeprefix("Value error, ")
        return f"{name}: {message} (got {problem['input']!r:.80})" if name else message


def _has_raw_validator(model: type[BaseModel], name: str) -> bool:
    """Returns whether one of the model's validators expects the unconverted value of this field."""
    field = model.model_fields[name]
    validators = model.__pydantic_decorators__.field_validators.values()
    return any(isinstance(rule, BeforeValidator | PlainValidator | WrapValidator) for rule in field.metadata) or any(
        each.info.mode != "after" and {name, "*"} & set(each.info.fields) for each in validators
    )


def _scalar(kind: object, value: object, location: Location) -> object:
    if kind is bool:
        return values.boolean(value)
    if kind is int or kind is float:
        return _number(value, str(location[-1]).replace("-", "_"), is_whole=kind is int)
    if kind is str and (type(value) is int or isinstance(value, WrittenFloat)):
        return str(value)
    if kind is Path and isinstance(value, str):
        return str(expand_path(trimmed_path(value)))
    with suppress(ValueError):  # Pydantic lists the valid choices.
        return values.choice("off" if value is False else value, _choices(kind))  # YAML reads `off` as false.
    return value


def trimmed_path(text: str) -> str:
    """Strips surrounding whitespace from a path, unless a file exists under the unstripped name.

    This also removes the trailing carriage return from a value in an environment file with Windows line endings.
    """
    return text if os.path.exists(text) else text.strip()


def _number(value: object, name: str, *, is_whole: bool) -> float:
    unit = "" if "_per_" in name else name.removesuffix("_max").removesuffix("_min").rpartition("_")[2]
    if unit in TIME_UNITS:
        return parse_whole_duration(value, TIME_UNITS[unit]) if is_whole else parse_duration(value, TIME_UNITS[unit])
    if unit in SIZE_UNITS and is_whole:
        return parse_size(value, SIZE_UNITS[unit])
    if unit in SIZE_UNITS and isinstance(value, str) and value.rstrip()[-1:].isalpha():
        return float(parse_size(value) / BYTES[SIZE_UNITS[unit].lower()])
    return parse_whole_number(value) if is_whole else parse_number(value)


def _choices(kind: object) -> list[str]:
    found: Iterable[object] = get_args(kind) if get_origin(kind) is Literal else ()
    if isinstance(kind, type) and issubclass(kind, Enum):
        found = (member.value for member in kind)
    return [each for each in found if isinstance(each, str)]


def _passes_pydantic(value: object) -> bool:
    """Returns True if pydantic's built-in validation would accept the value as a number or a path.

    The result is False for text such as "auto", even if a service has a custom validator that accepts the text.
    """
    try:
        float(value)  # type: ignore[arg-type]
    except OverflowError:
        return True
    except TypeError, ValueError:
        return str(value).startswith("~")
    return True


def _unwrap(annotation: object) -> object:
    """Returns the type annotation without any `Annotated` wrapper or `| None` alternative."""
    origin, arguments = get_origin(annotation), [each for each in get_args(annotation) if each is not NoneType]
    if origin is Annotated or (origin in (Union, UnionType) and len(arguments) == 1):
        return _unwrap(arguments[0])
    return annotation


def _dotted(location: Location) -> str:
    return ".".join(map(str, location))


def _accepted(location: Location, model: type[BaseModel]) -> str:
    """Returns a list of valid setting names, to be appended to an error about an unknown setting.

    The list covers the section in which the unknown setting was found (`location`).
    """
    kind: object = model
    for name in location[:-1]:
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            kind = _unwrap(kind.model_fields[str(name)].annotation) if name in kind.model_fields else None
        else:  # All values of a table have the same type, regardless of their names.
            kind = next((each for each in reversed(get_args(kind)) if each is not ...), None)
    return f"; accepted: {', '.join(kind.model_fields)}" if isinstance(kind, type) and issubclass(kind, BaseModel) else ""
