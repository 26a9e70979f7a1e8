"""The engine interface: a core consumes events and produces effects.

Every engine implements `Core`, so the driver and the simulator can run any of them. In each iteration, the driver passes a batch of inputs
to the core and then calls `take` to collect the effects. The safety rules of the interface are in docs/internals/writing-an-engine.md, and
each rule has a test that disables it and checks that an invariant breaks.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from typing import Protocol, runtime_checkable

from quorate.protocols.core.messages import Message
from quorate.protocols.core.values import Configuration, Entry, MembershipChange, NodeId, Snapshot, Token


@dataclass(slots=True)
class Send:
    """A message to send to one peer. Delivery is best effort."""

    to: NodeId
    """The name of the receiving node."""
    message: Message
    """The message to send."""


@dataclass(slots=True)
class ReadReady:
    """A confirmed read, which may be served from any state that has applied the log up to at least `index`."""

    token: Token
    """The token that was passed to `Core.read`."""
    index: int
    """The log index that must be applied before the read is served."""


class Reason(Enum):
    """The reason why a core refused a request. A refused request has had no effect and never will."""

    NOT_LEADER = "not leader"
    """This node is not the leader, or is transferring its leadership."""
    SUPERSEDED = "superseded"
    """Another entry was committed at the index of the proposal."""
    TOO_LARGE = "too large"
    """The command exceeds the maximum size of an entry."""
    OVERLOADED = "overloaded"
    """Too many proposals, reads or membership changes are pending."""
    CHANGE_IN_FLIGHT = "a membership change is in flight"
    """Another membership change or a leadership transfer is in progress, or the leader was elected too recently."""
    NOT_CAUGHT_UP = "the learner has not caught up"
    """The learner is too far behind to become a voter."""
    BAD_CHANGE = "this change makes no sense here"
    """The membership change or the transfer target is invalid for the current configuration."""
    TRANSFER_FAILED = "the leadership transfer did not happen in time"
    """The leadership transfer timed out, or another transfer or leader prevented it."""


@dataclass(slots=True)
class RequestRefused:
    """A request that the core did not carry out."""

    token: Token
    """The token of the request."""
    reason: Reason
    """The reason for the refusal."""
    leader: NodeId | None = None
    """The node to which the request should be resent, or None if that node is unknown."""
    detail: str = ""
    """A human-readable explanation, which may be empty."""


@dataclass(slots=True)
class Transfer:
    """A request to stream a snapshot to a peer. The driver reports the result by calling `Core.transferred`."""

    to: NodeId
    """The name of the receiving node."""
    snapshot: Snapshot
    """The snapshot to stream."""


@dataclass(slots=True)
class Note:
    """An event that the driver may record in a log, a metric or the output of a scenario. Cores never log directly."""

    kind: str
    """The name of the event, such as `became_leader`."""
    fields: Mapping[str, str | int | bool | None]
    """The details of the event."""


@dataclass(slots=True)
class Effects:
    """Everything that a core has asked the driver to do since the last call of `Core.take`.

    The driver carries out the effects as follows:

    - `sends` may be sent immediately.
    - The batch (`snapshot`, `truncate`, `promise` and `entries`) is written to the log as one atomic record.
    - `sends_after_sync` are sent once this batch and all earlier ones are durable, even if this batch is empty.
    - `committed` and `reads` do not wait for a local sync.
    - If `snapshot.index` is beyond the applied index, the state machine is restored from the snapshot before `committed` is applied.
    """

    serial: int
    """The sequence number of the batch, which the driver passes to `Core.synced`."""
    sends: list[Send] = field(default_factory=list)
    """The messages that may be sent immediately."""
    promise: Message | None = None
    """The engine's hard state, such as its term and vote, or None if it does not need to be written."""
    truncate: int | None = None
    """The index above which all entries are dropped before `entries` are written, or None. Writing an entry never truncates the log."""
    entries: list[Entry] = field(default_factory=list)
    """The entries to write to the log."""
    packed: bytes = b""
    """`entries` packed into one blob by `protocols.shared.log.pack`. Messages to followers and the log share this object."""
    snapshot: Snapshot | None = None
    """The snapshot that replaces the start of the log, or None. It comes from `Core.compact` (local) or `Core.received` (from a peer)."""
    rollback: bool = False
    """True if entries that were committed on this node have been discarded. Only log shipping sets this.

    The state machine is restored from `snapshot`, regardless of how much it has applied, or is emptied if `snapshot` is `NOTHING`.
    `committed` begins directly after the snapshot.
    """
    sends_after_sync: list[Send] = field(default_factory=list)
    """The messages that must not be sent before this batch and all earlier ones are durable."""
    committed: list[Entry] = field(default_factory=list)
    """The newly committed entries, in log order."""
    reads: list[ReadReady] = field(default_factory=list)
    """The reads that have been confirmed."""
    done: list[Token] = field(default_factory=list)
    """The tokens of the leadership transfers and membership changes that took effect."""
    refused: list[RequestRefused] = field(default_factory=list)
    """The requests that were refused."""
    transfers: list[Transfer] = field(default_factory=list)
    """The snapshots to stream to peers."""
    notes: list[Note] = field(default_factory=list)
    """The events to record in logs or metrics."""
    has_more: bool = False
    """True if the core stopped sending to keep this batch short. The next call of `Core.take` continues, and need not wait for an event."""

    @property
    def writes(self) -> bool:
        """True if this batch has something to write to the log."""
        return bool(self.entries) or self.promise is not None or self.truncate is not None or self.snapshot is not None

    @property
    def acts(self) -> bool:
        """True if there is any effect other than a write to the log."""
        return bool(
            self.sends or self.sends_after_sync or self.committed or self.reads or self.refused or self.done or self.transfers or self.notes
        )


