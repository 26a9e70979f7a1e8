"""The replicated maps, counters and sets of a gossip cluster, with the interfaces of Python's collections.

Reads and writes never block, and replicas converge once their nodes communicate. Names and keys are strings. Values are strings, bytes,
numbers or booleans. Structured values must be serialized, for example as JSON.
"""

from collections.abc import Iterable, Iterator, MutableMapping, MutableSet
from math import inf

from quorate.errors import BadRequest, TooLarge
from quorate.inputs.arguments import check_integer
from quorate.primitives.gossip.format import Value, decode_value, encode_value
from quorate.protocols.gossip import GossipStore

VALUE_BYTES_MAX = 64 << 10
NAME_BYTES_MAX = 1 << 10
STORE_BYTES_MAX = 64 << 20
"""The maximum total size of the shared data. Every node holds a full copy."""


def bytes_of(value: Value) -> bytes:
    """Validates and encodes a value that the application supplies."""
    if not isinstance(value, Value):
        raise BadRequest(f"a gossip value must be a string, bytes, a number or a boolean, got {type(value).__name__}")
    try:
        data = encode_value(value)
    except (OverflowError, UnicodeEncodeError) as error:
        raise BadRequest(f"cannot encode {value!r}: {error}") from None
    if len(data) > VALUE_BYTES_MAX:
        raise TooLarge(f"a gossip value must be at most {VALUE_BYTES_MAX:,} bytes, got {len(data):,}")
    return data


def key_of(name: str) -> bytes:
    """Validates and encodes a key, or the name of a map, counter or set."""
    data = name.encode("utf-8", "replace") if isinstance(name, str) else b""
    if not 0 < len(data) <= NAME_BYTES_MAX or data.decode() != name:
        raise BadRequest(f"a name or key must be a string of 1 to {NAME_BYTES_MAX:,} bytes, got {name!r:.20}")
    return data


class _Named:
    def __init__(self, name: str, store: GossipStore) -> None:
        key_of(name)
        self.name = name
        self._store = store

    def _check_room(self) -> None:
        if self._store.size_bytes >= STORE_BYTES_MAX:
            raise TooLarge(f"the shared gossip data has reached its limit of {STORE_BYTES_MAX:,} bytes; remove some entries first")


class GossipMap(_Named, MutableMapping[str, Value]):
    """An eventually consistent, last-writer-wins map that is replicated by gossip. Obtain one from `Gossip.map`.

    The map is a `MutableMapping` whose keys are strings and whose values are strings, bytes, numbers or booleans. A write always overrides
    the writes that the writing node has already seen, regardless of clock skew.

    Raises:
        BadRequest: A key or value has an unsupported type, or a key is empty or exceeds 1 KiB.
        TooLarge: A value exceeds 64 KiB, or the shared data has reached 64 MiB.
    """

    def __repr__(self) -> str:
        return f"<GossipMap {self.name} {dict(self)}>"

    def __getitem__(self, key: str) -> Value:
        data = self._store.entry(self.name, key_of(key))
        if data is None:
            raise KeyError(key)
        return decode_value(data)

    def __setitem__(self, key: str, value: Value) -> None:
        encoded_key, data = key_of(key), bytes_of(value)
        self._check_room()
        self._store.put(self.name, encoded_key, data)

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self._store.put(self.name, key_of(key), None)

    def __iter__(self) -> Iterator[str]:
        return iter([key.decode() for key, _ in self._store.entries(self.name)])

    def __len__(self) -> int:
        return sum(1 for _ in self._store.entries(self.name))


class GossipCounter(_Named):
    """An eventually consistent counter that is replicated by gossip. Obtain one from `Gossip.counter`.

    Concurrent additions on different nodes are each counted exactly once.
    """

    def __repr__(self) -> str:
        return f"<GossipCounter {self.name} {self.value}>"

    def add(self, amount: int = 1) -> None:
        """Adds to the counter without blocking. Other members see the addition later.

        Args:
            amount: The number to add. It may be negative.

        Raises:
            BadRequest: The addition would overflow.
            TooLarge: The shared data has reached its size limit.
        """
        check_integer(amount, "amount", minimum=-inf)
        self._check_room()
        try:
            self._store.add(self.name, amount)
        except OverflowError as error:
            raise BadRequest(str(error)) from None

    @property
    def value(self) -> int:
        """The sum of all additions that this node has seen."""
        return self._store.total(self.name)


class GossipSet(_Named, MutableSet[Value]):
    """An eventually consistent, add-wins set that is replicated by gossip. Obtain one from `Gossip.set`.

    The set is a `MutableSet` of strings, bytes, numbers or booleans. If one node removes an element while another node adds it, the element
    stays in the set.
    """

    def __repr__(self) -> str:
        return f"<GossipSet {self.name} {set(self)}>"

    @classmethod
    def _from_iterable(cls, elements: Iterable[Value]) -> set[Value]:  # type: ignore[override]
        """Builds the results of `|`, `&`, `-` and `^` as ordinary sets."""
        return set(elements)

    def __contains__(self, element: object) -> bool:
        return isinstance(element, Value) and self._store.has_element(self.name, bytes_of(element))

    def __iter__(self) -> Iterator[Value]:
        return iter([decode_value(element) for element in self._store.elements(self.name)])

    def __len__(self) -> int:
        return sum(1 for _ in self._store.elements(self.name))

    def add(self, value: Value) -> None:
        """Adds an element without blocking.

        Args:
            value: The element to add.

        Raises:
            BadRequest: The element has an unsupported type.
            TooLarge: The element exceeds 64 KiB, or the shared data has reached its size limit.
        """
        data = bytes_of(value)
        self._check_room()
        self._store.include(self.name, data)

    def discard(self, value: Value) -> None:
        """Removes an element if it is present.

        Args:
            value: The element to remove.
        """
        self._store.exclude(self.name, bytes_of(value))
