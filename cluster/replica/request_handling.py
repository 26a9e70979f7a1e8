"""Handles the proposals and reads of one replica, and sends their responses.

The protocol core makes decisions, the `Driver` executes the core's effects, and the `Applier` applies committed entries. Each proposal has
a unique token (`Entry.origin`). The proposal is tracked until an entry with that token commits, the core refuses the proposal (a definite
error), or the proposal times out (an uncertain outcome). Reads wait in `ReadBarriers`.
"""

from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import Any, Final, Protocol, final

from mypy_extensions import mypyc_attr

from quorate.clock import Clock, perf_counter
from quorate.cluster.replica.admission import AdmissionControl, Pacing, Unpaced, WriteAdmission
from quorate.cluster.replica.applying import ENTRY_BYTES, Applier
from quorate.cluster.replica.barriers import ReadBarriers
from quorate.cluster.replica.driver import Driver
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.leader_wait import LeaderWait
from quorate.cluster.replica.life_cycle import LifeCycle, ReplicaState
from quorate.cluster.replica.merging import WriteMerger
from quorate.cluster.replica.origins import PROPOSAL_MS_MAX, Deadlines, Incarnations, Origins
from quorate.cluster.replica.pacing import Pacer
from quorate.cluster.replica.reading import Read, Responder, WriteResponder
from quorate.cluster.replica.turns import TurnScheduler
from quorate.cluster.replicated_log import Consistency, Leadership
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import ChangeRefused, NotLeader, Overloaded, QuorateError, Superseded, TooLarge, Unavailable, Uncertain
from quorate.logs import logger
from quorate.protocols.core import (
    NUMBER_MAX,
    Configuration,
    Core,
    Effects,
    MembershipChange,
    Message,
    NodeId,
    Reason,
    RequestRefused,
    Snapshot,
    StateMachine,
    Storage,
    Token,
    Transport,
)
from quorate.protocols.core.machine import hooks_of
from quorate.protocols.shared import sessions

WARNING_NOTES: Final = frozenset({"errant_truncated", "follower_lost_log", "promoted_by_hand", "semisync_off", "started_over"})
"""The kinds of protocol events (`Note`) that are logged as warnings, because they indicate that acknowledged writes are at risk or lost."""

CHANGE_RETRY_S: Final = 0.05
"""The retry delay suggested to a caller whose membership change was refused because another change is in flight.

A change must wait until the previous change, or a new leader's first entry, has committed. That usually happens within this time.
"""


