"""Formats operations, values and times for the terminal and for HTML pages.

Control characters are always escaped, so that a history cannot send commands to a terminal. Truncated text contains an ellipsis. Arguments
and results of a known form use a compact notation, and anything else is shown as a plain value.
"""

import re
from collections.abc import Sequence
from unicodedata import east_asian_width

from quorate.testkit.checkers.histories.history import History, Operation, Outcome
from quorate.testkit.checkers.verdict import Finding
from quorate.text import counted, visible

UNQUOTED = re.compile(r"[^\W\d][\w./:@+-]*")
"""Matches the strings that are shown without quotes, because they cannot be mistaken for another type."""
LITERALS = frozenset({"nil", "true", "false"})
READS = frozenset({"read", "get", "r", "dequeue"})
"""The functions whose result is shown even when it is nil."""
RELATIONS = frozenset({"=", "!=", "<", ">"})

CELL_COLUMNS = 1000
"""The maximum width, in characters, of one operation or transaction step in a table."""
OUTCOMES = {Outcome.OK: "ok", Outcome.FAILED: "failed", Outcome.UNKNOWN: "unknown"}
OUTCOME_MARKS = {Outcome.OK: "", Outcome.FAILED: " ✗", Outcome.UNKNOWN: " ?"}


# Values


def value(thing: object) -> str:
    match thing:
        case None:
            return "nil"
        case bool():
            return "true" if thing else "false"
        case str():
            return thing if UNQUOTED.fullmatch(thing) and thing not in LITERALS else '"' + visible(thing).replace('"', '\\"') + '"'
        case bytes():
            try:
                return value(thing.decode("utf-8"))
            except UnicodeDecodeError:
                return "0x" + thing.hex()
        case tuple() | list():
            return f"[{', '.join(map(value, thing))}]"
        case dict():
            return f"{{{', '.join(f'{value(name)}: {value(item)}' for name, item in thing.items())}}}"
    return visible(str(thing))


def key(thing: str | bytes | int | None) -> str:
    """Formats a key, or returns an empty string for None."""
    return "" if thing is None else value(thing)


def fact_name(name: str) -> str:
    """Returns the label of a verdict's statistic. In JSON, a history's independent parts are "partitions", which reads like a fault."""
    return name.replace("_", " ").replace("partition", "part")


def fact(thing: object) -> str:
    """Formats a statistic of a verdict or a metadata value of a history."""
    match thing:
        case bool():
            return value(thing)
        case int():
            return f"{thing:,}"
        case float():
            return f"{thing:,.3g}"
        case str():
            return visible(thing)
    return value(thing)


# Operations


def operation(op: Operation, *, with_key: bool = False) -> str:
    """Formats a request and its result, such as "write 3", "read → 3" or "read y → [1] · append x 1". A "?" marks an unknown outcome."""
    if _is_list_append(op):
        return " · ".join(operation_lines(op)) + OUTCOME_MARKS[op.outcome]
    request = [visible(op.function)]
    if with_key and op.key is not None:
        request.append(key(op.key))
    argument = _argument(op)
    if argument is not None:
        request.append(argument)
    return " ".join(request) + (_result(op) if op.outcome is Outcome.OK else OUTCOME_MARKS[op.outcome])


def operation_lines(op: Operation, *, with_key: bool = True) -> list[str]:
    """Returns one line for each step of a list-append transaction, or a single line for any other operation."""
    if not _is_list_append(op):
        return [operation(op, with_key=with_key)]
    is_known = op.outcome is Outcome.OK and _are_steps(op.result)
    steps = op.result if is_known else op.argument
    assert isinstance(steps, tuple), op
    return [_step(step, is_known=is_known) for step in steps]


def transaction_names(history: History) -> dict[int, str]:
    """Maps the invocation position of each list-append transaction to its name (T1, T2, ...), as used in the checker's messages."""
    return {op.called: f"T{number}" for number, op in enumerate(history.operations, 1) if _is_list_append(op)}


def _is_list_append(op: Operation) -> bool:
    """Returns True if the operation is a list-append transaction, with steps such as ("append", key, value). Key-value transactions have a
    different form.
    """
    return op.function == "txn" and _are_steps(op.argument)


def _are_steps(argument: object) -> bool:
    return (
        isinstance(argument, tuple)
        and bool(argument)
        and all(isinstance(step, tuple) and step and isinstance(step[0], str) for step in argument)
    )


def _step(step: Sequence[object], *, is_known: bool) -> str:
    function, rest = str(step[0]), step[1:]
    if function in READS and len(rest) == 2:
        return f"read {value(rest[0])} → {value(rest[1])}" if is_known else f"read {value(rest[0])}"
    return " ".join([visible(function), *map(value, rest)])