@dataclass(frozen=True, slots=True)
class Progress:
    """The replication progress of one peer, as seen by the leader."""

    match: int
    """The highest index up to which the peer's log is known to be durable and to match the leader's log."""
    state: str
    """The engine's name for the replication state, such as `probe`, `replicate` or `snapshot`."""
    recently_active: bool = True
    """True if the leader has heard from the peer recently."""
    caught_up: bool = True
    """True if the peer has the leader's whole log, or lags so little that it would not delay commits."""


@dataclass(frozen=True, slots=True)
class Status:
    """A summary of a core's state, for operators and metrics."""

    role: str
    """The name of the node's role, such as `leader`, `follower` or `learner`."""
    term: int
    """The current term, epoch, ballot or generation, depending on the engine."""
    leader: NodeId | None
    """The name of the leader, or None if it is unknown."""
    commit: int
    """The commit index."""
    first: int
    """The lowest index that is still in the log."""
    last: int
    """The highest index in the log."""
    durable: int
    """The index up to which the log is on disk."""
    configuration: Configuration
    """The members of the group."""
    progress: Mapping[NodeId, Progress] = field(default_factory=dict)
    """The replication progress of each peer. It is empty unless this node is the leader."""


class Core(Protocol):
    """A consensus engine for one node of one group.

    A core does no I/O, reads no clock and uses no randomness except for the `Random` that it was given. It never awaits and never logs. The
    driver passes events to it and collects the results with `take`.
    """

    @property
    def leader(self) -> NodeId | None:
        """The name of the current leader, which may be this node, or None if it is unknown."""

    @property
    def configuration(self) -> Configuration:
        """The configuration that is in effect on this node. Depending on the engine's rules, it may not be committed yet."""

    @property
    def status(self) -> Status:
        """A summary of the core's current state."""

    def tick(self, elapsed: int = 1) -> None:
        """Advances logical time.

        Args:
            elapsed: The number of ticks since the last call. Election timers advance by at most one tick per call.
        """

    def receive(self, sender: NodeId, message: Message) -> None:
        """Handles a message from a peer. Messages may be duplicated, reordered, delayed or lost.

        Args:
            sender: The name of the node that sent the message.
            message: The message.

        Raises:
            InvalidMessage: No correct peer would send this message. The core is unchanged, except that it may have adopted a higher term
                from the message.
        """

    def unreachable(self, peer: NodeId) -> None:
        """Informs the core that the connection to a peer was lost. This is only a hint.

        Args:
            peer: The name of the peer.
        """

    def propose(self, data: bytes, token: Token) -> None:
        """Proposes a command for replication.

        The result is either a committed entry whose `Entry.origin` equals `token`, or a refusal in `Effects.refused`. If neither arrives,
        the outcome is uncertain.

        Args:
            data: The encoded command.
            token: The unique ID of the proposal, as returned by `origin`.
        """

    def read(self, token: Token, *, lease: bool = False) -> None:
        """Requests a read barrier. The result appears in `Effects.reads` or `Effects.refused`.

        Args:
            token: A unique identifier for the request.
            lease: If True, the leader may confirm the read from its lease, without contacting a quorum. A node that is not the leader
                refuses such a read.
        """

    def reconfigure(self, change: MembershipChange, token: Token) -> None:
        """Requests a membership change. The result appears in `Effects.done` or `Effects.refused`.

        Args:
            change: The change to make.
            token: A unique identifier for the request.
        """

    def transfer(self, to: NodeId, token: Token) -> None:
        """Requests a leadership transfer. The result appears in `Effects.done` or `Effects.refused`.

        Args:
            to: The name of the voter that should become the leader.
            token: A unique identifier for the request.
        """

    def synced(self, serial: int) -> None:
        """Informs the core that a batch and all earlier batches are durable.

        Args:
            serial: The `Effects.serial` of the batch.
        """

    def compact(self, snapshot: Snapshot) -> None:
        """Informs the core that a snapshot of the local state is durable.

        The core may then drop the entries that the snapshot covers, except for a margin that it keeps for slow followers.

        Args:
            snapshot: The new snapshot.
        """

    def received(self, sender: NodeId, snapshot: Snapshot) -> None:
        """Informs the core that a snapshot from a peer has been verified and is durable on this node.

        Args:
            sender: The name of the node that sent the snapshot.
            snapshot: The received snapshot.
        """

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None:
        """Informs the core that a snapshot transfer from `Effects.transfers` has ended.

        Args:
            to: The name of the receiving node.
            snapshot: The snapshot that was sent.
            ok: True if the transfer succeeded.
        """

    def take(self) -> Effects | None:
        """Collects the effects of all events since the last call.

        Returns:
            The effects, or None if there is nothing to do.
        """


