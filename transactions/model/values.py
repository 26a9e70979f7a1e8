"""Encodes the values that the log stores for confirm and cancel handlers, so that the handlers receive equal values of the same types.

A value that consists only of msgpack's own types is stored as plain msgpack. Any other value is stored as `TYPED` followed by a msgpack
tree, in which every array starts with the name of its kind.

Invariant: decoding imports no module that the program has not named in a `lazy import`, and calls no function that the data names. A class
must be of the recorded kind, and is instantiated without its `__init__` unless it is a pydantic URL.
"""

import dataclasses
import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from functools import cached_property, lru_cache, reduce
from importlib import import_module
from inspect import getattr_static
from itertools import accumulate, batched
from operator import or_
from pathlib import PurePath
from types import LazyImportType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from msgpack import ExtType, Timestamp, packb, unpackb

from quorate.cluster.wire.request_limits import UNENCODABLE, exceeds
from quorate.errors import BadRequest
from quorate.logs import application_logger
from quorate.transactions.model.records import BRANCH_BYTES_MAX

OWN_PACKAGE = "quorate.transactions"
"""The module under which Quorate's public classes are stored, so that a stored value does not depend on the layout of the source."""
TYPED = b"\xc1"
"""The first byte of the typed encoding. msgpack never uses this byte, so the two encodings cannot be confused."""
MSGPACK_INTEGERS = range(-(2**63), 2**64)
SCALARS = (type(None), bool, float, str, bytes, bytearray, memoryview, ExtType, Timestamp)
COLLECTIONS: Mapping[str, type] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
BUILT_IN: Mapping[type, Callable[[Any], object]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: bytes(memoryview(value)),
    dict: lambda value: dict(value.items()),
    frozendict: lambda value: frozendict(value.items()),
    **{base: base for base in COLLECTIONS.values()},
}
"""The built-in types whose subclasses are accepted, each with the function that converts an instance of a subclass to that type."""
FACTORIES: Mapping[str, Any] = {
    "None": None,
    **{each.__name__: each for each in (*BUILT_IN, bool, Decimal, timedelta, Counter, OrderedDict)},
}
"""The default factories with which a `defaultdict` can be restored."""
CACHED_COUNT_MAX = 256
"""The number of rebuilt named tuple classes, and of logged warnings, that are remembered. An application has only a few of each."""


def check_fits(value: object, subject: str) -> None:
    """Raises BadRequest if the value is certain to be too large for the log. The cost depends on the limit, not on the value."""
    if exceeds(value, BRANCH_BYTES_MAX, _parts):
        raise BadRequest(f"{subject} must be at most {BRANCH_BYTES_MAX} bytes; store the data elsewhere and pass its ID")


def pack_value(value: object) -> bytes:
    """Encodes a value. Raises BadRequest if `unpack_value` could not restore it."""
    with suppress(*UNENCODABLE):
        plain = packb(value, strict_types=True)
        if not _has_frozendict(value):
            return plain
    try:
        tree = packb(_encode(value))
        _decode(unpackb(tree))
    except RecursionError:
        raise BadRequest("a value contains itself or is nested too deeply") from None
    except UnicodeError as error:
        raise BadRequest(f"a string is not valid Unicode: {error}") from None
    except (*UNENCODABLE, AttributeError, LookupError) as error:
        raise BadRequest(str(error)) from None
    return TYPED + tree


def _has_frozendict(value: Any) -> bool:
    """Returns True if plain lists and dicts contain a frozendict, which msgpack stores as a dict even with `strict_types`."""
    if (cls := type(value)) is dict:
        return frozendict in map(type, value) or any(map(_has_frozendict, value.values()))
    return any(map(_has_frozendict, value)) if cls is list else cls is frozendict


