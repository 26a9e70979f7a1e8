"""Parses booleans, choices, lists and nested settings from text, or from the values of a parsed TOML, YAML or JSON document."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from quorate.text import quoted

_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_ABBREVIATIONS = {"warn": "warning"}


def boolean(value: object) -> bool:
    """Parses true, false, yes, no, on, off, 1 or 0, ignoring case."""
    found = _BOOLEANS.get(str(value).strip().lower()) if isinstance(value, str | int) else None
    if found is None:
        raise ValueError(f"expected true or false, got {quoted(value)}")
    return found


def choice(value: object, choices: Iterable[str]) -> str:
    """Returns the item of `choices` that matches `value`, ignoring case, surrounding spaces, `-` and `_`."""
    known = list(choices)
    found = [each for each in known if isinstance(value, str) and folded(each) == folded(value)]
    if not found and isinstance(value, str):
        word = folded(value).replace("-", "")
        found = [each for each in known if folded(each).replace("-", "") in (word, _ABBREVIATIONS.get(word))]
    if value in found or len(found) == 1:
        return str(value) if value in found else found[0]
    raise ValueError(f"expected one of {', '.join(known)}, got {quoted(value)}")


def folded(word: str) -> str:
    """Normalizes a keyword for comparison by lowercasing it, stripping surrounding spaces, and replacing `_` with `-`."""
    return word.strip().lower().replace("_", "-")


def split_list(text: str) -> list[str]:
    """Splits a list whose items are separated by commas, semicolons, spaces or newlines."""
    return re.findall(r"[^\s,;\ufeff]+", text)


def merged(earlier: Mapping[str, Any], later: Mapping[str, object]) -> dict[str, Any]:
    """Merges nested settings section by section. Values in `later` take precedence."""
    result = dict(earlier)
    for name, value in later.items():
        result[name] = merged(result[name], value) if isinstance(value, Mapping) and isinstance(result.get(name), Mapping) else value
    return result
