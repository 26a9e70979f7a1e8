"""The interfaces of the deterministic state machines that a group replicates.

Invariant: the runtime learns the optional abilities of a state machine only from `hooks_of`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import NamedTuple, Protocol, runtime_checkable

from quorate.protocols.core.values import Entry
from quorate.steps import Steps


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


class BatchingMachine(Protocol):
    """A state machine whose commands can share a log entry, and therefore a log index."""

    @property
    def revision(self) -> int:
        """The highest number that the machine has issued to a client. It can exceed the log index."""

    def can_batch(self, commands: list[bytes]) -> bool:
        """Returns False if a command relies on a unique log index, or if `version_of` could refuse it. The commands may be malformed."""

    def apply_at_once(self, commands: list[bytes]) -> list[bytes] | None:
        """Applies all commands faster than `apply` would and returns their results, or applies none of them and returns None."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineHooks:
    """Everything that the runtime uses of a state machine, apart from `due`, `freeze` and `restore`."""

    start_command: Callable[[Entry], bytes | Steps[bytes]]
    """Applies a command and returns the result to store, or returns the remaining steps. Only queries run until they end."""
    start_query: Callable[[bytes], bytes | Steps[bytes]]
    """Returns the result of a query, or the steps that compute it."""
    versioned: VersionedMachine | None = None
    begin_anew: Callable[[int], object] | None = None
    adds_data: Callable[[bytes], bool] | None = None
    memory_use: Callable[[], MemoryUse] | None = None
    is_freeing: Callable[[], bool] = lambda: False
    """Returns True while `memory_use` still counts deleted data that is being freed in the background."""
    state_hash_version: int = 0
    """The version of the snapshot encoding, or 0 if equal states can have different snapshots."""
    with_error_text: Callable[[bytes], bytes] = bytes
    """Turns a stored result into the result to send."""
    effort_of: Callable[[bytes], int] = lambda command: 0
    """Estimates the microseconds that applying a command takes. Raises a QuorateError for a command that must not enter the log."""
    next_due_ms: Callable[[], float] = lambda: 0
    """Returns the time from which `due` needs its usual interval. Until then, a sleeping group calls it only once a second."""
    batching: BatchingMachine | None = None
    is_plain_write: Callable[[bytes], bool] = lambda command: False
    """Recognizes the most common command of a batching machine. A small one needs no estimate, and can be merged with others."""
    earlier_versions: Mapping[int, int] | None = None
    """The machine's version at each earlier command version of the cluster. A missing entry means 0."""
    renumbering: Callable[[int], StateMachine] | None = None
    """Returns a machine that performs `begin_anew` on a snapshot without loading the state into memory."""
    restore_warning: Callable[[], str] = str
    """Describes what an operator must do after this state has been restored from a backup, if anything."""


class ExtendedMachine:
    """The base class of the built-in state machines. They declare their hooks, so the method names of other machines mean nothing.

    It does not derive from `StateMachine`, because a compiled class cannot have the metaclass of a protocol.
    """

    def hooks(self) -> MachineHooks:
        raise NotImplementedError

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        return ()


def hooks_of(machine: StateMachine) -> MachineHooks:
    return machine.hooks() if isinstance(machine, ExtendedMachine) else public_hooks_of(machine)


def public_hooks_of(machine: StateMachine) -> MachineHooks:
    """Returns the hooks of the documented interfaces that a state machine implements."""
    has_deadlines = getattr(type(machine), "due", None) not in (StateMachine.due, ExtendedMachine.due)
    return MachineHooks(
        start_command=machine.apply,
        start_query=machine.query,
        next_due_ms=lambda: 0 if has_deadlines else inf,
        versioned=machine if isinstance(machine, VersionedMachine) else None,
        begin_anew=machine.begin_anew if isinstance(machine, RenumberedMachine) else None,
        adds_data=(lambda command: bool(machine.adds_data(command))) if isinstance(machine, ShrinkingMachine) else None,
        memory_use=machine.memory_use if isinstance(machine, MeasuredMachine) else None,
        state_hash_version=getattr(machine, "state_hash_version", 0),
    )
