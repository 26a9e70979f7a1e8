"""Converts Jepsen histories to events. Both EDN operations and the older log lines are supported.

    {:process 0, :type :invoke, :f :cas, :value [1 2], :time 3275, :index 4}
    {:process 1, :type :ok, :f :txn, :value [[:append 3 1] [:r 4 [1 2]]]}
    INFO  jepsen.util - 4  :invoke  :read  nil

The operation maps either follow each other or are wrapped in one vector. Nemesis operations are skipped. If the value of a read or write is
a vector, it is taken to be a `[key value]` pair from jepsen.independent, and all operations in the file must then have such pairs as
values. As usual, `:fail` is a definite failure and `:info` is an unknown outcome. Results are converted to the form that Quorate's models
expect: a write returns None, a successful `:cas` returns True, and a transaction returns its list of operations with the values that they
read.
"""

import re
from collections.abc import Iterable, Iterator
from math import isfinite

from quorate.testkit.checkers.histories.edn import BadEdn, forms
from quorate.testkit.checkers.histories.events import INVOKE, KINDS, Event, checked_depth
from quorate.testkit.checkers.histories.history import BadHistory

PROCESS_DIGITS_MAX = 18
_OPERATION = "expected an operation such as {:process 0, :type :invoke, :f :read, :value nil}"
_LOG = re.compile(r"\b(?:INFO|WARN|ERROR|DEBUG|TRACE)\b")
_LOG_OPERATION = re.compile(r"jepsen\.util\s*[-:]\s+(?P<process>\d+)\s+(?P<rest>\S.*)$")
_INDEPENDENT = ("read", "write", "cas")


def edn_events(lines: Iterable[tuple[int, str]], source: str) -> Iterator[Event]:
    """Yields the client events of an EDN history. Raises BadHistory if the input is malformed."""
    translator = _Translator(source)
    try:
        for line, form in forms(lines, unwrap=True):
            if not isinstance(form, dict):
                raise BadHistory(source, line, f"{_OPERATION}, got {form!r:.60}")
            missing = [name for name in ("process", "type", "f") if name not in form]
            if missing:
                raise BadHistory(source, line, f"{_OPERATION}, but :{missing[0]} is missing")
            process, kind = form["process"], form["type"]
            if isinstance(process, str):
                continue  # Processes with names, such as the nemesis, are not clients.
            if type(process) is not int:
                raise BadHistory(source, line, f":process must be a number or a name, got {process!r:.40}")
            time = form.get("time")
            time_ns = int(time) if isinstance(time, int | float) and isfinite(time) else 0
            yield translator.event(line, process, kind, form["f"], form.get("value"), time_ns)
    except BadEdn as error:
        raise BadHistory(source, error.line, str(error)) from None


def log_events(lines: Iterable[tuple[int, str]], source: str) -> Iterator[Event]:
    """Yields the client events of a Jepsen log and skips its other lines. Raises BadHistory if the input is malformed."""
    translator = _Translator(source)
    for line, text in lines:
        match = _LOG_OPERATION.search(text)
        if match is None:
            if text.strip() and not _LOG.search(text):
                raise BadHistory(source, line, f"expected a Jepsen log line, got {text.strip()!r:.60}")
            continue
        try:
            fields = [form for _, form in forms([(line, match["rest"])])]
        except BadEdn as error:
            raise BadHistory(source, line, str(error)) from None
        if len(fields) < 3:
            raise BadHistory(source, line, f"expected a process, type, function and value, got {match[0].strip()!r:.80}")
        kind, function, value, *_ = fields
        if len(match["process"]) > PROCESS_DIGITS_MAX:
            raise BadHistory(
                source,
                line,
                f"the process number {match['process'][:PROCESS_DIGITS_MAX]}... is too large; it must have at most "
                f"{PROCESS_DIGITS_MAX} digits",
            )
        yield translator.event(line, int(match["process"]), kind, function, value, 0)


class _Translator:
    """Converts the Jepsen operations of one file to events, and tracks whether the file's values include keys."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._keyed: bool | None = None
        self._key_line = 0

    def event(self, line: int, process: int, kind: object, function: object, value: object, time_ns: int) -> Event:
        if kind not in KINDS:
            raise BadHistory(self._source, line, f":type must be one of {', '.join(f':{kind}' for kind in KINDS)}, got {kind!r:.40}")
        if type(function) is not str:
            raise BadHistory(self._source, line, f":f must be a keyword, got {function!r:.40}")
        try:
            key, argument = None, _normalize(value)
        except ValueError as error:
            raise BadHistory(self._source, line, str(error)) from None
        if function in _INDEPENDENT and kind in (INVOKE, "ok"):
            key, argument = self._split(line, str(kind), function, argument)
        if kind == "ok":
            argument = None if function == "write" else True if function == "cas" else argument
        return Event(str(kind), process, function, key, argument, time_ns, line)

    def _split(self, line: int, kind: str, function: str, value: object) -> tuple[str | bytes | int | None, object]:
        """Splits a Jepsen value into (key, value). The key is None if the history has no keys."""
        is_pair = isinstance(value, tuple) and len(value) == 2
        is_keyed = is_pair and (function != "cas" or isinstance(value[1], tuple))  # type: ignore[index]
        if self._keyed is None:
            self._keyed, self._key_line = is_keyed, line
        if is_keyed != self._keyed:
            words = ("has no key", "has one") if self._keyed else ("has a key", "has none")
            raise BadHistory(
                self._source,
                line,
                f"this {function} operation {words[0]}, but the operation on line {self._key_line} {words[1]}; use [key value] "
                f"pairs in every operation or in none (this operation's value is {value!r:.60})",
            )
        if function == "cas":
            expected = value[1] if is_keyed else value  # type: ignore[index]
            if not isinstance(expected, tuple) or len(expected) != 2:
                raise BadHistory(self._source, line, f"the value of a :cas operation must be [old new], got {value!r:.60}")
        if not is_keyed:
            return None, value
        assert isinstance(value, tuple), value
        key, inner = value
        if not isinstance(key, str | int | None):
            raise BadHistory(self._source, line, f"a key must be a string or an integer, got {key!r:.60}")
        return key, inner


def _normalize(value: object, depth: int = 0) -> object:
    """Converts maps to tuples of pairs and floats to strings. Raises ValueError if a history cannot hold the value."""
    match value:
        case tuple():
            return tuple(_normalize(item, depth + 1) for item in checked_depth(value, depth))
        case dict():
            return _normalize(tuple(value.items()), depth)
        case float():
            return repr(value)
        case _:
            return value
