"""Reads history files in Quorate's JSON Lines format and in the formats of other test tools.

Quorate's format has one JSON object per line and starts with a header:

    {"quorate": "history", "version": 1, "model": "kv", "seed": 7, "facts": {"initial": null}}
    {"type": "invoke", "process": 0, "f": "put", "key": "x", "value": "1", "time": 1200}
    {"type": "invoke", "process": 1, "f": "get", "key": "x", "time": 1300}
    {"type": "ok", "process": 0, "value": 17, "time": 2100}
    {"type": "info", "process": 1, "error": "Uncertain: no response", "time": 9000}

`value` is the argument of an invocation or the result of an `ok`, and is omitted if it is null. `fail` means that the operation did not
take effect and never will. `info` means that the outcome is unknown, and that the process number is not used again. Times are in
nanoseconds and are used only for display.

A value is null, a boolean, an integer, a string, an array (tuple), or {"hex": "ff00"} for bytes. Bytes that are valid UTF-8 always become a
string, so that each value has one canonical form. `normalize` converts a value to that form.
"""

import json
import re
from collections.abc import Iterator
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO

from quorate.inputs.files import read_lines
from quorate.inputs.values import folded
from quorate.testkit.checkers.histories.events import INVOKE, KINDS, Event, assemble, checked_depth, checked_number
from quorate.testkit.checkers.histories.history import NUMBER_BITS_MAX, BadHistory, History
from quorate.testkit.checkers.histories.jepsen import edn_events, log_events

VERSION = 1
JSON_LINES_START = re.compile(r'\s*\{\s*"')
JSON_ARRAY_START = re.compile(r'\s*\[\s*\{\s*"\w+"\s*:')
LINE_LENGTH_MAX = 64 << 20
"""The maximum length of a line. A line holds one event, or a whole history that Clojure printed as one vector."""
FORMATS = "Quorate's JSON Lines, Jepsen's EDN operations ({:process 0, :type :invoke, ...}), or Jepsen's log lines"
QUOTED_CHARACTERS_MAX = 60
"""The maximum number of characters of an invalid line that an error message quotes."""


def normalize(value: object) -> object:
    """Converts a value to its canonical form. Raises TypeError if a history cannot hold the value."""
    match value:
        case None | bool() | int():
            return value
        case str():
            return str(value)
        case bytes():
            try:
                return value.decode()
            except UnicodeDecodeError:
                return bytes(value)
        case tuple() | list():
            return tuple(normalize(item) for item in value)
    raise TypeError(f"a history value must be None, bool, int, str, bytes or a tuple of these, got {value!r:.100}")


def to_json(value: object) -> object:
    """Converts a normalized value to its JSON representation."""
    match value:
        case bytes():
            return {"hex": value.hex()}
        case tuple():
            return [to_json(item) for item in value]
        case _:
            return value


def from_json(value: object, depth: int = 0) -> object:
    """Converts a JSON value to a normalized value. Raises ValueError if a history cannot hold the value."""
    match value := _integer(value):
        case None | bool() | str():
            return value
        case int():
            return checked_number(value)
        case list():
            return tuple(from_json(item, depth + 1) for item in checked_depth(value, depth))
        case {"hex": str(digits), **others} if not others:
            return normalize(bytes.fromhex(digits))
    raise ValueError(f"invalid history value: {json.dumps(value)[:QUOTED_CHARACTERS_MAX]}")


def read(path: str | Path) -> History:
    """Reads a history file and detects its format.

    The supported formats are the JSON Lines that `Recorder` writes, Jepsen's EDN operations, and Jepsen's log lines.

    Args:
        path: The path of the file.

    Returns:
        The history, which can be passed to `check`.

    Raises:
        BadHistory: The file is empty, malformed or inconsistent. The message includes the line number.
        OSError: The file cannot be opened or read.
    """
    with open(path, "rb") as file:
        return read_stream(file, str(path))


def read_stream(file: BinaryIO, source: str) -> History:
    """Reads a history from an open file. `source` is the name used in error messages."""
    lines = _lines(file, source)
    number, head = 1, ""
    for number, head in lines:  # noqa: B007
        if head.strip():
            break
    else:
        raise BadHistory(source, number, f"the file is empty; expected {FORMATS}")
    if JSON_LINES_START.match(head):
        facts: dict[str, object] = {"format": "json"} | _header(head, number, source)
        return assemble(_json_events(lines, facts, source), source=source, facts=facts)
    start = [(number, head), *islice(lines, 2 if head.strip() == "[" else 0)]
    if JSON_ARRAY_START.match("".join(line for _, line in start)):
        raise BadHistory(
            source, number, "the file is a JSON array, but a history must have one object per line; convert it with `jq -c '.[]'`"
        )
    text = (_checked_text(number, line, source) for number, line in chain(start, lines))
    if head.lstrip()[0] in "{[(;#":
        return assemble(edn_events(text, source), source=source, facts={"format": "edn"})
    if "jepsen" in head:
        return assemble(log_events(text, source), source=source, facts={"format": "log"})
    raise BadHistory(source, number, f"unrecognized format: {_quoted(head)}; expected {FORMATS}")


