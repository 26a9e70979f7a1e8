"""Encodes a message as the msgpack array [tag, *fields]. Decoding validates the tag, the number of fields and the type of every field.

Encoding does not validate values. For any input, decoding either returns a well-typed message or raises ValueError.

A field can be an int, a bool, a str, bytes, an enum, None (as part of a union), or a tuple or dataclass of these types. A dataclass is
encoded as an array of its fields. A final field that was added in a later release is marked with OPTIONAL_TRAILING. That field is omitted
while it has its default value, so that older releases can read the message.

The schema of each class is derived once from its annotations. This module is not thread-safe, because the packer is shared.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum
from functools import cache
from itertools import product
from operator import attrgetter
from types import NoneType, UnionType
from typing import Final, Union, cast, get_args, get_origin, get_type_hints

from msgpack import Packer, unpackb

from quorate.protocols.core import TAGS, Message

ACCEPTED_ROWS_MAX: Final = 64
"""The maximum number of combinations of field types that are precomputed as valid for a message class. A class with n optional fields has
2**n combinations. A class that exceeds this limit is validated field by field.
"""
QUOTE_CHARACTERS_MAX: Final = 40
"""The maximum length of an invalid value that is quoted in an error message. The limit leaves enough text to recognize the value, but
prevents a whole batch of log entries from being quoted.
"""

PLAIN_TYPES: tuple[type, ...] = (int, bool, str, bytes, NoneType)


_pack: Callable[[object], bytes] = Packer(use_bin_type=True).pack


def encode(message: Message) -> bytes:
    """Encodes a message for the wire."""
    schema = schema_of(type(message))
    return _pack((message.tag, *schema.row(message)))


def decode(data: bytes) -> Message:
    """Decodes a message. If the data is invalid, raises a ValueError that names the message class, the field, the expected type and the
    actual value.
    """
    try:
        row = unpackb(data, use_list=False, raw=False)
    except ValueError as problem:
        raise ValueError(f"not a msgpack message: {str(problem) or type(problem).__name__}") from None
    if type(row) is not tuple or not row:
        raise ValueError(f"expected [tag, *fields], got {_quote(row)}")
    tag = row[0]
    kind = TAGS.get(tag) if type(tag) is int else None
    if kind is None:
        raise ValueError(f"unknown message tag {_quote(tag)}")
    return schema_of(kind).build(row[1:])


def pack_value(value: object) -> bytes:
    """Encodes a dataclass that is not a message, such as snapshot metadata or a cluster configuration, as an array of its fields."""
    return _pack(schema_of(type(value)).row(value))


def unpack_value[T](kind: type[T], data: bytes) -> T:
    """Decodes and validates the output of `pack_value`. Raises ValueError if the data is not a valid encoding of `kind`."""
    try:
        row = unpackb(data, use_list=False, raw=False)
    except ValueError as problem:
        raise ValueError(f"the encoded {kind.__name__} is not valid msgpack: {str(problem) or type(problem).__name__}") from None
    return schema_of(kind).build(row)


class FieldType:
    """Validates and encodes the values of one field."""

    __slots__ = ()

    @property
    def types(self) -> frozenset[type]:
        """The Python types for which every value is valid in this field. The set is empty if each value must be inspected."""
        return frozenset()

    def accept(self, value: object) -> object:
        """Validates a decoded value and converts it to the field's type. If the value is invalid, raises a ValueError that names the
        expected type.
        """
        raise NotImplementedError

    def plain(self, value: object) -> object:
        """Converts a value to a form that msgpack can encode."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Primitive(FieldType):
    """A field of type int, bool, str, bytes or None. The type must match exactly, so True is not accepted as an int."""

    kind: type

    @property
    def types(self) -> frozenset[type]:
        return frozenset((self.kind,))

    def accept(self, value: object) -> object:
        if type(value) is not self.kind:
            raise _Mismatch(self.kind.__name__ if self.kind is not NoneType else "None", value)
        return value

    def plain(self, value: object) -> object:
        return value


@dataclass(frozen=True, slots=True)
class UnionOf(FieldType):
    """A field with a union type. The first matching alternative is used."""

    choices: tuple[FieldType, ...]

    @property
    def types(self) -> frozenset[type]:
        if all(choice.types for choice in self.choices):
            return frozenset().union(*(choice.types for choice in self.choices))
        return frozenset()

    def accept(self, value: object) -> object:
        expected: list[str] = []
        for choice in self.choices:
            try:
                return choice.accept(value)
            except _Mismatch as mismatch:
                expected.append(mismatch.expected)
        raise _Mismatch(" or ".join(expected), value)

    def plain(self, value: object) -> object:
        if type(value) in PLAIN_TYPES:
            return value
        return next(choice.plain(value) for choice in self.choices if not choice.types)


@dataclass(frozen=True, slots=True)
class ArrayOf(FieldType):
    """A field of type tuple[X, ...]."""

    element: FieldType

    def accept(self, value: object) -> object:
        if type(value) is not tuple:
            raise _Mismatch("an array", value)
        accept = self.element.accept
        return tuple([accept(element) for element in value])

    def plain(self, value: object) -> object:
        if self.element.types:
            return value
        return [self.element.plain(element) for element in cast(tuple[object, ...], value)]


@dataclass(frozen=True, slots=True)
class TupleOf(FieldType):
    """A field of type tuple[X, Y, Z]."""

    elements: tuple[FieldType, ...]

    def accept(self, value: object) -> object:
        if type(value) is not tuple or len(value) != len(self.elements):
            raise _Mismatch(f"an array of length {len(self.elements)}", value)
        return tuple([field_type.accept(element) for field_type, element in zip(self.elements, value, strict=True)])

    def plain(self, value: object) -> object:
        return [field_type.plain(element) for field_type, element in zip(self.elements, cast(tuple[object, ...], value), strict=True)]