class Snapshots(Protocol):
    """The component that takes, installs and transfers the snapshots of a replica."""

    store: SnapshotStore
    newest: Snapshot | None

    @property
    def index(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def uncovered_bytes(self) -> int: ...

    @property
    def is_receiving(self) -> bool: ...

    def take_soon(self) -> None: ...

    def release_log(self, reason: str) -> None: ...

    def begin_after(self, snapshot: Snapshot) -> None: ...

    def roll_back(self, to: Snapshot) -> None: ...

    def send(self, to: NodeId, snapshot: Snapshot) -> None: ...

    def receive(self, sender: NodeId, message: Message) -> bool: ...

    def logged(self, size: int) -> None: ...

    def check_deadlines(self, now_ms: int) -> None: ...

    async def take(self) -> Snapshot: ...

    async def free_space(self, free_bytes: int) -> None: ...

    async def repair(self, snapshot: Snapshot) -> bool: ...

    async def compact_to(self, index: int) -> None: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class RequestHandler:
    """Handles the requests of one replica.

    This class implements `EffectHandler`, so the replica's driver delivers the protocol core's effects to it.
    """

    __deletable__ = (  # `mock.patch.object` deletes an attribute before it restores the value.
        "admission", "applier", "core", "current_leadership", "driver", "expedite_commits", "group", "is_in_transit", "leader_wait",
        "leadership_change_count", "leadership_since_ms", "machine", "node", "on_applied", "on_configuration", "on_failed", "on_leadership",
        "on_suspended", "pacer", "scheduler", "snapshots", "suspension_count",
    )  # fmt: skip

    def __init__(
        self,
        group: str,
        node: NodeId,
        incarnations: Incarnations,
        initial: Configuration,
        core: Core,
        storage: Storage,
        transport: Transport,
        clock: Clock,
        machine: StateMachine,
        snapshots: Snapshots,
        scheduler: TurnScheduler,
        work_s: Callable[[], float] | None = None,
        first_counter: int = 1,
    ) -> None:
        """Creates the handler. `first_counter` is the initial value of the counter from which request tokens are generated."""
        self.group = group
        self.node = node
        self.machine = machine.inner if isinstance(machine, sessions.Sessions) else machine
        """The state machine of the group, without the session layer."""
        hooks = machine.inner_hooks if isinstance(machine, sessions.Sessions) else hooks_of(machine)
        self._next_due_ms = hooks.next_due_ms
        self.admission = AdmissionControl()
        self._clock = clock
        self._log = logger().bind(group=group)
        work_s = work_s or perf_counter  # As a default value, it would cost the compiled class its signature.
        self.applier = Applier(machine, initial, lambda: self.driver.wake(), self._on_applied, self.fail, scheduler.jobs, work_s)
        self.pacer = Pacer(hooks, self.applier, lambda: self.core.status.last)
        self.driver = Driver(core, storage, transport, scheduler, self)
        self.scheduler = scheduler.jobs
        self.core = core
        self.expedite_commits: Callable[[NodeId], None] = getattr(core, "expedite_commits", lambda peer: None)
        """Is called for each write that a follower forwards, because the follower responds only when it has applied the write."""
        self.is_in_transit: Callable[[NodeId], bool] = lambda peer: False
        """Returns True if messages of this group are still on their way to a peer over a slow link."""
        self.snapshots = snapshots
        self._life = LifeCycle(node)
        self.suspension_count = 0
        self.on_suspended: list[Callable[[], object]] = []
        self.on_applied: list[Callable[[], object]] = []
        """Callbacks that are called each time a batch of entries has been applied."""
        self.on_failed: list[Callable[[str], object]] = []
        self.on_configuration: list[Callable[[], object]] = []
        self.on_leadership: list[Callable[[], object]] = []
        """Callbacks that are called when this node gains or loses leadership, and when it is re-elected in a new term."""
        self.current_leadership = Leadership(0, False)
        self.leader_wait = LeaderWait(self.scheduler)
        self.leadership_change_count = 0
        self.leadership_since_ms = clock.now_ms()
        """The time at which this node last saw the leader or the term change."""
        self._configuration_index = -1
        self._origins = Origins(incarnations, self._number, first_counter)
        self._new_origin = self._origins.new
        self._deadlines = Deadlines(clock.now_ms())
        self._waiting = self.applier.waiting
        self._group_machine = machine if isinstance(machine, GroupMachine) else None
        self._writes = WriteAdmission(self, self._life, hooks, self._group_machine)
        self._merger = WriteMerger(self._propose)
        self._barriers = ReadBarriers(self, clock)
        self._changing: dict[Token, tuple[Responder, int]] = {}
        """The pending membership changes and leadership transfers."""
        self._transfers: set[Token] = set()
        self._is_leaving = False
        """True during a planned shutdown, in which pending proposals wait for their outcome even if the next leader is slow."""

    @property
    def _number(self) -> int:
        """This node's numeric member ID, which is part of its request tokens.

        A new node learns its ID from the configuration that adds it to the group. The node cannot become the leader until it has that
        configuration.
        """
        member = self.core.configuration.get(self.node)
        return member.number if member is not None else NUMBER_MAX

    # The life cycle.

    @property
    def failure(self) -> str:
        """The reason why this replica has failed or is suspended, and otherwise an empty string."""
        return self._life.reason

    @property
    def suspension(self) -> str:
        """The reason why this replica is suspended, including the remedy, and otherwise an empty string."""
        return self._life.reason if self._life.state is ReplicaState.SUSPENDED else ""

    @property
    def refusal(self) -> str:
        """The error message for requests, or an empty string while the replica is running."""
        return self._life.refusal

    def check_running(self) -> None:
        if self._life.refusal:
            raise Unavailable(self.refusal)

    def start(self) -> None:
        # The caller has already seen the initial members of this replica.
        self._configuration_index = self.core.configuration.index
        self.driver.start()
        self.check_deadlines()

    def stop(self) -> None:
        """Stops the replica permanently. Pending requests fail with Uncertain."""
        if self._life.become(ReplicaState.STOPPED):
            self._halt()

    def fail(self, error: Exception) -> None:
        """Stops the replica after a disk or state machine failure. The replica acknowledges nothing more until the node restarts."""
        if self._life.become(ReplicaState.FAILED, f"{type(error).__name__}: {error}"):
            self._log.error("replica stopped", reason=self.failure, exc_info=error)
            self._halt()
            for callback in self.on_failed:
                callback(self.failure)

    def suspend(self, reason: str) -> None:
        """Refuses all requests until `resume` is called, because the state has diverged. See node/divergence/quarantine.py."""
        if self._life.become(ReplicaState.SUSPENDED, reason):
            self.suspension_count += 1
            self.driver.end_sleep()
            self._stop_leading()
            self._refuse_unproposed(Unavailable(self.refusal))
            self.applier.suspend(self.refusal)
            for callback in self.on_suspended:
                callback()

    def resume(self) -> None:
        if self._life.become(ReplicaState.RUNNING):
            self.applier.resume()
            self._check_leadership()

    def _halt(self) -> None:
        self.driver.stop()
        self._stop_leading()
        self._fail_all(Uncertain(self.refusal))

    def _refuse_unproposed(self, error: QuorateError) -> None:
        self._merger.fail_all(error)
        self.pacer.fail_all(error)

    def _fail_all(self, error: QuorateError) -> None:
        self._refuse_unproposed(Unavailable(error.message))
        self.applier.fail_all(error)
        self._barriers.fail_all(error)
        for responder, request_id in self._changing.values():
            responder.fail(request_id, error)
        self._changing.clear()

    # Requests.

    def propose_for(self, responder: WriteResponder, request_id: int, command: bytes, pacing: Pacing = Unpaced.TRUSTED) -> None:
        """Replicates `command` and responds with the state machine's result. This is the hot path of a write.

        `command` must already include the session header that sessions.py defines.
        """
        self._writes.admit(responder, request_id, command, pacing)

    def _refresh_session(self, responder: Responder, request_id: int, request: bytes) -> bool:
        """Confirms a refresh with a read barrier, which does not wake the group. Returns False if the request must be proposed instead."""
        machine, term = self._group_machine, self.current_leadership.term
        if not self.is_leader or machine is None or not machine._refresh_locally(request, term):
            return False
        self.confirm_idle(responder, request_id, lambda: bytes((sessions.Status.DONE,)), term)
        return True

    def propose_paced(self, connection: ServerConnection, responder: WriteResponder, request_id: int, command: bytes) -> None:
        """The earlier form of `propose_for` with a connection."""
        self.propose_for(responder, request_id, command, connection)

    def accepts_batch(self, commands: list[bytes], batch_bytes: int) -> bool:
        return self._writes.accepts_batch(commands, batch_bytes)

    def command_that_adds_data(self, envelope: bytes) -> bytes | None:
        return self._writes.command_that_adds_data(envelope)

    def restrict(self, check: Callable[[bytes], object] | None) -> None:
        """Installs an additional `check` function that can refuse a proposal by raising an exception. Passing None removes the check."""
        self._writes.restriction = check

    @property
    def is_restricted(self) -> bool:
        return self._writes.restriction is not None

    def submit(self, responder: WriteResponder, request_id: int, command: bytes) -> None:
        """Proposes a command or a batch that has passed all checks."""
        size = len(command) + ENTRY_BYTES
        self.admission.in_flight_bytes += size
        if self._group_machine is not None and self._group_machine.can_merge(command):
            self._merger.add(responder, request_id, command, size)
        else:
            self._merger.flush()
            self._propose(responder, request_id, command, size)
        self.driver.wake()

    @final
    def _propose(self, responder: WriteResponder, request_id: int, data: bytes, size: int) -> None:
        if self._life.refusal:  # The core has just failed on the collected writes.
            responder.fail(request_id, Unavailable(self.refusal))
            return
        token = self._new_origin()
        self._waiting[token] = responder, request_id, size
        try:
            self.core.propose(data, token)
        except Exception as error:
            self.fail(error)

    def read_for(
        self, responder: Responder, request_id: int, query: bytes | Callable[[], object], consistency: Consistency, leader_term: int = 0
    ) -> None:
        """Serves `query` at the given consistency level."""
        self.check_running()
        read = Read(responder, request_id, query, leader_term)
        if consistency == 2:  # Consistency.LOCAL
            self.applier.reads.answer(read)
        else:
            self._barriers.add(read, consistency == 1)

    def confirm_idle(self, responder: Responder, request_id: int, query: Callable[[], object], leader_term: int) -> None:
        """Serves a renewal that no caller waits for. If another has just started a read barrier, it waits briefly to share the next one."""
        self.check_running()
        self._barriers.add_idle(Read(responder, request_id, query, leader_term))

    def reconfigure_for(self, responder: Responder, request_id: int, change: MembershipChange) -> None:
        self.check_running()
        token = self._changing_token(responder, request_id)
        self.driver.feed(lambda: self.core.reconfigure(change, token))

    def transfer_for(self, responder: Responder, request_id: int, to: Any) -> None:
        self.check_running()
        token = self._changing_token(responder, request_id)
        self._transfers.add(token)
        self.driver.feed(lambda: self.core.transfer(to, token))

    def _changing_token(self, responder: Responder, request_id: int) -> Token:
        token = self._new_origin()
        self._changing[token] = responder, request_id
        return token

    def receive(self, sender: NodeId, message: Message) -> None:
        if not self.snapshots.receive(sender, message):
            self.driver.receive(sender, message)

    # The core's effects.

    def start_writes(self) -> None:
        self._merger.flush()

    def start_reads(self) -> None:
        self._barriers.request()

    def apply(self) -> None:
        self.applier.run()

    def handle_effects(self, effects: Effects) -> None:
        if effects.rollback:
            assert effects.snapshot is not None, effects
            self.snapshots.roll_back(effects.snapshot)
        elif effects.snapshot is not None:
            self.snapshots.begin_after(effects.snapshot)
        if effects.committed:
            self.applier.enqueue(effects.committed)
        for ready in effects.reads:
            self._barriers.on_passed(ready.token, ready.index)
        for token in effects.done:
            if token in self._changing:
                responder, request_id = self._changing.pop(token)
                responder.reply(request_id, None)
        for refused in effects.refused:
            self._on_refused(refused)
        for transfer in effects.transfers:
            self.snapshots.send(transfer.to, transfer.snapshot)
        for note in effects.notes:
            log = self._log.warning if note.kind in WARNING_NOTES else self._log.info
            log(note.kind.replace("_", " "), **note.fields)
        if effects.packed:
            self.snapshots.logged(len(effects.packed))
        if effects.notes:
            # The core emits a `Note` for every change of leader or membership.
            self._check_leadership()
            self._check_members()

    def _on_refused(self, refused: RequestRefused) -> None:
        error = self._error_of(refused)
        if refused.token in self._barriers.requested:
            self._barriers.on_refused(refused.token, error)
        elif refused.token in self._changing:
            responder, request_id = self._changing.pop(refused.token)
            responder.fail(request_id, error)
        else:
            self.applier.fail_proposal(refused.token, error)

    def _error_of(self, refused: RequestRefused) -> QuorateError:
        match refused.reason:
            case Reason.NOT_LEADER:
                return self.not_leader()
            case Reason.SUPERSEDED:
                return Superseded("another leader's entry replaced this one; nothing was written")
            case Reason.TOO_LARGE:
                return TooLarge(f"the command is too large for the log: {refused.detail}")
            case Reason.OVERLOADED:
                return Overloaded(f"{self.node} has too much uncommitted work; retry shortly")
            case reason:
                message = f"{reason.value}{': ' if refused.detail else ''}{refused.detail}"
                return ChangeRefused(message, retry_after=CHANGE_RETRY_S) if reason is Reason.CHANGE_IN_FLIGHT else ChangeRefused(message)

    def not_leader(self) -> NotLeader:
        leader = self.core.leader
        if leader is None or leader == self.node:
            return NotLeader(f"{self.node} is not the leader, and no leader is known")
        member = self.core.configuration.get(leader)
        return NotLeader(
            f"{self.node} is not the leader; the leader is {leader}", leader=leader, address=member.client_address if member else ""
        )

    def _on_applied(self) -> None:
        size, self.applier.unreported_bytes = self.applier.unreported_bytes, 0
        self.admission.on_applied(size)
        for callback in self.on_applied:
            callback()

    # Leadership and membership.

    @property
    def is_leader(self) -> bool:
        """True if this node believes that it leads the group. The value is False once the replica has stopped."""
        return self.current_leadership.is_leader

    @property
    def leadership_ms(self) -> int:
        return self._clock.now_ms() - self.leadership_since_ms

    @property
    def serving(self) -> bool:
        """True if this node is the leader and has applied an entry of its own term, which implies that all earlier entries are
        applied too.
        """
        return self.core.leader == self.node and self.applier.term == self.core.status.term and not self._life.refusal

    def _check_leadership(self) -> None:
        now = Leadership(self.core.status.term, self.core.leader == self.node and not self._life.refusal)
        if now != self.current_leadership:
            if self.is_leader and not self._is_leaving:
                self._deadlines.depose(self._origins.newest)
            self.leadership_change_count += 1
            self.leadership_since_ms = self._clock.now_ms()
            self._set_leadership(now)
        self.leader_wait.observe(now.term, self.core.leader)

    def _stop_leading(self) -> None:
        """Reports a loss of leadership when the replica stops, which cancels all leader-only work."""
        if self.is_leader:
            self._set_leadership(Leadership(self.current_leadership.term, False))

    def _set_leadership(self, now: Leadership) -> None:
        was_leader, self.current_leadership = self.is_leader, now
        if was_leader:
            self.pacer.fail_all(self.not_leader())
        for callback in self.on_leadership:
            callback()

    def _check_members(self) -> None:
        index = self.core.status.configuration.index
        if index != self._configuration_index:
            self._configuration_index = index
            if self.core.configuration.get(self.node) is not None:
                self._origins.renumber(self._number)
            for callback in self.on_configuration:
                callback()

    # Deadlines.

    def check_deadlines(self) -> None:
        if self._life.refusal and self._life.state.is_final:
            return
        now_ms = self._clock.now_ms()
        try:
            self._propose_due(now_ms)
        except Exception as error:
            self.fail(error)
            return
        deadlines = self._deadlines
        deadlines.advance(now_ms, self._origins.newest)
        if (overdue := deadlines.take_overdue(self.is_transferring)) is not None:
            self._fail_requests_until(overdue, f"timed out after {PROPOSAL_MS_MAX // 1000} s; the request may still be committed")
        if (deposed := deadlines.take_deposed()) is not None:
            # A leadership transfer is expected to depose this node, so it does not fail here. The core reports the outcome of the transfer
            # once the new leader is known.
            self._transfers &= self._changing.keys()
            self._fail_requests_until(
                deposed, f"{self.node} is no longer the leader; the request may still be committed", spared=self._transfers
            )
        self.snapshots.check_deadlines(deadlines.passed_ms)

    def is_transferring(self) -> bool:
        """Returns True if proposals are waiting, and the link to a voter has a backlog."""
        return bool(self._waiting) and any(map(self.is_in_transit, self.core.configuration.voters))

    def _idle_ms(self) -> float:
        return self._next_due_ms() - self._clock.now_ms() if self.current_leadership.is_leader else inf

    def _is_settled(self) -> bool:
        return not (self._life.refusal or self._waiting or self._changing or self.applier.backlog or self.snapshots.is_receiving)

    def _propose_due(self, now_ms: int) -> None:
        if self.core.leader != self.node or self._life.refusal:
            return
        commands: Iterable[bytes] = ()
        # The first comparison avoids building the core's status, which would be most of the cost of checking an idle group.
        if (self.is_leader and self.applier.term == self.current_leadership.term) or self.serving:
            commands = self.applier.machine.due(now_ms, self.applier.term)
        elif self._group_machine is not None:
            status = self.core.status
            if status.last == status.commit == self.applier.index:
                commands = self._group_machine.opening(now_ms, status.term)
        for command in commands:
            self.propose_own(command)

    def propose_own(self, envelope: bytes) -> None:
        """Proposes an internal command on behalf of the leader. The command bypasses admission checks, and no response is sent."""
        self.core.propose(envelope, self._new_origin())
        self.driver.wake()

    def transfer_own(self, to: NodeId) -> None:
        """Starts a leadership transfer, even if the replica is suspended. No response is sent."""
        self.driver.feed(lambda: self.core.transfer(to, self._new_origin()))

    def _fail_requests_until(self, token: Token, reason: str, *, spared: Collection[Token] = ()) -> None:
        self.applier.fail_proposals_until(token, reason)
        for old in [old for old in self._changing if old <= token and old not in spared]:
            responder, request_id = self._changing.pop(old)
            responder.fail(request_id, Uncertain(reason))
