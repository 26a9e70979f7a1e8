"""The interfaces of the deterministic state machines that a group replicates."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

from quorate.protocols.core.values import Entry


class StateMachine(Protocol):
    """A replicated state machine. It must be deterministic, so it must not read a clock, use randomness or do I/O.

    An unexpected exception in `apply` stops the replica, because a replica never skips an entry. Report a user's mistake, such as a
    malformed command or a failed comparison, as a *result* that is encoded in the returned bytes.

    If equal states always produce the same snapshot bytes, set the class attribute `state_hash_version = 1`. The nodes then compare the
    replicas and stop one that has diverged. Increase the number whenever the encoding changes.
    """

    def apply(self, entry: Entry) -> bytes:
        """Applies one committed command.

        Args:
            entry: The log entry that contains the command. Its kind is always `Kind.COMMAND`.

        Returns:
            The encoded result of the command.
        """

    def query(self, query: bytes) -> bytes:
        """Evaluates a read-only query against the current state. It must not modify the state.

        Args:
            query: The encoded query.

        Returns:
            The encoded result of the query.
        """

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns the commands that are due, such as those that expire leases.

        The runtime calls this method about every 100 ms, only on the serving leader, and proposes the returned commands. Deadlines are
        local to the leader and are not replicated. All deadlines restart whenever `term` differs from that of the previous call.

        Args:
            now_ms: The current time of a monotonic clock, in milliseconds.
            term: The leader's current term.

        Returns:
            The encoded commands to propose. The default implementation returns an empty tuple.
        """
        return ()

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Captures the current state for a snapshot. This call must be cheap.

        Returns:
            A function that encodes the captured state later. Producing each chunk should take at most about 2 ms.
        """

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        """Restores the state from a snapshot, in steps of about 2 ms.

        Build the new state alongside the old one, and swap it in during the last step. A generator may return another iterator whose steps
        free the replaced state, because freeing a large state all at once is slow.

        Args:
            chunks: The bytes that the function returned by `freeze` produced.

        Returns:
            An iterator that performs one step of the restore each time it is advanced.
        """


@runtime_checkable
class VersionedMachine(StateMachine, Protocol):
    """A state machine whose set of commands differs between releases.

    The log records which version is in effect, so all nodes switch at the same entry. A replica that does not support that version stops.
    """

    newest_version: int
    """The newest version that this program supports, starting at 1. Increase it when a command is added or changes its behaviour."""
    version: int | None
    """The version in effect, which the runtime sets. It is 0 until the log records a version, and None for a machine without a log."""

    def version_of(self, command: bytes) -> int | None:
        """Returns the version that introduced a command.

        The runtime calls this method for every proposal. `apply` raises an exception for a command whose version is not in effect.

        Args:
            command: The first bytes of the command, at most 32.

        Returns:
            The version, or None if this program does not know the command. An unknown command is rejected before it is proposed.
        """


@runtime_checkable
class RenumberedMachine(StateMachine, Protocol):
    """A state machine that issues increasing numbers to clients, such as revisions. Clients may store these numbers."""

    def begin_anew(self, index: int) -> None:
        """Advances the machine's numbering after its state has been restored from a backup.

        The machine must never reissue a number that an earlier cluster may have issued. No number that an earlier cluster issued is greater
        than `index`. A single restore calls this method more than once, with ascending indexes.

        Args:
            index: The index after which the log of the new cluster begins.
        """


@runtime_checkable
class ShrinkingMachine(StateMachine, Protocol):
    """A state machine in which some commands, such as deletes, add no data. These commands are accepted even while the cluster is low on
    disk space or over its storage quota.
    """

    def adds_data(self, command: bytes) -> bool:
        """Returns True if a command may increase the size of the state.

        Args:
            command: The encoded command. It has not been proposed yet, and it may be malformed.

        Returns:
            False if the command deletes data or completes an operation that is already in progress, and True otherwise.
        """


class MemoryUse(NamedTuple):
    """An estimate of the memory that a state machine uses, including the overhead of Python objects."""

    data_bytes: int
    """The size of the data that users have stored and can delete, in bytes."""
    history_bytes: int = 0
    """The size of the stored history, in bytes. The machine's service can drop this history without losing data. See
    `Service.trim_history`.
    """


@runtime_checkable
class MeasuredMachine(StateMachine, Protocol):
    """A state machine that reports its own size for the storage quota. If a machine does not implement this interface, the size of its
    newest snapshot is used instead.
    """

    def memory_use(self) -> MemoryUse:
        """Returns the current size of the state. This method is called often to enforce the storage quota, so it must not iterate over all
        items.
        """
