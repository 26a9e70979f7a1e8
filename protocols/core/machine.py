"""What is replicated: a deterministic state machine."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

from quorate.protocols.core.values import Entry


class StateMachine(Protocol):
    """Deterministic: no clock, no randomness, no I/O. An unexpected exception in `apply` stops the replica; it never skips.

    A user's mistake (malformed command, failed comparison) is a *result*, encoded in the bytes returned.
    """

    def apply(self, entry: Entry) -> bytes:
        """Carry out one committed command (Kind.COMMAND only) and give its result."""

    def query(self, query: bytes) -> bytes:
        """Answer from the state as it is; changes nothing."""

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Commands whose time has come (lease expiry). Asked on the serving leader only, about every 100 ms; what it
        returns is proposed. Deadlines are this leader's own memory: they restart whenever `term` differs from the last call's."""
        return ()

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Fix the state now, cheaply; the function encodes it later, in slices of at most about 2 ms each."""

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Read what `freeze` wrote, stepwise (about 2 ms a step), built aside and swapped in at the end. A generator may return
        another iterator, whose steps free the state that was replaced: a large one takes long to free at once."""


@runtime_checkable
class VersionedMachine(StateMachine, Protocol):
    """A state machine whose commands differ from release to release. The log says which version is in force, on all nodes from the same
    entry on; a replica that does not know that version stops."""

    newest_version: int
    """That of this program, from 1; raised when commands are added, or do something else than before."""
    version: int | None
    """The one in force, which the runtime sets: 0 until the log names one. None outside of any log."""

    def version_of(self, command: bytes) -> int | None:
        """The version that brought the command that begins with these bytes, at most 32; None if this program does not know it: it is
        refused before it is proposed. Asked for every proposal. `apply` raises an exception for a command that is not in force."""


@runtime_checkable
class RenumberedMachine(StateMachine, Protocol):
    """A state machine with numbers of its own that clients keep, as revisions are."""

    def begin_anew(self, index: int) -> None:
        """The state was restored from a backup, and the log of the new cluster begins after `index`: never reissue a number that an earlier
        cluster may have issued. All of those are at most `index`. One restore calls this method more than once, with ascending indexes."""


@runtime_checkable
class ShrinkingMachine(StateMachine, Protocol):
    """A state machine with commands that are accepted while the cluster is low on disk or over its storage quota."""

    def adds_data(self, command: bytes) -> bool:
        """False for what deletes, or finishes what was begun. Asked before the command is proposed, so the bytes may be anything."""


class MemoryUse(NamedTuple):
    """An estimate of the memory that a state machine takes, including the overhead of Python's objects."""

    data_bytes: int
    """What users have stored, and can delete."""
    history_bytes: int = 0
    """What the machine's service can drop without losing data (`Service.trim_history`)."""


@runtime_checkable
class MeasuredMachine(StateMachine, Protocol):
    """A state machine that reports its size to the storage quota. Any other counts with the size of its newest snapshot."""

    def memory_use(self) -> MemoryUse:
        """Returns the current size. The quota calls this often, so it must not visit each item."""
