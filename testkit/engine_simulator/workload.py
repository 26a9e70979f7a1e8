"""Simulated clients, which send writes, linearizable reads and lease reads to any node.

Each write has a unique value and belongs to a session, and is sometimes sent to two nodes at once. A client knows only what the nodes have
returned. If the outcome of a write is unknown, the client retries it with the same session and sequence number, possibly on another node.
The outcome stays unknown if the client gives up on a write or if a read times out.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from random import Random
from typing import Protocol

from quorate.protocols.core import MembershipChange, NodeId
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.protocols.shared.sessions import Status, in_session, open_session, opened
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.invariants.exactly_once import SAME_ANSWER
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.application import Application, ClientOperation
from quorate.testkit.engine_simulator.world.policy import PPM
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule

LEADERLESS_PAUSE_NS = 60 * MILLISECOND

# Some clients wait only a fraction of the timeout. In the liveness phase, all clients wait a multiple of it.
SHORT_TIMEOUT_DIVISOR = 10
LONG_TIMEOUT_FACTOR = 5
# The maximum delay of a late request. It is much longer than any client's timeout.
LATE_NS_MAX = 3 * SECOND
# The TTLs are short enough for the sessions of idle clients to expire during a run.
TTL_MS = (1_000, 3_000)
IDLE_NS = (500 * MILLISECOND, 6 * SECOND)
# The number of commands by which a client's low-water mark lags. With a lag, more results stay cached, so duplicates of older commands can
# still be recognized.
MARK_LAGS = (0, 0, 0, 5)


class Outcome(Enum):
    """The outcome of a client's call, or of one attempt at that call, as the client sees it."""

    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


type Settle = Callable[[Operation, Outcome, NodeId | None], None]
"""A callback that receives the operation, its outcome and the node to redirect to."""


@dataclass(slots=True)
class Operation:
    """One request to one node.

    The `floor` field is the highest index that had been acknowledged to any client when the request reached the node's core.
    """

    kind: str
    """One of "write", "read", "lease", "change" and "transfer"."""
    settle: Settle
    data: bytes = b""
    change: MembershipChange | None = None
    to: NodeId = ""
    token: int = 0
    floor: int = 0
    node: NodeId = ""
    index: int = 0
    """The index at which a write was committed or a read was served."""
    result: bytes = b""
    """The response of the state machine."""


class Servers(Protocol):
    """The clients' view of the cluster."""

    def serving(self) -> list[NodeId]:
        """Returns the nodes to which clients can currently send requests, in a fixed order."""

    def request(self, name: NodeId, operation: Operation) -> bool:
        """Sends one request to a node. Returns False if the node is down."""

    def give_up(self, name: NodeId, operation: Operation) -> None:
        """Notifies a node that the client has stopped waiting for the response."""


class Observer(Protocol):
    """Receives every call and its outcome with virtual timestamps, which is enough to build a history.

    As in Jepsen, a logical process makes no more calls after a call with an unknown outcome. The client continues under a new process
    number.
    """

    def called(self, process: int, call: ClientOperation, now_ns: int) -> None: ...

    def settled(self, process: int, call: ClientOperation, outcome: Outcome, result: object, now_ns: int) -> None: ...