@dataclass(frozen=True, slots=True)
class EnumValue(FieldType):
    """An enum field, which is encoded as the member's value."""

    enum: type[Enum]

    def accept(self, value: object) -> object:
        for member in self.enum:
            if type(value) is type(member.value) and value == member.value:
                return member
        raise _Mismatch(f"a {self.enum.__name__}", value)

    def plain(self, value: object) -> object:
        return cast(Enum, value).value


@dataclass(frozen=True, slots=True)
class NestedDataclass(FieldType):
    """A dataclass field, which is encoded as an array of the dataclass's fields."""

    kind: type

    def accept(self, value: object) -> object:
        return schema_of(self.kind).build(value)

    def plain(self, value: object) -> object:
        return schema_of(self.kind).row(value)


class _Mismatch(ValueError):
    """A value has the wrong type. `expected` describes the correct type."""

    def __init__(self, expected: str, value: object) -> None:
        super().__init__(f"expected {expected}, got {_quote(value)}")
        self.expected = expected


class Schema[T]:
    """Converts between instances of one class and tuples of plain field values. `schema_of` creates one schema per class."""

    __slots__ = ("accepted", "field_types", "kind", "late", "names", "row")

    def __init__(self, kind: type[T]) -> None:
        hints = get_type_hints(kind)
        self.kind = kind
        made = [field for field in fields(cast(type, kind)) if field.init]
        self.names = tuple(field.name for field in made)
        self.late = made[-1].default if made and made[-1].metadata.get("late") else None
        """The default value of an optional final field, or None if the class has no such field."""
        self.field_types = tuple(_field_type(hints[name], f"{kind.__name__}.{name}") for name in self.names)
        self.accepted = self._accepted_rows()
        self.row = self._row_getter()

    def build(self, row: object) -> T:
        """Builds an instance from the plain values of its fields. Raises ValueError if they do not match the schema."""
        if self.late is not None and type(row) is tuple and len(row) == len(self.names) - 1:
            row = (*row, self.late)
        if type(row) is not tuple or len(row) != len(self.names):
            raise _Mismatch(f"{self.kind.__name__} with {len(self.names)} fields", row)
        if tuple(map(type, row)) in self.accepted:
            return self.kind(*row)
        values: list[object] = []
        for name, field_type, value in zip(self.names, self.field_types, row, strict=True):
            try:
                values.append(field_type.accept(value))
            except ValueError as problem:
                raise ValueError(f"{self.kind.__name__}.{name}: {problem}") from None
        return self.kind(*values)

    def _accepted_rows(self) -> frozenset[tuple[type, ...]]:
        """Returns the combinations of field types that need no further checks. With this set, most messages are validated by a single
        lookup.
        """
        choices = [field_type.types for field_type in self.field_types]
        count = 1
        for choice in choices:
            count *= len(choice)
        return frozenset(product(*choices)) if 0 < count <= ACCEPTED_ROWS_MAX else frozenset()

    def _row_getter(self) -> Callable[[object], tuple[object, ...]]:
        whole = self._whole_row_getter()
        late, last = self.late, self.names[-1:]
        if late is None:
            return whole
        return lambda value: whole(value)[:-1] if getattr(value, last[0]) == late else whole(value)

    def _whole_row_getter(self) -> Callable[[object], tuple[object, ...]]:
        names, field_types = self.names, self.field_types
        if not names:
            return lambda value: ()
        if all(field_type.types or (isinstance(field_type, ArrayOf) and field_type.element.types) for field_type in field_types):
            if len(names) == 1:
                only = attrgetter(names[0])
                return lambda value: (only(value),)
            return cast(Callable[[object], tuple[object, ...]], attrgetter(*names))
        getters = [
            (attrgetter(name), None if field_type.types else field_type.plain) for name, field_type in zip(names, field_types, strict=True)
        ]
        return lambda value: tuple([get(value) if plain is None else plain(get(value)) for get, plain in getters])


@cache
def _schema_of(kind: type) -> Schema[object]:
    if not is_dataclass(kind):
        raise TypeError(f"{kind.__name__} is not a dataclass")
    return Schema(kind)


def schema_of[T](kind: type[T]) -> Schema[T]:
    """Returns the schema of a message or value class. Raises TypeError if a field's type cannot be encoded."""
    return cast(Schema[T], _schema_of(cast(type, kind)))


def _field_type(hint: object, where: str) -> FieldType:
    if isinstance(hint, type) and hint in PLAIN_TYPES:
        return Primitive(hint)
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        return UnionOf(tuple(_field_type(argument, where) for argument in arguments))
    if origin is tuple:
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return ArrayOf(_field_type(arguments[0], where))
        return TupleOf(tuple(_field_type(argument, where) for argument in arguments))
    if isinstance(hint, type) and issubclass(hint, Enum):
        return EnumValue(hint)
    if isinstance(hint, type) and is_dataclass(hint):
        return NestedDataclass(hint)
    raise TypeError(f"{where}: the type {hint} cannot be encoded")


def _quote(value: object) -> str:
    """Returns a short description of a received value. The contents of arrays are never described, because a peer could nest arrays very
    deeply.
    """
    match value:
        case None | bool() | int() | float():
            return f"{type(value).__name__} {value!r}" if value is not None else "None"
        case str() | bytes() if len(value) <= QUOTE_CHARACTERS_MAX:
            return f"{type(value).__name__} {value!r}"
        case tuple():
            return f"an array of length {len(value)}"
        case str() | bytes() | dict():
            return f"{type(value).__name__} of length {len(value)}"
        case _:
            return type(value).__name__
