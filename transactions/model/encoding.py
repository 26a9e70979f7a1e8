"""Typed records for the commands, queries and results of the coordinator and of topics.

A record is sent and stored as the msgpack array [tag, *fields], so its tag and the order of its fields must never change. A request
declares its possible results as a type argument, so mypy can check the result type in both the handler and the caller.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, fields
from enum import IntEnum
from operator import attrgetter
from typing import Any, ClassVar, NamedTuple, Self, cast, dataclass_transform, get_args

from msgpack import unpackb
from msgpack.exceptions import UnpackException

from quorate.errors import BadRequest

STAMP = struct.Struct("<Q")
"""The prefix of each command in the log: the leader's Unix time in milliseconds."""
MALFORMED = (ValueError, TypeError, UnpackException, struct.error)
"""The errors that decoding arbitrary bytes can raise."""
SMALL_BYTES_MAX = 16_384
"""The size of a request that cannot take long to decode, whatever it contains."""
STEP_ITEMS = 200
"""The number of keys, acknowledgements or similar items in one step of a long command or query."""


class Refusal(Exception):
    """Raised by a handler to reject a command without changing anything. Its message is returned in a `Rejected` result."""


class Unchecked:
    """A marker type for a decoded value that has not been validated. The type has no instances. It exists so that mypy requires the handler
    to check the value's type.
    """


type Item[T] = T | Unchecked
"""The type of a value nested in a command. The caller passes a `T`, and the handler must validate it, for example with `row_reader`."""


@dataclass_transform(eq_default=False)
class Record:
    """The base class of requests and results. Each subclass is a dataclass and names its tag: `class Done(Record, tag=ResultTag.OK)`."""

    tag: ClassVar[IntEnum]
    types: ClassVar[tuple[type, ...]]
    """The type of each field after decoding."""
    row: ClassVar[tuple[object, ...]]
    """The record as the array [tag, *fields]. It is available only on instances."""

    def __init_subclass__(cls, tag: IntEnum | None = None) -> None:
        super().__init_subclass__()
        if tag is not None:
            declared = fields(cast(Any, dataclass(eq=False, repr=False)(cls)))
            cls.tag = tag
            cls.types = tuple(field.type if field.type in (str, int, bool, bytes) else list for field in declared)
            cls.row = cast(Any, property(attrgetter("tag", *(field.name for field in declared))) if declared else (tag,))

    @classmethod
    def checked(cls, arguments: list[object]) -> Self:
        """Builds a command from its decoded fields. Raises Refusal unless they have exactly the declared types."""
        if tuple(map(type, arguments)) != cls.types:
            raise Refusal(f"the arguments of {cls.tag.name} are {_names(cls.types)}")
        return cls(*arguments)

    @classmethod
    def from_row(cls, row: list[Any]) -> Self:
        """Builds a result from [tag, *fields], and ignores fields that a later release appends.

        A result that contains enums or records overrides this method to convert them."""
        return cls(*row[1 : 1 + len(cls.types)])


class ResultTag(IntEnum):
    """The tag of a result. The fields that follow OK depend on the request."""

    OK = 0
    CLOSED = 1
    UNKNOWN = 2
    FORGOTTEN = 3
    REFUSED = 4
    TAKEN = 5
    DUPLICATE = 6


class Done(Record, tag=ResultTag.OK):
    """The result of a command that was applied and has nothing to report."""


class Unknown(Record, tag=ResultTag.UNKNOWN):
    """The result for a transaction or topic of which there is no record.

    In response to a request for a decision, this result means that a rollback has now been recorded.
    """


class Forgotten(Record, tag=ResultTag.FORGOTTEN):
    """The result for a transaction whose outcome might have been evicted."""


class Rejected(Record, tag=ResultTag.REFUSED):
    """The result of a request that is malformed or exceeds a limit. Such a request changes nothing. Any request can have this result."""

    message: str