class Client:
    """A client that makes one call at a time, pauses between calls, and switches nodes after a refusal or a timeout."""

    def __init__(self, number: int, workload: Workload) -> None:
        self._workload = workload
        self._process = number
        self._nonce = b""
        self._session = 0
        """The session ID, or 0 until the session has been opened."""
        self._sequence = 0
        self._mark = 0
        self._call: ClientOperation | None = None
        self._kind = ""
        self._uncertain = False
        """True if an earlier attempt of the current call may have taken effect or could still take effect."""
        self._tries = 0
        self._pending: list[Operation] = []
        """The requests that are awaiting a response."""
        self._attempt = 0
        self._target: NodeId | None = None
        self.idle_until_ns = 0
        """The time at which the client's latest idle period ends."""
        self._renew()

    def _renew(self) -> None:
        self._nonce = self._workload.rng.randbytes(NONCE_BYTES)
        self._session = self._sequence = self._mark = 0

    # --- requests ---

    def act(self) -> None:
        workload = self._workload
        settings, rng = workload.settings, workload.rng
        if not workload.on:
            return
        names = workload.servers.serving()
        if not names:
            workload.schedule.after(settings.timeout_ns, self.act)
            return
        if self._target not in names or rng.random() < 0.1:
            self._target = rng.choice(names)
        call = self._call or self._begin()
        targets = [self._target]
        if call.writes and rng.randrange(PPM) < settings.two_nodes_ppm:
            targets.append(rng.choice(names))
        self._attempt += 1
        attempt = self._attempt
        data = self._envelope(call) if call.writes else call.payload
        self._pending = [Operation(self._kind, self._settled, data) for _ in targets]
        for target, operation in zip(targets, tuple(self._pending)):
            if rng.randrange(PPM) < settings.delayed_ppm:
                workload.schedule.after(rng.randrange(LATE_NS_MAX), self._arrive, target, operation)
            else:
                self._arrive(target, operation)
        if self._pending and attempt == self._attempt:
            workload.schedule.after(workload.next_timeout_ns(), self._on_timeout, attempt)

    def _arrive(self, target: NodeId, operation: Operation) -> None:
        """Delivers the request to the node, possibly after the client has given up."""
        if not self._workload.servers.request(target, operation):
            self._settled(operation, Outcome.REFUSED, None)

    def _begin(self) -> ClientOperation:
        workload = self._workload
        settings, rng = workload.settings, workload.rng
        if rng.randrange(PPM) < settings.read_ppm:
            call = workload.application.read(rng, self._process)
            self._kind = "lease" if rng.randrange(PPM) < settings.lease_ppm else "read"
        else:
            call = workload.application.write(rng, self._process)
            self._kind = "write"
            self._sequence += 1
            self._mark = max(self._mark, self._sequence - 1 - rng.choice(MARK_LAGS))
        self._call, self._uncertain, self._tries = call, False, 0
        if workload.observer is not None:
            workload.observer.called(self._process, call, workload.schedule.now)
        return call

    def _envelope(self, call: ClientOperation) -> bytes:
        if not self._session:
            return open_session(self._nonce, self._workload.rng.choice(TTL_MS))
        return in_session(self._session, self._sequence, self._mark, call.payload)

    def _on_timeout(self, attempt: int) -> None:
        if attempt == self._attempt:
            for operation in tuple(self._pending):
                if operation.node:
                    self._workload.servers.give_up(operation.node, operation)
                self._settled(operation, Outcome.UNKNOWN, None)

    # --- responses ---

    def _settled(self, operation: Operation, outcome: Outcome, redirect: NodeId | None) -> None:
        if operation not in self._pending:
            return  # a duplicate of the request completed first
        self._pending.remove(operation)
        self._workload.count(operation.kind, outcome)
        if outcome is Outcome.DONE:
            self._done(operation)
        elif operation.kind == "write":
            self._uncertain |= outcome is Outcome.UNKNOWN and self._session > 0
            self._tries += self._uncertain
            self._target = redirect
            if not self._pending:
                if self._tries > self._workload.settings.retries:
                    self._end(Outcome.UNKNOWN)
                else:
                    self._schedule_next(0 if redirect else LEADERLESS_PAUSE_NS)
        else:
            self._target = redirect
            self._end(outcome, pause_ns=0 if redirect else LEADERLESS_PAUSE_NS)

    def _done(self, operation: Operation) -> None:
        result = operation.result
        assert self._call is not None, self
        if operation.kind != "write":
            self._end(Outcome.DONE, self._workload.application.result(self._call, result))
            return
        status = result[0]
        if status == Status.OPENED:
            self._session, _ = opened(result)
            self._sequence, self._mark, self._pending = 1, 0, []
            self._schedule_next(0)
        elif status == Status.EXPIRED or (self._workload.history_may_change and status != Status.DONE):
            uncertain = self._uncertain or bool(self._pending)
            self._pending = []
            self._renew()
            # The call can safely be retried in a new session only if no earlier attempt may have taken effect.
            if uncertain:
                self._end(Outcome.UNKNOWN)
            else:
                self._schedule_next(0)
        elif status == Status.DONE:
            self._on_response(result[1:])
        else:
            raise Violation(
                SAME_ANSWER,
                f"{operation.node} returns the status {Status(status).name} for command {self._sequence} of session "
                f"{self._session}, but the client is still waiting for that command's result",
            )

    def _on_response(self, payload: bytes) -> None:
        """Handles the state machine's response. The response belongs to this client's current call, unless the session ID has been
        reassigned to another client.
        """
        workload, call = self._workload, self._call
        assert call is not None, self
        try:
            result = workload.application.result(call, payload)
        except ValueError:
            if not workload.history_may_change:
                raise
            self._end(Outcome.UNKNOWN)
        else:
            self._end(Outcome.DONE, result)

    def _end(self, outcome: Outcome, result: object = None, pause_ns: int = 0) -> None:
        """Completes the current call and schedules the next one."""
        workload, call = self._workload, self._call
        assert call is not None, self
        self._call, self._pending = None, []
        if workload.observer is not None:
            workload.observer.settled(self._process, call, outcome, result, workload.schedule.now)
        if outcome is Outcome.UNKNOWN:
            workload.processes += 1
            self._process = workload.processes
        elif outcome is Outcome.DONE and call.writes:
            workload.acknowledged()
        if workload.rng.randrange(PPM) < workload.settings.idle_ppm and not workload.long_timeouts:
            self._attempt += 1
            idle_ns = workload.rng.randrange(*IDLE_NS)
            self.idle_until_ns = workload.schedule.now + idle_ns
            workload.schedule.after(idle_ns, self.act)
        else:
            self._schedule_next(pause_ns)

    def _schedule_next(self, least_ns: int) -> None:
        self._attempt += 1
        workload = self._workload
        workload.schedule.after(workload.rng.randrange(2 * max(workload.settings.think_ns, least_ns)) + 1, self.act)


