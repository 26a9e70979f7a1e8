"""Assembles the events of a history file into operations by pairing each return with its invocation.

The order of events is determined only by their position in the file. An inconsistent file is rejected with the relevant line numbers,
because a verdict on it would be meaningless.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

from quorate.testkit.checkers.histories.history import DEPTH_MAX, NUMBER_BITS_MAX, BadHistory, History, Operation, Outcome

INVOKE = "invoke"
KINDS = (INVOKE, *(outcome.value for outcome in Outcome))


@dataclass(frozen=True, slots=True)
class Event:
    """One line of a history: an invocation, or a return whose kind is a value of `Outcome`."""

    kind: str
    process: int
    function: str = ""
    """The name of the function. It can be empty for a return event, because files need not repeat the name."""
    key: str | bytes | int | None = None
    value: object = None
    """The argument of an invocation, or the result of a successful return."""
    time_ns: int = 0
    line: int = 0


@dataclass(slots=True)
class _Call:
    """An invocation and, once it has been read, its return."""

    event: Event
    position: int
    returned: Event | None = None
    returned_position: int | None = None


def checked_number(value: int) -> int:
    """Returns `value`, or raises ValueError if it is too large for a history."""
    if value.bit_length() > NUMBER_BITS_MAX:
        raise ValueError(f"an integer must have at most {NUMBER_BITS_MAX:,} bits, got {value.bit_length():,}")
    return value


def checked_depth(items: Collection[object], depth: int) -> Collection[object]:
    """Returns `items`, or raises ValueError if they are nested too deeply for a history."""
    if depth >= DEPTH_MAX:
        raise ValueError(f"values must not be nested more than {DEPTH_MAX} levels deep")
    return items


def assemble(events: Iterable[Event], *, source: str = "", facts: Mapping[str, object] | None = None) -> History:
    """Builds a history from events. Raises BadHistory if operations of one process overlap or a return has no invocation."""
    calls: list[_Call] = []
    latest: dict[int, _Call] = {}
    for position, event in enumerate(events):
        previous = latest.get(event.process)
        if event.kind == INVOKE:
            if previous is not None:
                _check_idle(event, previous, source)
            call = latest[event.process] = _Call(event, position)
            calls.append(call)
        else:
            _check_return(event, previous, source)
            assert previous is not None, event
            previous.returned, previous.returned_position = event, position
    return History(tuple(_operations(calls)), facts or {}, source)


def _check_idle(event: Event, previous: _Call, source: str) -> None:
    """Raises BadHistory if a process invokes an operation while its previous operation is pending or has an unknown outcome."""
    earlier = f"{previous.event.function} on line {previous.event.line}"
    if previous.returned is None:
        problem = f"process {event.process} invokes {event.function}, but its {earlier} has not returned"
        raise BadHistory(source, event.line, f"{problem}; operations of one process must not overlap")
    if previous.returned.kind == Outcome.UNKNOWN.value:
        problem = f"process {event.process} invokes {event.function}, but the outcome of its {earlier} is unknown"
        problem += f" (line {previous.returned.line}). That operation may still take effect, so the two overlap"
        raise BadHistory(source, event.line, f"{problem}; the client must continue with a new process number")


def _check_return(event: Event, previous: _Call | None, source: str) -> None:
    if previous is None:
        raise BadHistory(
            source, event.line, f"process {event.process} has a return event of type {event.kind!r} without an invocation before it"
        )
    invoked = previous.event
    if previous.returned is not None:
        problem = f"process {event.process} has a second return event ({event.kind!r}) for its {invoked.function} on line {invoked.line}"
        raise BadHistory(source, event.line, f"{problem}; it already returned on line {previous.returned.line}")
    if event.function and event.function != invoked.function:
        problem = f"process {event.process} returns from {event.function}, but it invoked {invoked.function} on line {invoked.line}"
        raise BadHistory(source, event.line, problem)
    if event.key is not None and event.key != invoked.key:
        problem = (
            f"process {event.process} returns for key {event.key!r}, but its invocation on line {invoked.line} has key {invoked.key!r}"
        )
        raise BadHistory(source, event.line, problem)


def _operations(calls: Iterable[_Call]) -> Iterator[Operation]:
    for call in calls:
        event, returned = call.event, call.returned
        outcome = Outcome.UNKNOWN if returned is None else Outcome(returned.kind)
        yield Operation(
            process=event.process,
            function=event.function,
            key=event.key,
            argument=event.value,
            result=returned.value if returned is not None and outcome is Outcome.OK else None,
            outcome=outcome,
            called=call.position,
            returned=None if outcome is Outcome.UNKNOWN else call.returned_position,
            called_ns=event.time_ns,
            returned_ns=None if returned is None else returned.time_ns,
            line=event.line,
            returned_line=None if returned is None else returned.line,
        )
