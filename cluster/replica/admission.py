"""Decides whether and when a write enters a group's log. Every write except the leader's own commands (`propose_own`) passes through here.

A write first waits for its turn (pacing.py). It is then checked against the backlog, the replica's state, the log's command version, the
disk reserve and the storage quota. Invariant: a write that is refused here has had no effect.
"""

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Final, Protocol

from mypy_extensions import mypyc_attr

from quorate.cluster.replica.applying import ENTRY_BYTES, Applier
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.life_cycle import LifeCycle
from quorate.cluster.replica.pacing import HELD_OVERHEAD_BYTES, Held, Pacer
from quorate.cluster.replica.reading import WriteResponder
from quorate.cluster.replicated_log import OWN_GROUP
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import Overloaded, Unavailable
from quorate.protocols.core import NodeId
from quorate.protocols.core.machine import MachineHooks
from quorate.protocols.shared import sessions

WAITING_MAX: Final = 16_384
"""The maximum number of pending proposals, and of pending reads. Further requests fail immediately with Overloaded."""
BACKLOG_MAX: Final = 50_000
"""The number of unapplied committed entries above which proposals are refused. It is about one second of work."""


class Unpaced(Enum):
    """The reasons why a write does not wait for the turn of a connection."""

    TRUSTED = auto()
    """The node has built the command itself, or the command has already had its turn."""
    URGENT = auto()
    """The client holds locks while it waits. The state machine can still refuse the command as too expensive."""


Pacing = ServerConnection | Unpaced
"""The connection for whose turn an expensive write waits, or the reason why it does not wait."""


@mypyc_attr(allow_interpreted_subclasses=True)
class AdmissionControl:
    """Decides whether there is enough memory for a proposal.

    This base class admits every proposal. The subclass in quota.py enforces the storage quota.
    """

    in_flight_bytes = 0
    """The memory size of the node's unapplied proposals. The size is measured periodically. Between measurements, replicas add the size of
    each new proposal.
    """
    in_flight_bytes_max: float = inf
    """The threshold for admission checks. While `in_flight_bytes` is below this value, replicas accept proposals without
    calling `admit`.
    """

    def admit(self, group: str, command: bytes, size: int) -> None:
        """Raises `Overloaded` if there is currently no room for a command that adds data. `size` is the command's memory size in bytes."""

    def on_applied(self, size: int) -> None:
        """Called on both leaders and followers after entries or a snapshot have been applied. `size` is the memory size of the applied
        data.
        """


class AdmittingReplica(Protocol):
    """The parts of a replica that admission uses."""

    group: str
    node: NodeId
    applier: Applier
    pacer: Pacer
    admission: AdmissionControl
    expedite_commits: Callable[[NodeId], None]

    @property
    def is_leader(self) -> bool: ...

    def submit(self, responder: WriteResponder, request_id: int, command: bytes) -> None: ...


class WriteAdmission:
    """Admits the writes of one replica. An envelope is a command with the session header that sessions.py defines."""

    def __init__(self, replica: AdmittingReplica, life: LifeCycle, hooks: MachineHooks, machine: GroupMachine | None) -> None:
        self._replica, self._applier, self._life, self._hooks, self._machine = replica, replica.applier, life, hooks, machine
        self.restriction: Callable[[bytes], object] | None = None
        """An additional check, which refuses an envelope by raising an exception."""

    def admit(self, responder: WriteResponder, request_id: int, envelope: bytes, pacing: Pacing) -> None:
        """Submits a write to the replica now or in its turn, or raises the reason for refusing it."""
        if not isinstance(pacing, Unpaced):
            replica, command = self._replica, sessions.command_in(envelope)
            if pacing.member:
                replica.expedite_commits(pacing.member)
            if command and replica.is_leader and not replica.pacer.admits(pacing, command):
                self._hold(responder, request_id, envelope, pacing)
                return
        elif pacing is Unpaced.URGENT:
            self._hooks.effort_of(sessions.command_in(envelope))
        self._admit_now(responder, request_id, envelope)

    def _hold(self, responder: WriteResponder, request_id: int, envelope: bytes, connection: ServerConnection) -> None:
        release, fail = partial(self._admit_now, responder, request_id, envelope), partial(responder.fail, request_id)
        size = 2 * len(envelope) + HELD_OVERHEAD_BYTES
        held = Held(sessions.command_in(envelope), release, fail, lambda: connection.is_open, connection.unsent, size)
        # The commands in a tunnel come from many clients and have no order, so the cheap ones pass those that are held.
        self._replica.pacer.hold(connection.member or connection, held)

    def _admit_now(self, responder: WriteResponder, request_id: int, envelope: bytes) -> None:
        replica, applier = self._replica, self._applier
        if len(applier.waiting) >= WAITING_MAX or applier.backlog > BACKLOG_MAX:
            load = f"{len(applier.waiting)} proposals waiting and {applier.backlog} entries to apply"
            raise Overloaded(f"{replica.node} is overloaded, with {load}; retry later")
        if self._life.refusal:
            raise Unavailable(self._life.refusal)
        if self._machine is not None:
            self._machine.check(envelope)
        if self.restriction is not None:
            self.restriction(envelope)
        quota, size = replica.admission, len(envelope) + ENTRY_BYTES
        if quota.in_flight_bytes + size > quota.in_flight_bytes_max and (adding := self.command_that_adds_data(envelope)) is not None:
            quota.admit(replica.group, adding, size)
        replica.submit(responder, request_id, envelope)

    def accepts_batch(self, commands: list[bytes], batch_bytes: int) -> bool:
        """Returns True if the commands can share one log entry, and `_admit_now` would accept each of them without a closer look."""
        applier, quota = self._applier, self._replica.admission
        return (
            len(applier.waiting) < WAITING_MAX
            and applier.backlog <= BACKLOG_MAX
            and not self._life.refusal
            and self.restriction is None
            and quota.in_flight_bytes + batch_bytes + ENTRY_BYTES <= quota.in_flight_bytes_max
            and self._machine is not None
            and self._machine.can_batch(commands)
        )

    def command_that_adds_data(self, envelope: bytes) -> bytes | None:
        """Returns the command without its session header if the command adds data, and None otherwise. Commands that add data are refused
        when space is low.

        Commands that open or close a session are never refused, because a client needs a session in order to delete data. On a follower,
        the result is always None, so that the client is redirected to the leader rather than refused.
        """
        if not self._replica.is_leader or not envelope or envelope[0] not in (sessions.PLAIN, sessions.IN_SESSION):
            return None
        command = sessions.command_in(envelope)
        adds_data = self._hooks.adds_data(command) if self._hooks.adds_data else not self._replica.group.startswith(OWN_GROUP)
        return command if adds_data else None
