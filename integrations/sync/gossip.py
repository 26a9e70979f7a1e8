"""Synchronous gossip membership and shared data. Every access runs on the background loop, because their state is not thread-safe."""

from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableMapping, MutableSet, Sequence, ValuesView
from functools import partial
from os import PathLike
from random import Random

from quorate.clock import Timing
from quorate.primitives.gossip import collections, gossip as aio
from quorate.primitives.gossip.format import Value
from quorate.primitives.gossip.sockets import Network
from quorate.protocols.gossip import GossipOptions, Peer
from quorate.sync.bridge.calls import run_on_loop
from quorate.sync.bridge.wrappers import Attribute, BlockWrapper, Handle, documented_like, iterating, on_loop


class GossipMap(Handle[collections.GossipMap], MutableMapping[str, Value]):
    """A mapping that all members share. Use `Gossip.map` to create one. See `quorate.GossipMap`."""

    name = Attribute[str]("The name of the map.")

    def __repr__(self) -> str:
        return run_on_loop(self._inner.__repr__)

    def __getitem__(self, key: str) -> Value:
        return run_on_loop(partial(self._inner.__getitem__, key))

    def __setitem__(self, key: str, value: Value) -> None:
        run_on_loop(partial(self._inner.__setitem__, key, value))

    def __delitem__(self, key: str) -> None:
        run_on_loop(partial(self._inner.__delitem__, key))

    def __iter__(self) -> Iterator[str]:
        return run_on_loop(self._inner.__iter__)

    def __len__(self) -> int:
        return run_on_loop(self._inner.__len__)

    def copy(self) -> dict[str, Value]:
        """Returns the current entries. Unlike `dict(map)`, this method is atomic, so it cannot fail if another member deletes a key."""
        return run_on_loop(lambda: dict(self._inner))

    def items(self) -> ItemsView[str, Value]:
        """Returns the entries at the time of the call."""
        return self.copy().items()

    def values(self) -> ValuesView[Value]:
        """Returns the values at the time of the call."""
        return self.copy().values()


class GossipCounter(Handle[collections.GossipCounter]):
    """A counter that all members share. Use `Gossip.counter` to create one. See `quorate.GossipCounter`."""

    name = Attribute[str]("The name of the counter.")
    add = on_loop(collections.GossipCounter.add)

    def __repr__(self) -> str:
        return run_on_loop(self._inner.__repr__)

    @property
    def value(self) -> int:
        """The sum of all additions that this member has learned of."""
        return run_on_loop(lambda: self._inner.value)


class GossipSet(Handle[collections.GossipSet], MutableSet[Value]):
    """A set that all members share. Use `Gossip.set` to create one. See `quorate.GossipSet`."""

    name = Attribute[str]("The name of the set.")

    def __repr__(self) -> str:
        return run_on_loop(self._inner.__repr__)

    @classmethod
    def _from_iterable(cls, elements: Iterable[Value]) -> set[Value]:  # type: ignore[override]
        return set(elements)

    def __contains__(self, element: object) -> bool:
        return run_on_loop(partial(self._inner.__contains__, element))

    def __iter__(self) -> Iterator[Value]:
        return run_on_loop(self._inner.__iter__)

    def __len__(self) -> int:
        return run_on_loop(self._inner.__len__)

    @documented_like(collections.GossipSet.add)
    def add(self, value: Value) -> None:
        run_on_loop(partial(self._inner.add, value))

    @documented_like(collections.GossipSet.discard)
    def discard(self, value: Value) -> None:
        run_on_loop(partial(self._inner.discard, value))


class Gossip(BlockWrapper[aio.Gossip, "Gossip"]):
    """A member of a gossip cluster, which runs while its `with` block is open. The arguments are those of `quorate.Gossip`.

    A forked child process is not a member. It needs a `Gossip` with a name and a port of its own.
    """

    def __init__(
        self,
        name: str,
        *,
        listen: str,
        join: Sequence[str] = (),
        group: str = "",
        tags: Mapping[str, str] | None = None,
        advertise: str = "",
        key_file: str | PathLike[str] | None = None,
        insecure: bool = False,
        options: GossipOptions | None = None,
        clock: Timing | None = None,
        rng: Random | None = None,
        network: Network | None = None,
    ) -> None:
        make = partial(aio.Gossip, name, listen=listen, join=join, tags=tags, advertise=advertise, key_file=key_file, options=options)
        super().__init__(partial(make, group=group, insecure=insecure, clock=clock, rng=rng, network=network))

    name = Attribute[str]("The name of this member.")
    address = Attribute[str]("The address at which other members reach this member.")
    awareness = Attribute[int]("The local health score, which is 0 while this member receives its acknowledgements in time.")
    suspicions_count = Attribute[int]("The number of suspicions that this member has raised.")
    malformed_count = Attribute[int]("The number of received packets that could not be decoded.")
    refused_count = Attribute[int]("The number of received packets that could not be decrypted.")
    events = iterating(aio.Gossip.events)
    retag = on_loop(aio.Gossip.retag)

    def __repr__(self) -> str:
        return f"<Gossip {self.name}>"

    @property
    def members(self) -> Mapping[str, Peer]:
        """The live members by name, including this member."""
        return run_on_loop(lambda: self._inner.members)

    @documented_like(aio.Gossip.map)
    def map(self, name: str) -> GossipMap:
        return GossipMap(run_on_loop(partial(self._inner.map, name)))

    @documented_like(aio.Gossip.counter)
    def counter(self, name: str) -> GossipCounter:
        return GossipCounter(run_on_loop(partial(self._inner.counter, name)))

    @documented_like(aio.Gossip.set)
    def set(self, name: str) -> GossipSet:
        return GossipSet(run_on_loop(partial(self._inner.set, name)))