@runtime_checkable
class Idling(Core, Protocol):
    """A core that can skip ticks while none of its timers is due. Cores that do not implement this protocol are called on every tick."""

    @property
    def due_ticks(self) -> int:
        """The number of ticks until the core's next timer is due. A value of 1 means the next tick.

        The value is valid after a call of `take`, until the core receives another event.
        """

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        """Advances logical time by several ticks at once.

        Args:
            elapsed: The number of ticks since the last call.
            turns: How many of those ticks passed while the process was running rather than paused. Election timers count only these.
        """


@runtime_checkable
class Resting(Idling, Protocol):
    """An idle core that handles routine heartbeats without a batch of effects, which makes idle groups several times cheaper.

    Such a core needs `synced` only for batches that write to the log or have `sends_after_sync`.
    """

    def answer_heartbeat(self, sender: NodeId, message: Message) -> Sequence[Message] | None:
        """Handles a heartbeat, or the reply to one, if it has no effect other than renewing timers and leases.

        The runtime calls this method instead of `receive` only if the core has received nothing but ticks and such heartbeats since the
        last call of `take`, and the timer that `due_ticks` announced at that time is not due yet. The runtime has read its clock since the
        message arrived, and has delivered all ticks. A handled message never makes a timer due earlier.

        Args:
            sender: The name of the node that sent the message.
            message: The message.

        Returns:
            The replies, which may be sent to `sender` immediately. None means that the core is unchanged, and that the message must be
            passed to `receive`.
        """


@runtime_checkable
class Absorbing(Protocol):
    """A built-in core that recognizes the syncs and acknowledgements that have no effect, which are half of the events of a write."""

    def _has_absorbed(self, sender: NodeId = "", message: Message | None = None) -> bool:
        """Returns True if `take` can wait for the next tick after this message, or after a sync if there is no message.

        The runtime asks only if all other events since the last call of `take` have been absorbed.
        """


@dataclass(frozen=True, slots=True)
class PrimaryReport:
    """The information that a replica has received from its primary."""

    heartbeat_count: int = 0
    """The number of heartbeats that the replica has received from this primary."""
    commit: int = 0
    """The highest commit index that the primary has announced with its entries."""
    acknowledged: int = 0
    """The commit index in the latest heartbeat. The primary never sends a value above the last index that this replica has acknowledged."""


@runtime_checkable
class HearsPrimary(Core, Protocol):
    """A core whose followers do not serve read barriers. To check whether such a follower has caught up, the runtime reads `primary_report`
    instead of requesting a barrier.
    """

    @property
    def primary_report(self) -> PrimaryReport:
        """The information that this node has received from its primary. All values are 0 unless the node is a replica."""


class CoreFactory(Protocol):
    """A callable that creates an engine's core, either for a new node or from the recovered contents of its log."""

    def __call__(
        self,
        node: NodeId,
        members: Configuration,
        options: object,
        rng: Random,
        incarnation: int,
        promise: Message | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> Core:
        """Creates a core.

        Args:
            node: The name of this node.
            members: The initial configuration, which applies until the snapshot or the log contains a newer one.
            options: An instance of the engine's options class.
            rng: The core's only source of randomness.
            incarnation: A number that is higher after each restart of the node.
            promise: The recovered hard state, or None if there is none.
            snapshot: The recovered snapshot, or None if there is none.
            entries: The recovered log entries.

        Returns:
            The new core.
        """


def core_factory[EngineCore: Core](
    core: Callable[..., EngineCore], options_type: type, promise_type: type[Message]
) -> Callable[..., EngineCore]:
    """Returns a `CoreFactory` that rejects the options and logs of other engines. `core` takes the same arguments as the factory."""

    def create(
        node: NodeId,
        members: Configuration,
        options: object,
        rng: Random,
        incarnation: int,
        promise: Message | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> EngineCore:
        if not isinstance(options, options_type):
            raise TypeError(f"options must be {options_type.__name__}, got {type(options).__name__}")
        if promise is not None and not isinstance(promise, promise_type):
            raise TypeError(f"this log was written by another engine: its hard state has type {type(promise).__name__}")
        return core(node, members, options, rng, incarnation, promise, snapshot, entries)

    return create
