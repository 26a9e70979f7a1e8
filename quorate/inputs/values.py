"""Booleans, choices, lists and nested settings, from text or from the values of a parsed TOML, YAML or JSON document."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from quorate.text import quoted

_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_ABBREVIATIONS = {"warn": "warning"}


def boolean(value: object) -> bool:
    """Reads true, false, yes, no, on, off, 1 or 0, in any letter case."""
    found = _BOOLEANS.get(str(value).strip().lower()) if isinstance(value, str | int) else None
    if found is None:
        raise ValueError(f"expected true or false, got {quoted(value)}")
    return found


def choice(value: object, choices: Iterable[str]) -> str:
    """Returns the one of `choices` that `value` names. Letter case, surrounding spaces, `-` and `_` do not matter."""
    known = list(choices)
    found = [each for each in known if isinstance(value, str) and folded(each) == folded(value)]
    if not found and isinstance(value, str):
        word = folded(value).replace("-", "")
        found = [each for each in known if folded(each).replace("-", "") in (word, _ABBREVIATIONS.get(word))]
    if value in found or len(found) == 1:
        return str(value) if value in found else found[0]
    raise ValueError(f"expected one of {', '.join(known)}, got {quoted(value)}")


def folded(word: str) -> str:
    """Returns the form in which keywords are compared: lower case, without surrounding spaces, and with `-` in place of `_`."""
    return word.strip().lower().replace("_", "-")


def split_list(text: str) -> list[str]:
    """Splits a list whose items are separated by commas, semicolons, spaces or line ends."""
    return re.findall(r"[^\s,;\ufeff]+", text)


def merged(earlier: Mapping[str, Any], later: Mapping[str, object]) -> dict[str, Any]:
    """Combines nested settings section by section. The later value of a setting wins."""
    result = dict(earlier)
    for name, value in later.items():
        result[name] = merged(result[name], value) if isinstance(value, Mapping) and isinstance(result.get(name), Mapping) else value
    return result