def pack_arguments(action: str, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    """Encodes `[args, kwargs]`. Raises BadRequest if the arguments cannot be restored with their types."""
    arguments = [list(args), dict(kwargs)]
    check_fits(arguments, f"the arguments of {action}")
    try:
        typed = pack_value(arguments)
        if typed.startswith(TYPED) and len(typed) > BRANCH_BYTES_MAX:
            raise BadRequest(f"with their types they must be at most {BRANCH_BYTES_MAX} bytes, got {len(typed)}; pass an ID instead")
    except BadRequest as error:
        raise BadRequest(f"the arguments of {action} are stored in the log, but {error.message}") from None
    return typed


def unpack_value(data: bytes, *, is_exact: bool = False) -> Any:
    """Decodes the result of `pack_value`. Raises BadRequest if this process lacks one of its classes, or has an incompatible version.

    Unless `is_exact` is set, a built-in type stands in for a missing subclass of that type.
    """
    try:
        return _decode(unpackb(data[1:]), is_exact) if data.startswith(TYPED) else unpackb(data, strict_map_key=False)
    except Exception as error:
        raise BadRequest(f"a value in the log cannot be decoded in this process: {str(error) or type(error).__name__}") from error


def unpack_without_classes(data: bytes) -> Any:
    """Decodes the result of `pack_value` without the application's classes. An object becomes a dict, and a set becomes a list."""
    return _decode_plainly(unpackb(data[1:])) if data.startswith(TYPED) else unpackb(data, strict_map_key=False)


def _decode_plainly(node: Any) -> Any:
    if not isinstance(node, list):
        return node
    match node:
        case ["enum", _, None, value, *names]:
            return "|".join(names) if names else _decode_plainly(value)
        case ["namedtuple", _, values, fields] | ["row", _, fields, values]:
            return dict(zip(_decode_plainly(fields), _decode_plainly(values), strict=True))
        case ["pydantic", _, fields, extra, *_]:
            return _decode_plainly(fields) | (_decode_plainly(extra) or {})
        case [kind, _, plain, *_] if kind in CLASS_KINDS:
            return _decode_plainly(plain)
        case ["dict" | "frozendict", *parts]:
            return {_as_key(_decode_plainly(key)): _decode_plainly(value) for key, value in batched(parts, 2, strict=True)}
    kind, *parts = node
    values = list(map(_decode_plainly, parts))
    return values if kind in COLLECTIONS else CONSTRUCTORS[kind](*values)


def _as_key(value: object) -> object:
    return str(value) if isinstance(value, list | dict) else value


def _encode(value: Any) -> object:
    cls = type(value)
    if cls in SCALARS or (cls is int and value in MSGPACK_INTEGERS):
        return value
    if cls is int:
        return ["int", value.to_bytes(value.bit_length() // 8 + 1, signed=True)]
    if cls is dict or cls is frozendict:
        return [cls.__name__, *(_encode(each) for pair in value.items() for each in pair)]
    if cls in COLLECTIONS.values():
        return [cls.__name__, *map(_encode, value)]
    if hasattr(cls, "__mapper__") or isinstance(value, _imported("django.db.models", "Model") or ()):
        raise TypeError(f"{value.__class__.__name__} is a model instance; pass its primary key, and load the row in the function")
    if (base := next((each for each in BUILT_IN if issubclass(cls, each)), None)) is not None:
        return _encode_subclass(value, BUILT_IN[base](value))
    if isinstance(value, Enum):
        return _encode_member(value, None)
    if attributes := _attributes(value):
        encoded_attributes = [_encode_fields(cls, each) for each in attributes]
        if dataclasses.is_dataclass(cls):
            return ["dataclass", _reference(cls), *encoded_attributes]
        return ["pydantic", _reference(cls), *encoded_attributes[:2], _encode(value.model_fields_set), encoded_attributes[2]]
    if _is_url(cls):
        return ["url", _reference(cls), str(value)]
    encoded = _encode_standard(value)
    if type(restored := _decode(encoded)) is not cls and restored != value:
        raise _not_restorable(cls, type(restored))
    return encoded


def _attributes(value: Any) -> Sequence[Mapping[str, object] | None]:
    """Returns the groups of attributes that are stored for a dataclass or a pydantic model, and nothing for any other value."""
    if dataclasses.is_dataclass(cls := type(value)):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(cls) if hasattr(value, field.name)}
        others = {  # `__post_init__` may have set attributes that are not fields.
            name: each
            for name, each in getattr(value, "__dict__", {}).items()
            if name not in fields and not name.startswith("__") and not isinstance(getattr(cls, name, None), cached_property)
        }
        return fields, others
    if isinstance(value, _imported("pydantic.main", "BaseModel") or ()):
        return {name: getattr(value, name) for name in cls.model_fields}, value.model_extra, value.__pydantic_private__
    return ()


def _parts(value: object) -> Collection[object]:
    if type(value) in SCALARS or isinstance(value, Enum) or hasattr(value, "__mapper__"):
        return ()
    if isinstance(value, Decimal) or _is_url(type(value)):
        return (str(value),)
    if isinstance(value, frozendict):
        return value.items()
    with suppress(AttributeError):  # `_encode` explains the error.
        return value if isinstance(value, set | frozenset) else _attributes(value)
    return ()


def _encode_fields(cls: type, fields: Mapping[str, object] | None) -> object:
    """Encodes the attributes of an instance as a dict, and names the attribute in an error."""
    if fields is None:
        return None
    encoded: list[object] = ["dict"]
    for name, value in fields.items():
        try:
            encoded += name, _encode(value)
        except TypeError as error:
            raise TypeError(f"in the field {cls.__qualname__}.{name}, {error}") from None
    return encoded


def _not_restorable(cls: type, base: type) -> TypeError:
    return TypeError(f"this {cls.__qualname__} holds more than a {base.__name__} can store; pass the data that you need as built-in types")


def _encode_standard(value: object) -> object:
    """Encodes a value class of the standard library. A subclass, such as asyncpg's UUID, is stored as the standard class."""
    match value:
        case UUID():
            return ["uuid", value.bytes]
        case Decimal():
            return ["decimal", str(value)]
        case datetime():
            return ["datetime", _encode_standard(value.date()), _encode_time(value)]
        case date():
            return ["date", value.toordinal()]
        case time():
            return _encode_time(value)
        case timedelta():
            return ["timedelta", value.days, value.seconds, value.microseconds]
    raise TypeError(
        f"the type {type(value).__qualname__} is not supported; use numbers, strings, bytes, UUIDs, dates and times, enumerations, "
        "dataclasses, pydantic models or collections of these"
    )


def _encode_time(value: datetime | time) -> object:
    """Encodes a time of day. A time zone that has only one offset is stored as a `timezone`, whatever its class."""
    zone: object = None
    if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        zone = ["zoneinfo", value.tzinfo.key]
    elif value.tzinfo is not None:
        if (offset := value.tzinfo.utcoffset(None)) is None:  # With a fixed offset, arithmetic would miss the next change of the clocks.
            raise TypeError(f"the rules of the time zone {value.tzinfo!r:.80} cannot be stored; use `zoneinfo.ZoneInfo(name)` or UTC")
        zone = ["timezone", _encode_standard(offset), value.tzname()]
    return ["time", value.hour, value.minute, value.second, value.microsecond, zone, value.fold]


def _encode_subclass(value: Any, plain: object) -> object:
    """Encodes an instance of a subclass of a built-in type. `plain` is the value as that type."""
    cls, encoded = type(value), _encode(plain)
    if isinstance(value, Enum):
        return _encode_member(value, encoded)
    if isinstance(value, defaultdict):
        factory = next((name for name, each in FACTORIES.items() if each is value.default_factory), None)
        if cls is not defaultdict or factory is None:
            raise TypeError(f"the default factory of a {cls.__qualname__} cannot be stored; pass `dict(value)` instead")
        return ["defaultdict", factory, encoded]
    if isinstance(value, dict) and hasattr(cls, "getlist"):  # The `items` of a multi-value dict has only one value for each key.
        return ["multidict", _reference(cls), encoded, _encode(dict(dict.items(value))), _encode_fields(cls, vars(value))]
    if object.__getstate__(value):
        raise _not_restorable(cls, type(plain))
    if _is_named_tuple(cls):
        with suppress(TypeError):
            return ["namedtuple", _reference(cls), encoded, _encode(cls._fields)]
        # Database drivers create such a class for each query. It can be rebuilt from its fields, unless it has methods of its own.
        if all(name.startswith("_") or name in cls._fields or hasattr(tuple, name) for name in dir(cls)):
            return ["row", cls.__name__, _encode(cls._fields), encoded]
    reference = _reference(cls)
    with suppress(TypeError):
        if _as_subclass(cls, plain) == value:
            return ["subclass", reference, encoded]
    raise _not_restorable(cls, type(plain))


def _encode_member(member: Enum, plain: object) -> object:
    """Encodes a member of an enumeration by name if it has one, because `auto()` renumbers the values when a member is inserted."""
    names = (member.name or "").split("|") if isinstance(member, Flag) else [member.name]
    is_named = all(name in type(member).__members__ for name in names)
    return ["enum", _reference(type(member)), plain, *((None, *names) if is_named else (_encode(member.value),))]


def _decode(node: Any, is_exact: bool = False) -> Any:
    if not isinstance(node, list):
        return node
    kind, *parts = node
    if kind in CLASS_KINDS:
        return _decode_instance(kind, parts[0], *(_decode(part, is_exact) for part in parts[1:]), is_exact=is_exact)
    values = [_decode(part, is_exact) for part in parts]
    if kind in COLLECTIONS:
        return COLLECTIONS[kind](values)
    if kind not in CONSTRUCTORS:
        raise ValueError(f"the kind {kind!r:.40} is unknown; upgrade Quorate")
    return CONSTRUCTORS[kind](*values)


def _decode_instance(kind: str, reference: list[Any], *parts: Any, is_exact: bool) -> object:
    cls, name = _find(*reference), ".".join(reference[:2])
    if cls is None and not is_exact and kind in ("enum", "namedtuple", "subclass", "multidict") and parts[0] is not None:
        # Handlers that were written for the built-in type work in a process that never imports the subclass.
        application_logger().warning("a class is not imported, so a handler receives a value of its built-in type", name=name)
        return parts[0]
    if cls is None:
        raise LookupError(f"the class {name} is not imported; import it where the action is declared, or keep its old name as an alias")
    is_of_kind, restore = CLASS_KINDS[kind]
    if not is_of_kind(cls):
        raise TypeError(f"{name} is no longer the kind of class that was stored ({kind})")
    return restore(cls, *parts)


def _as_member(cls: Any, plain: object, value: object, *names: str) -> object:
    if missing := [name for name in names if name not in cls.__members__]:
        raise LookupError(f"{cls.__qualname__} has no member {missing[0]}; keep the old name as an alias")
    return reduce(or_, [cls[name] for name in names]) if names else cls(value)


def _as_named_tuple(cls: Any, values: tuple[object, ...], names: tuple[str, ...]) -> object:
    fields = dict(zip(names, values, strict=True))
    _check_fields(cls, fields, {name: name not in cls._field_defaults for name in cls._fields})
    return tuple.__new__(cls, [fields[name] if name in fields else cls._field_defaults[name] for name in cls._fields])


def _as_subclass(cls: Any, plain: Any) -> object:
    base: Any = OrderedDict if issubclass(cls, OrderedDict) else type(plain)
    instance = base.__new__(cls, plain)
    if isinstance(plain, dict | list | set):
        base.__init__(instance, plain)
    return instance


def _as_multidict(cls: Any, plain: object, lists: dict[object, object], attributes: dict[str, object]) -> object:
    instance = _as_subclass(cls, lists)
    vars(instance).update(attributes)
    return instance


def _as_dataclass(cls: Any, fields: dict[str, object], others: dict[str, object]) -> object:
    for field in dataclasses.fields(cls):
        if field.name not in fields and field.default is not dataclasses.MISSING:
            fields[field.name] = field.default
        elif field.name not in fields and field.default_factory is not dataclasses.MISSING:
            fields[field.name] = field.default_factory()
    _check_fields(cls, fields, {field.name: field.init for field in dataclasses.fields(cls)})
    instance = object.__new__(cls)  # `__post_init__` must not transform the fields a second time.
    for name, value in (fields | others).items():
        object.__setattr__(instance, name, value)
    return instance


def _as_pydantic(cls: Any, fields: dict[str, object], extra: dict[str, object] | None, fields_set: set[str], private: object) -> object:
    _check_fields(cls, fields, {name: field.is_required() for name, field in cls.model_fields.items()})
    instance = cls.model_construct(_fields_set=fields_set, **fields, **extra or {})  # Validators must not run a second time.
    if private:
        instance.__pydantic_private__.update(private)
    return instance


def _check_fields(cls: type, stored: Mapping[str, object], is_required: Mapping[str, bool]) -> None:
    """Raises TypeError unless the stored fields fit today's class. Ignoring a field could make a handler act on a renamed one's default."""
    if unknown := [name for name in stored if name not in is_required]:
        raise TypeError(f"{cls.__qualname__} has no field {unknown[0]}; keep the field until earlier transactions have finished")
    if missing := [name for name in is_required if is_required[name] and name not in stored]:
        raise TypeError(f"the field {missing[0]} of {cls.__qualname__} was not stored; give the field a default")


def _is_named_tuple(cls: type) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_fields") and hasattr(cls, "_field_defaults")


def _is_url(cls: type) -> bool:
    return issubclass(cls, _imported("pydantic.networks", "AnyUrl") or ())


@lru_cache(CACHED_COUNT_MAX)
def _row_class(name: str, fields: tuple[str, ...]) -> Any:
    return namedtuple(name, fields, rename=True)


CONSTRUCTORS: Mapping[str, Callable[..., object]] = {
    "int": lambda data: int.from_bytes(data, signed=True),
    "dict": lambda *items: dict(zip(items[::2], items[1::2], strict=True)),
    "frozendict": lambda *items: frozendict(zip(items[::2], items[1::2], strict=True)),
    "defaultdict": lambda factory, items: defaultdict(FACTORIES[factory], items),
    "row": lambda name, fields, values: _row_class(name, fields)(*values),
    "uuid": lambda data: UUID(bytes=data),
    "decimal": Decimal,
    "datetime": datetime.combine,
    "date": date.fromordinal,
    "time": lambda hour, minute, second, microsecond, zone, fold: time(hour, minute, second, microsecond, zone, fold=fold),
    "timedelta": timedelta,
    "timezone": lambda offset, name: timezone(offset) if name in (None, timezone(offset).tzname(None)) else timezone(offset, name),
    "zoneinfo": ZoneInfo,
}
"""The function that restores each kind of standard value from its decoded parts."""
CLASS_KINDS: Mapping[str, tuple[Callable[[type], bool], Callable[..., object]]] = {
    "enum": (lambda cls: issubclass(cls, Enum), _as_member),
    "namedtuple": (_is_named_tuple, _as_named_tuple),
    "subclass": (lambda cls: issubclass(cls, tuple(BUILT_IN)) and not issubclass(cls, Enum), _as_subclass),
    "multidict": (lambda cls: issubclass(cls, dict), _as_multidict),
    "dataclass": (dataclasses.is_dataclass, _as_dataclass),
    "pydantic": (lambda cls: issubclass(cls, _imported("pydantic.main", "BaseModel") or ()), _as_pydantic),
    "url": (_is_url, lambda cls, text: cls(text)),
}
"""For each kind of application class, the function that recognizes such a class and the function that restores an instance."""


def _reference(cls: type) -> tuple[str, str, bool]:
    """Returns the arguments with which `_find` finds a class. Raises TypeError if no other process could find it."""
    is_main = sys.modules.get(cls.__module__) is sys.modules["__main__"]  # multiprocessing calls that module `__mp_main__`.
    reference = (_main_name() if is_main else cls.__module__, cls.__qualname__, is_main)
    if cls.__module__.startswith(f"{OWN_PACKAGE}.") and _imported(OWN_PACKAGE, cls.__qualname__) is cls:
        reference = (OWN_PACKAGE, cls.__qualname__, False)
    if _find(*reference) is not cls:
        raise TypeError(f"another process could not find the class {cls.__qualname__} by its name; define it at the top level of a module")
    return reference


def _find(module: str, name: str, was_main: bool) -> type | None:
    finish_lazy_import(module)
    return next((cls for each in _module_names(module, name, was_main) if (cls := _imported(each, name)) is not None), None)


def finish_lazy_import(module: str) -> None:
    """Loads a module, or the packages that contain it, if the program has imported them lazily and has not used them yet."""
    for name in accumulate(module.split("."), "{}.{}".format):
        if name not in sys.modules and name in sys.lazy_modules:
            with suppress(ImportError):  # The caller reports the class as missing.
                import_module(name)


def _module_names(module: str, name: str, was_main: bool) -> Iterator[str]:
    """Yields the names that the module of a class may have here, best first. One process can run as a script what another imports."""
    main = _main_name()
    if was_main and module == main:
        yield "__main__"
    yield module
    if module.startswith(f"{OWN_PACKAGE}."):  # Values of 0.6.0 name the modules of its own layout.
        yield from (OWN_PACKAGE, module.replace(OWN_PACKAGE, f"{OWN_PACKAGE}.model"))
    if was_main and len(in_packages := [each for each in list(sys.modules) if each.endswith(f".{module}") and _imported(each, name)]) == 1:
        yield in_packages[0]  # A script does not know its package.
    if was_main or f".{module}".endswith(f".{main}"):
        yield "__main__"


def _main_name() -> str:
    """Returns the name under which another process would import this process's main module."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    return str(spec.name) if spec is not None else PurePath(getattr(main, "__file__", None) or "__main__").stem


def _imported(module: str, name: str) -> Any:
    """Returns a class of an imported module, or None. The lookup is static, because a module's `__getattr__` might import something."""
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr_static(found, part, None)
        if type(found) is LazyImportType:
            found = found.resolve()
    return found if issubclass(type(found), type) else None
