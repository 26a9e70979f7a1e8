"""Reads the JSON logs of several nodes, merges them by time, and formats each entry as one readable line."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from quorate.text import visible

LINE_BYTES = 4096
"""The maximum line length that `tail` assumes. If a file has longer lines, `tail` returns fewer lines than requested."""
FIRST_KEYS = ("timestamp", "level", "event", "node")
"""The log fields that are printed in their own columns. All other fields are printed after them as name=value."""


class LogLine(NamedTuple):
    """One line of a node's log. Lines sort by time, and then by node and position in the file."""

    timestamp: str
    node: str
    position: int
    text: str
    """The unmodified text of the line."""


def tail(path: Path, lines: int) -> list[str]:
    """Returns the last lines of a file without reading all of it, or an empty list if the file does not exist."""
    if lines <= 0:
        return []
    try:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            start = max(0, size - LINE_BYTES * lines)
            file.seek(start)
            *found, rest = file.read().decode("utf-8", "replace").split("\n")
    except OSError:
        return []
    if start and found:
        del found[0]  # The first line is incomplete.
    if rest and (_fields(rest) or not rest.startswith("{")):
        # Keep an unterminated last line from a crashed process. Drop an incomplete JSON line, which is still being written.
        found.append(rest)
    return found[-lines:]


def merged(texts: Mapping[str, list[str]]) -> list[LogLine]:
    """Merges the lines of several nodes by time. A line without a timestamp, such as part of a traceback, stays after the
    preceding line.
    """
    found = []
    for node, lines in texts.items():
        timestamp = ""
        for position, text in enumerate(lines):
            timestamp = str(_fields(text).get("timestamp", timestamp))
            found.append(LogLine(timestamp, node, position, text))
    return sorted(found)


def readable(node: str, text: str) -> str:
    """Formats a JSON log line as "12:03:04.123 n1 warning became leader  term=7". Other lines are only prefixed with the node's name."""
    fields = _fields(text)
    if not fields:
        return f"{'':12} {node:<4} {visible(text)}"
    time_of_day = str(fields.get("timestamp", "")).partition("T")[2].rstrip("Z")[:12]
    level = str(fields.get("level", ""))
    event = str(fields.get("event", ""))
    rest = "  ".join(f"{name}={_value(value)}" for name, value in fields.items() if name not in FIRST_KEYS)
    return visible(f"{time_of_day:12} {node:<4} {level:<7} {event}{'  ' + rest if rest else ''}")


def is_error(text: str) -> bool:
    """Returns True if a line is logged at level error or critical, or if it is not a log entry at all (for example, part of a
    traceback).
    """
    return _fields(text).get("level", "error") in ("error", "critical")


def follow(paths: Mapping[str, Path]) -> Iterator[tuple[str, str]]:
    """Yields (node, line) for each newly written line, forever. After each pass over the files, it yields ("", "") so that the caller can
    sleep.
    """
    positions = {node: path.stat().st_size if path.exists() else 0 for node, path in paths.items()}
    pieces: dict[str, bytes] = dict.fromkeys(paths, b"")
    while True:
        for node, path in paths.items():
            try:
                size = path.stat().st_size
                if size < positions[node]:
                    positions[node], pieces[node] = 0, b""  # The log was rotated.
                with path.open("rb") as file:
                    file.seek(positions[node])
                    data = pieces[node] + file.read()
                    positions[node] = file.tell()
            except OSError:
                continue
            *lines, pieces[node] = data.split(b"\n")
            for line in lines:
                yield node, line.decode("utf-8", "replace")
        yield "", ""


def _fields(text: str) -> dict[str, object]:
    if not text.startswith("{"):
        return {}
    try:
        fields = json.loads(text)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _value(value: object) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return repr(text) if " " in text and isinstance(value, str) else text