class Workload:
    """The clients of one simulated cluster."""

    def __init__(
        self,
        settings: Settings,
        rng: Random,
        schedule: Schedule,
        servers: Servers,
        application: Application,
        observer: Observer | None = None,
    ) -> None:
        self.settings = settings
        self.rng = rng
        self.schedule = schedule
        self.servers = servers
        self.application = application
        self.observer = observer
        self.on = True
        """True while the clients are allowed to send new requests."""
        self.history_may_change = False
        """True if a failover can discard committed entries, so that sessions are lost and their IDs are reused. Exactly-once semantics do
        not hold in that case.
        """
        self.long_timeouts = False
        """True if clients use long timeouts and are never idle. On a slow network, short timeouts would fill the log with retries."""
        self.counts: dict[str, int] = {}
        """The number of completed attempts by kind and outcome, with keys such as "write done"."""
        self.processes = settings.clients
        """The number of logical process numbers that have been assigned to clients."""
        self._clients = [Client(number, self) for number in range(1, settings.clients + 1)]

    def next_timeout_ns(self) -> int:
        """Returns how long a client waits before it retries."""
        if self.long_timeouts:
            return LONG_TIMEOUT_FACTOR * self.settings.timeout_ns
        return self.settings.timeout_ns // (SHORT_TIMEOUT_DIVISOR if self.rng.randrange(PPM) < self.settings.short_timeout_ppm else 1)

    def idle_ns(self) -> int:
        """Returns the time until one of the clients stops being idle, or 0 if any client is already active."""
        return max(0, min(client.idle_until_ns for client in self._clients) - self.schedule.now)

    def start(self) -> None:
        for client in self._clients:
            self.schedule.after(self.rng.randrange(self.settings.timeout_ns), client.act)

    def acknowledged(self) -> None:
        """Called when a write is acknowledged. Sometimes schedules an immediate read on any node, to check that the write is visible."""
        if self.rng.randrange(PPM) < self.settings.read_back_ppm:
            self.schedule.after(self.rng.randrange(self.settings.think_ns), self._read_back)

    def _read_back(self) -> None:
        names = self.servers.serving()
        for name in names if self.rng.random() < 0.5 else names and [self.rng.choice(names)]:
            kind = "lease" if self.rng.randrange(PPM) < self.settings.lease_ppm else "read"
            self.servers.request(name, Operation(kind, self._on_read_back, self.application.read(self.rng, 0).payload))

    def _on_read_back(self, operation: Operation, outcome: Outcome, _: NodeId | None) -> None:
        self.count(operation.kind, outcome)

    def count(self, kind: str, outcome: Outcome) -> None:
        name = f"{kind} {outcome.value}"
        self.counts[name] = self.counts.get(name, 0) + 1

    def done(self, kind: str) -> int:
        return self.counts.get(f"{kind} done", 0)
