"""A gossip's maps, counters and sets, as Python's own. Reading and writing never wait; copies become equal once their nodes meet.

Names and keys are text. Values are text, bytes, numbers or truth values: larger things are written as JSON, say.
"""

from collections.abc import Iterable, Iterator, MutableMapping, MutableSet

from quorate.errors import BadRequest, TooLarge
from quorate.primitives.gossip.format import Value, decode_value, encode_value
from quorate.protocols.gossip import Store

VALUE_BYTES_MAX = 64 << 10
NAME_BYTES_MAX = 1 << 10
STORE_BYTES_MAX = 64 << 20
"""Every node holds all of it."""


def bytes_of(value: Value) -> bytes:
    """As `encode_value`, for what a program gives."""
    if not isinstance(value, Value):
        raise BadRequest(f"gossip takes text, bytes, numbers and truth values, not {type(value).__name__}")
    try:
        data = encode_value(value)
    except (OverflowError, UnicodeEncodeError) as error:
        raise BadRequest(f"{value!r} cannot be sent: {error}") from None
    if len(data) > VALUE_BYTES_MAX:
        raise TooLarge(f"a value in gossip has up to {VALUE_BYTES_MAX:,} bytes, not {len(data):,}")
    return data


def key_of(name: str) -> bytes:
    """Of a key, map, counter or set."""
    data = name.encode("utf-8", "replace") if isinstance(name, str) else b""
    if not 0 < len(data) <= NAME_BYTES_MAX or data.decode() != name:
        raise BadRequest(f"a name or key is text of 1 to {NAME_BYTES_MAX:,} bytes, not {name!r:.20}")
    return data


class _Named:
    def __init__(self, name: str, store: Store) -> None:
        key_of(name)
        self.name = name
        self._store = store

    def _check_room(self) -> None:
        if self._store.size_bytes >= STORE_BYTES_MAX:
            raise TooLarge(f"all that is in gossip takes {STORE_BYTES_MAX:,} bytes, which every node holds: remove something first")


class GossipMap(_Named, MutableMapping[str, Value]):
    """Of two writes of one key the later one wins: a node that has seen the other's write overrides it, whatever their clocks say."""

    def __repr__(self) -> str:
        return f"<GossipMap {self.name} {dict(self)}>"

    def __getitem__(self, key: str) -> Value:
        data = self._store.entry(self.name, key_of(key))
        if data is None:
            raise KeyError(key)
        return decode_value(data)

    def __setitem__(self, key: str, value: Value) -> None:
        place, data = key_of(key), bytes_of(value)
        self._check_room()
        self._store.put(self.name, place, data)

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self._store.put(self.name, key_of(key), None)

    def __iter__(self) -> Iterator[str]:
        return iter([key.decode() for key, _ in self._store.entries(self.name)])

    def __len__(self) -> int:
        return sum(1 for _ in self._store.entries(self.name))


class GossipCounter(_Named):
    """No addition is lost, and none counts twice."""

    def __repr__(self) -> str:
        return f"<GossipCounter {self.name} {self.value}>"

    def add(self, amount: int = 1) -> None:
        self._check_room()
        try:
            self._store.add(self.name, amount)
        except OverflowError as error:
            raise BadRequest(str(error)) from None

    @property
    def value(self) -> int:
        return self._store.total(self.name)


class GossipSet(_Named, MutableSet[Value]):
    """An element that one node removes while another one adds it stays."""

    def __repr__(self) -> str:
        return f"<GossipSet {self.name} {set(self)}>"

    @classmethod
    def _from_iterable(cls, elements: Iterable[Value]) -> set[Value]:  # type: ignore[override]
        """What `|`, `&`, `-` and `^` give."""
        return set(elements)

    def __contains__(self, element: object) -> bool:
        return isinstance(element, Value) and self._store.has_element(self.name, bytes_of(element))

    def __iter__(self) -> Iterator[Value]:
        return iter([decode_value(element) for element in self._store.elements(self.name)])

    def __len__(self) -> int:
        return sum(1 for _ in self._store.elements(self.name))

    def add(self, value: Value) -> None:
        data = bytes_of(value)
        self._check_room()
        self._store.include(self.name, data)

    def discard(self, value: Value) -> None:
        self._store.exclude(self.name, bytes_of(value))