def _lines(file: BinaryIO, source: str) -> Iterator[tuple[int, str]]:
    """Yields (line number, text) pairs. Invalid UTF-8 is kept as surrogates, because a crash of the recorder might have truncated the last
    character.
    """
    number = 0
    try:
        for number, line in enumerate(read_lines(file, line_length_max=LINE_LENGTH_MAX, errors="surrogateescape"), 1):
            yield number, line
    except ValueError as error:
        raise BadHistory(source, number + 1, str(error)) from None


def _header(line: str, number: int, source: str) -> dict[str, object]:
    expected = 'expected the header {"quorate": "history", "version": 1, ...}'
    header = _object(line, number, source, expected)
    if header.get("quorate") != "history":
        raise BadHistory(source, number, f"{expected}, got {_quoted(line)}")
    if header.get("version") not in (VERSION, str(VERSION)):
        raise BadHistory(source, number, f"unsupported format version {header.get('version')!r}; this release reads version {VERSION}")
    facts = header.get("facts", {})
    if not isinstance(facts, dict):
        raise BadHistory(source, number, f'"facts" in the header must be an object, got {json.dumps(facts)[:QUOTED_CHARACTERS_MAX]}')
    try:
        known = {name: from_json(value) for name, value in facts.items()}
        return known | {name: from_json(header[name]) for name in ("model", "seed") if name in header}
    except ValueError as error:
        raise BadHistory(source, number, str(error)) from None


def _json_events(lines: Iterator[tuple[int, str]], facts: dict[str, object], source: str) -> Iterator[Event]:
    """Yields the events after the header. If the recorder crashed and left the last line incomplete, the truncation is noted in `facts` and
    no error is raised.
    """
    for number, line in lines:
        if not line.strip():
            continue
        try:
            yield _event(line, number, source)
        except BadHistory:
            if line.endswith("\n"):
                raise
            facts["cut_off"] = f"line {number}: only its first {len(_bytes_of(line))} bytes were written: {_quoted(line)}"


def _event(line: str, number: int, source: str) -> Event:
    fields = _object(line, number, source, "expected an event as a JSON object")
    kind, process = fields.get("type"), _integer(fields.get("process"))
    kind = folded(kind) if isinstance(kind, str) and kind not in KINDS and folded(kind) in KINDS else kind
    if kind not in KINDS:
        raise BadHistory(source, number, f'"type" must be one of {", ".join(KINDS)}, got {kind!r}')
    if type(process) is not int or process.bit_length() > NUMBER_BITS_MAX:
        raise BadHistory(source, number, f'"process" must be an integer, got {process!r:.60}')
    function, time_ns = fields.get("f", ""), _integer(fields.get("time", 0))
    if type(function) is not str or (kind == INVOKE and not function):
        raise BadHistory(source, number, f'"f" must be the name of the invoked function, got {function!r}')
    if type(time_ns) is not int or time_ns.bit_length() > NUMBER_BITS_MAX:
        raise BadHistory(source, number, f'"time" must be an integer number of nanoseconds, got {time_ns!r:.60}')
    try:
        key, value = from_json(fields.get("key")), from_json(fields.get("value"))
    except ValueError as error:
        raise BadHistory(source, number, str(error)) from None
    if not isinstance(key, str | bytes | int | None):
        raise BadHistory(source, number, f'"key" must be a string, bytes or an integer, got {key!r}')
    return Event(str(kind), process, function, key, value, time_ns, number)


def _integer(value: object) -> object:
    """Converts a whole-number float such as 3.0 to an integer, because some tools write all numbers as floats. Floats of 2**53 or more
    might have been rounded, so they are returned unchanged.
    """
    return int(value) if type(value) is float and value.is_integer() and abs(value) < 1 << 53 else value


def _object(line: str, number: int, source: str, expected: str) -> dict[str, object]:
    _checked_text(number, line, source)
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise BadHistory(source, number, f"{expected}, got {_quoted(line)} ({error})") from None
    if not isinstance(fields, dict):
        raise BadHistory(source, number, f"{expected}, got {_quoted(line)}")
    return fields


def _checked_text(number: int, line: str, source: str) -> tuple[int, str]:
    if not line.isascii() and re.search("[\udc80-\udcff]", line):
        raise BadHistory(source, number, f"expected UTF-8 text, got {_quoted(line)}; save the file as UTF-8")
    return number, line


def _bytes_of(line: str) -> bytes:
    return line.encode("utf-8", "surrogateescape")


def _quoted(line: str) -> str:
    text = _bytes_of(line.strip()[: QUOTED_CHARACTERS_MAX + 1]).decode("utf-8", "backslashreplace")
    return repr(text if len(text) <= QUOTED_CHARACTERS_MAX else text[:QUOTED_CHARACTERS_MAX] + "...")