class Request[R: Record](Record):
    """A command or query whose result has the type `R`."""

    _results: ClassVar[Mapping[int, type[Any]]]

    def __init_subclass__(cls, tag: IntEnum) -> None:
        super().__init_subclass__(tag)
        cls._results = by_tag(*get_args(cls.__dict__["__orig_bases__"][0]))

    def reply(self, result: R) -> tuple[object, ...]:
        """Returns the array that a state machine sends in response to this request."""
        return result.row

    def result(self, row: list[Any]) -> R:
        """Converts a decoded response into a result. Raises BadRequest for an undeclared result, such as `Rejected`."""
        try:
            result: R = self._results[row[0]].from_row(row)
        except (*MALFORMED, LookupError):
            match row:
                case [ResultTag.REFUSED, message]:
                    raise BadRequest(str(message)) from None
            raise BadRequest(f"invalid response to {self.tag.name}: {row!r:.100}") from None
        return result


def by_tag(union: object) -> dict[int, type[Any]]:
    """Returns a dict that maps the tag of each record class in a union type to that class."""
    return {kind.tag: kind for kind in get_args(union) or (cast(Any, union),)}


def check_shape(data: bytes, problem: str, *, arrays_max: int, elements_max: int) -> None:
    """Raises BadRequest for a large request that has too many arrays or elements. Two megabytes can hold two million arrays."""
    if len(data) <= SMALL_BYTES_MAX:
        return

    def add(container: Sized) -> None:
        nonlocal arrays_max, elements_max
        if (arrays_max := arrays_max - 1) < 0 or (elements_max := elements_max - len(container)) < 0:
            raise ValueError

    try:
        unpackb(data, max_array_len=elements_max, max_map_len=0, max_ext_len=1, list_hook=add, object_hook=add, ext_hook=lambda *_: add(""))
    except MALFORMED:
        raise BadRequest(f"the request is malformed or too large: {problem}") from None


def slices[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[start : start + STEP_ITEMS] for start in range(0, len(items), STEP_ITEMS))


def page_of[T](items: Iterable[T], size_of: Callable[[T], int], bytes_max: int) -> Iterator[T]:
    """Yields the leading items that fit into `bytes_max`, but at least one."""
    for index, item in enumerate(items):
        if (bytes_max := bytes_max - size_of(item)) < 0 and index:
            return
        yield item


def read_query[R: Record](kinds: Mapping[int, type[R]], data: bytes) -> R | None:
    """Decodes a query, or returns None if it matches none of `kinds`."""
    check_shape(data, "a query has at most one list", arrays_max=2, elements_max=len(data))
    match unpackb(data):
        case [int() | float() as tag, *arguments] if kind := kinds.get(cast(int, tag)):
            if len(arguments) == len(kind.types) and all(map(isinstance, arguments, kind.types)):
                return kind(*arguments)
    return None


def row_reader[N: NamedTuple](kind: type[N], field_count: int | None = None) -> Callable[[object], N]:
    """Returns a function that converts an array nested in a command into a named tuple. That function raises Refusal if a field has the
    wrong type.

    If `field_count` is given, the array contains only that many leading fields, and the remaining fields get their defaults.
    """
    types = tuple(kind.__annotations__.values())[:field_count]
    defaults = [kind._field_defaults[name] for name in kind._fields[len(types) :]]
    new = tuple.__new__  # This takes half the time of the generated constructor.

    def read(row: object) -> N:
        if type(row) is not list or tuple(map(type, row)) != types:
            raise Refusal(f"not a row of {_names(types)}: {row!r:.100}")
        return new(kind, row + defaults if defaults else row)

    return read


def stamped(now_ms: int, command: bytes) -> bytes:
    """Returns the log entry for a command that the leader accepted at `now_ms`."""
    return STAMP.pack(now_ms) + command


def _names(types: tuple[type, ...]) -> str:
    return ", ".join(each.__name__ for each in types)