def _argument(op: Operation) -> str | None:
    """Formats the argument, or returns None if there is no argument."""
    match op.function, op.argument:
        case _, None:
            return None
        case "cas", (expected, new):
            return f"{value(expected)} to {value(new)}"
        case "cas_revision", (int(revision), new):
            return f"rev {revision} to {value(new)}"
        case "write", (session, int(sequence), new):
            return f"{value(new)} as {value(session)}/{sequence}"
        case (("range" | "delete_range"), (start, end, int(limit))):
            return _interval(start, end) + _limit(limit)
        case "prefix", (prefix, int(limit)):
            return f"{value(prefix)}*{_limit(limit)}"
        case "transfer", (source, target, amount):
            return f"{value(amount)} from {value(source)} to {value(target)}"
        case "watch", (watcher, tuple(selector), start):
            return f"{value(watcher)} of {_selector(selector)} from rev {value(start)}"
        case "txn", (tuple(comparisons), tuple(then), tuple(otherwise)):
            condition = f"if {_joined(comparisons, ' and ')} then " if comparisons else ""
            alternative = f" else {_joined(otherwise, '; ')}" if otherwise else ""
            return condition + (_joined(then, "; ") or "nothing") + alternative
    return value(op.argument)


def _result(op: Operation) -> str:
    """Formats the result, or returns an empty string if an operation other than a read returned None."""
    match op.function, op.result:
        case (("put" | "write"), int(revision)):
            return f" → rev {revision}"
        case (("delete" | "delete_range"), (int(count), int(revision))):
            return f" → {count} deleted, rev {revision}"
        case (("cas" | "cas_revision"), (bool(succeeded), int(revision))):
            return f" → {value(succeeded)}, rev {revision}"
        case "get", (found, int(revision), int()):
            return f" → {value(found)}, rev {revision}"
        case (("range" | "prefix"), (tuple(items), _, revision)):
            return f" → {', '.join(map(_item, items)) or 'nothing'}{_revision(revision)}"
        case "txn", (bool(succeeded), tuple(results), revision):
            return f" → {'then' if succeeded else 'else'} {value(results)}{_revision(revision)}"
        case "watch", (first, upto, tuple(events), compacted):
            lost = "" if compacted is None else f", compacted up to {value(compacted)}"
            return f" → rev {value(first)}-{value(upto)}: {', '.join(map(_event, events)) or 'nothing'}{lost}"
    return "" if op.result is None and op.function not in READS else f" → {value(op.result)}"


def _interval(start: object, end: object) -> str:
    return f"[{value(start)}, {value(end) if end not in ('', b'') else '∞'})"


def _limit(limit: int) -> str:
    return f" limit {limit}" if limit else ""


def _revision(revision: object) -> str:
    return "" if revision is None else f", rev {revision}"


def _item(item: object) -> str:
    match item:
        case (name, found, *_):
            return f"{value(name)}={value(found)}"
    return value(item)


def _selector(selector: tuple[object, ...]) -> str:
    match selector:
        case ("key", name):
            return value(name)
        case ("prefix", prefix):
            return f"{value(prefix)}*"
        case ("range", start, end):
            return _interval(start, end)
    return value(selector)


def _event(event: object) -> str:
    match event:
        case (revision, "put", name, new):
            return f"{value(name)}={value(new)} @{value(revision)}"
        case (revision, "delete", name, _):
            return f"{value(name)} deleted @{value(revision)}"
    return value(event)


def _joined(parts: tuple[object, ...], separator: str) -> str:
    """Formats the comparisons or operations of a key-value transaction."""

    def word(part: object) -> str:
        return part if isinstance(part, str) and part in RELATIONS else value(part)

    return separator.join(" ".join(map(word, part)) if isinstance(part, tuple) else value(part) for part in parts)


# Text


def display_width(text: str) -> int:
    """Returns the number of columns that the text occupies in a monospaced font."""
    return sum(2 if east_asian_width(letter) in "WF" else 1 for letter in text)


def shorten(text: str, columns_max: int) -> str:
    """Shortens text by replacing its middle with an ellipsis. The end is kept because the last elements of a long list matter as much as
    the first.
    """
    if display_width(text) <= columns_max:
        return text
    tail = columns_max // 3
    return f"{_truncated(text, columns_max - tail - 1)}…{_truncated(text[::-1], tail)[::-1]}"


def _truncated(text: str, columns_max: int) -> str:
    columns = 0
    for index, letter in enumerate(text):
        columns += display_width(letter)
        if columns > columns_max:
            return text[:index]
    return text


def left_out(finding: Finding) -> str:
    """Describes what the checker omitted from a finding, or returns an empty string if it omitted nothing."""
    number = finding.omitted
    if not number:
        return ""
    if finding.order or finding.stuck:
        whose = "the object" if finding.key is None else f"key {key(finding.key)}"
        return f"{counted(number, 'other operation')} on {whose} not shown."
    return f"{number:,} more of this kind not shown."
