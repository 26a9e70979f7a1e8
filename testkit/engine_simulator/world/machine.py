"""The replicated state of a simulated node: any state machine, plus a digest of all applied entries.

With the digest, two histories of any state machine can be compared as two integers. To tell whether a command took effect, the simulator
observes the state machine below the session layer instead of relying on the response to the client.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from zlib import crc32

from quorate.protocols.core import Entry, Kind, Snapshot, StateMachine
from quorate.protocols.shared.sessions import Sessions

_MASK = (1 << 64) - 1


def chain(digest: int, entry: Entry) -> int:
    """Returns the digest of a history after `entry` is appended to it."""
    return ((digest * 0x100000001B3) ^ crc32(entry.data) ^ (entry.origin << 7) ^ (entry.index << 32) ^ entry.kind) & _MASK


@dataclass(frozen=True, slots=True)
class Image:
    """The contents of a snapshot."""

    snapshot: Snapshot
    digest: int
    encode: Callable[[], Iterator[bytes]] = lambda: iter(())


class Stateless:
    """A state machine without state, for runs in which only the log matters."""

    def apply(self, entry: Entry) -> bytes:
        return b""

    def query(self, query: bytes) -> bytes:
        return b""

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        return ()

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return lambda: iter(())

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        return iter(())


class EffectTracker:
    """A wrapper between the session layer and the state machine. It records the index of the last entry that reached the state machine."""

    __slots__ = ("_apply", "_inner", "index")

    def __init__(self, inner: StateMachine) -> None:
        self._inner = inner
        self._apply = inner.apply
        self.index = 0

    def apply(self, entry: Entry) -> bytes:
        self.index = entry.index
        return self._apply(entry)

    def query(self, query: bytes) -> bytes:
        return self._inner.query(query)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        return self._inner.due(now_ms, term)

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return self._inner.freeze()

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        return self._inner.restore(chunks)


class Machine:
    """Applies entries in order and maintains a digest of them."""

    __slots__ = ("applied", "digest", "state", "term", "tracker")

    def __init__(self, state: StateMachine | None = None, tracker: EffectTracker | None = None) -> None:
        self.applied = 0
        self.term = 0
        """The term of the last applied entry."""
        self.digest = 0
        self.state: StateMachine = Stateless() if state is None else state
        self.tracker = tracker
        """The effect tracker, or None if commands do not use sessions."""

    def apply(self, entry: Entry) -> bytes:
        self.digest = chain(self.digest, entry)
        self.applied = entry.index
        self.term = entry.term
        return self.state.apply(entry) if entry.kind == Kind.COMMAND else b""

    def freeze(self, snapshot: Snapshot) -> Image:
        return Image(snapshot, self.digest, self.state.freeze())

    def restore(self, image: Image) -> None:
        self.applied, self.term, self.digest = image.snapshot.index, image.snapshot.term, image.digest
        for _ in self.state.restore(image.encode()):
            pass


MakeMachine = Callable[[], Machine]


def with_sessions(make: Callable[[], StateMachine], sessions: Callable[[StateMachine], StateMachine] = Sessions) -> MakeMachine:
    """Returns a factory for machines that have a session layer. As in the real runtime, the session layer applies each command
    only once.
    """

    def machine() -> Machine:
        tracker = EffectTracker(make())
        return Machine(sessions(tracker), tracker)

    return machine
