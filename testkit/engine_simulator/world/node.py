"""A simulated node, which drives an engine's core on simulated time, network and disk. The node can crash between any two steps.

Like the real driver, the node executes effects in the order that protocols/core/interface.py specifies. It first sends the messages in
`sends` and writes the log batch. It sends `sends_after_sync` once the batch is durable. It then restores any snapshot, applies the entries
in `committed`, serves reads, completes requests and starts snapshot transfers.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Protocol

from quorate.protocols.core import (
    Configuration,
    Core,
    Effects,
    Entry,
    Kind,
    Member,
    Message,
    NodeId,
    Send,
    Snapshot,
    Transfer,
    Transport,
)
from quorate.protocols.shared.sleeping import SleepReport, able_to_sleep
from quorate.testkit.engine_simulator.coverage import Coverage
from quorate.testkit.engine_simulator.engines.engine import Engine, on_disk
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.trace import Trace
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.clock import NodeClock
from quorate.testkit.engine_simulator.world.crash_point import CrashPoint
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import Image, MakeMachine
from quorate.testkit.engine_simulator.world.observed import ObservedNode
from quorate.testkit.engine_simulator.world.requests import Requests
from quorate.testkit.engine_simulator.world.schedule import Schedule
from quorate.testkit.engine_simulator.world.sleep import SimulatedSleep


class Host(Protocol):
    """The services that a node needs from the simulated cluster (`World`)."""

    schedule: Schedule
    settings: Settings
    engine: Engine
    checker: InvariantChecker
    trace: Trace
    coverage: Coverage
    rng: Random
    nodes: dict[NodeId, Node]
    allows_sleep: bool
    machine: MakeMachine
    """Creates an empty replicated state."""

    def options_of(self, name: NodeId) -> object: ...

    def crash(self, node: Node) -> None: ...

    def transfer(self, source: Node, transfer: Transfer, image: Image) -> None: ...


class Node(ObservedNode):
    """A simulated node. It drives the node's core and is reused across the node's restarts (incarnations)."""

    requests_class = Requests
    """The class that tracks client requests. Ablations replace it with a broken subclass."""
    sleep: SimulatedSleep | None

    def __init__(
        self, host: Host, member: Member, bootstrap: Configuration, disk: SimulatedDisk, clock: NodeClock, transport: Transport
    ) -> None:
        super().__init__(member, bootstrap, disk, clock, host.machine(), host.schedule, host.coverage)
        self.host = host
        self.transport = transport
        self.configuration = bootstrap
        """The last applied configuration. A snapshot must include this configuration."""
        self.crash_point: CrashPoint | None = None
        """The point at which the process will crash, if any."""
        self.paused = False
        """True while the process is paused, as by SIGSTOP. Messages are queued until `resume` is called."""
        self._begin()

    # --- life cycle ---

    def start(self, crash_point: CrashPoint | None = None) -> None:
        """Starts the next incarnation from the state on disk."""
        assert self.core is None, self
        recovered = self.disk.load()
        self.host.coverage.recovered(recovered)
        self.incarnation = self._next_incarnation()
        self._begin()
        self.machine = self.host.machine()
        self.configuration = self.bootstrap
        if recovered.snapshot is not None:
            self.machine.restore(self.disk.images[recovered.snapshot.id])
            self.configuration = recovered.snapshot.configuration
        self.snapshots.index = self.taken = self.machine.applied
        self.written = self.disk.durable.copy()
        self._ticks = self.clock.ticks(self.host.schedule.now)
        rng = Random(f"{self.name}/{self.incarnation}/{self.host.settings.variant}/{self.host.rng.getrandbits(32)}")
        factory, options = self.host.engine.factory, on_disk(self.host.options_of(self.name), self.storage)
        self.core = factory(self.name, self.bootstrap, options, rng, self.counted, recovered.promise, recovered.snapshot, recovered.entries)
        self.host.checker.started(self, self.core)
        self.crash_point = crash_point
        if self.host.allows_sleep:
            self.allow_sleep()
        self.turn()

    def allow_sleep(self) -> None:
        if core := able_to_sleep(self.core):
            self.sleep = SimulatedSleep(core, self.transport, self.host.coverage, self._is_settled)

    def _is_settled(self) -> bool:
        return not self._backlog and not self._must_wait() and all(each.kind in ("read", "lease") for each in self.requests.open.values())

    def _next_incarnation(self) -> int:
        """Returns the next incarnation number. The number is incremented durably at each start, so that no proposal ID is ever reused."""
        return self.incarnation + 1

    def _begin(self) -> None:
        """Resets all state that is lost in a crash."""
        self.snapshots: Snapshots = Snapshots(self)
        self.requests = self.requests_class(self, self.host.checker, self.crashes_after)
        self._inbox: list[tuple[NodeId, Message]] = []
        self._after_sync: deque[tuple[int, list[Send]]] = deque()
        self._written_serial = self._synced_serial = -1
        self._held_serial: int | None = None
        self._backlog: deque[Entry] = deque()
        self._ticks = 0
        self.sleep = None
        self._turn_due = False
        self.crash_point = None
        self.paused = False
        self.leads = 0
        self.promised = (0, None)

    def stop(self) -> None:
        """Stops the process. The disk decides which unsynced writes survive."""
        self.core = None
        lost = self.requests.all()
        self._begin()
        for operation in lost:
            operation.settle(operation, Outcome.UNKNOWN, None)

    def crashes_after(self, act: str, message: Message | None = None) -> bool:
        """Records that the node has completed a step. `act` is the kind of step, which is one of `crash_point.STEPS`. Returns True if the
        node crashed at this step.
        """
        crash_point = self.crash_point
        if crash_point is None or not crash_point.reached(act, message):
            return False
        self.host.coverage.reach(f"died after {act}")
        self.host.crash(self)
        if crash_point.after is not None:
            crash_point.after()
        return True

    # --- input ---

    def deliver(self, sender: NodeId, message: Message) -> None:
        if self.core is not None and not (self.crash_point is not None and self.crashes_after("receive", message)):
            self._inbox.append((sender, message))
            self._wake()

    def notify(self, event: Callable[[Core], None]) -> None:
        """If the node is running, passes its core to a callback (`event`) and wakes the node. This is for inputs other than messages and
        requests.
        """
        if self.core is not None:
            if self.sleep is not None:
                self.sleep.sleeper.wake()
            event(self.core)
            self._wake()

    def request(self, operation: Operation) -> None:
        operation.node = self.name
        self.requests.queued.append(operation)
        self._wake()

    def resume(self) -> None:
        self.paused = False
        if self._held_serial is not None:
            serial, self._held_serial = self._held_serial, None
            self.synced(serial)
        if self.core is not None:
            self.turn()
        if self._backlog:
            self._apply()

    def _wake(self) -> None:
        if self.paused or self._turn_due:
            return
        delay = self.host.settings.turn_ns
        if not delay:
            self.turn()
            return
        self._turn_due = True
        self.host.schedule.after(self.host.rng.randrange(delay), self._due, self.incarnation)

    def _due(self, incarnation: int) -> None:
        if incarnation == self.incarnation and self.core is not None:
            self._turn_due = False
            if not self.paused:
                self.turn()

    def turn(self) -> None:
        """Handles one batch of inputs.

        Passes the received messages, elapsed ticks and queued requests to the core, and then executes the core's effects.
        """
        assert self.core is not None, self
        self._drain(self.core)
        self._tick(self.core)
        self.requests.feed(self.core)
        self.flush()

    def _drain(self, core: Core) -> None:
        inbox = self._inbox
        if inbox:
            self._inbox = []
            trace = self.host.trace
            for sender, message in inbox:
                if trace.on:
                    trace.receives(self.name, sender, message)
                self._receive(core, sender, message)

    def _receive(self, core: Core, sender: NodeId, message: Message) -> None:
        if self.sleep is not None and isinstance(message, SleepReport):
            self.sleep.reports.receive(sender, message)
        else:
            core.receive(sender, message)

    def _tick(self, core: Core) -> None:
        now = self.clock.ticks(self.host.schedule.now)
        elapsed, self._ticks = now - self._ticks, now
        if self.sleep is not None and self.sleep.is_asleep:
            self.sleep.sleeper.tick(max(0, elapsed))
        elif elapsed > 0:  # if the clock was set back, no time has passed and counting restarts from here
            core.tick(elapsed)
        if elapsed > 0:
            if self.sleep is not None:
                self.sleep.on_tick(self.host.nodes)
            if self.leads:
                self.requests.propose_due(core, now)

    def flush(self) -> None:
        """Takes the core's effects and executes them."""
        if self.core is not None:
            effects = self.core.take()
            if self.sleep is not None and self.sleep.sleeper.position:
                self.sleep.sleeper.on_turn(effects)
            if effects is not None:
                self.host.checker.took(self, self.core, effects)
                self.execute(effects)

    # --- executing effects; the node can crash after each step ---

    def execute(self, effects: Effects) -> None:
        trace = self.host.trace
        if trace.on:
            trace.takes(self.name, effects)
        for note in effects.notes:
            self.host.coverage.reach(note.kind)
        if effects.sends and not self._send(effects.sends):
            return
        if not self._write(effects):
            return
        if effects.rollback:
            self._roll_back(effects.snapshot)
        elif effects.snapshot is not None and effects.snapshot.index > self.machine.applied:
            self._restore(effects.snapshot)
            if self.crashes_after("restore"):
                return
        if effects.committed:
            self._backlog.extend(effects.committed)
        if effects.reads:
            self.requests.confirm(effects)
        if (self._backlog or self.requests.reads) and not self._apply():
            return
        if effects.done or effects.refused:
            self.requests.resolve(effects)
            if self.core is None:
                return
        for transfer in effects.transfers:
            self.snapshots.transfer(transfer)
            if self.crashes_after("stream"):
                return
        self.snapshots.compact()

    def _send(self, sends: list[Send]) -> bool:
        checker, transport = self.host.checker, self.transport
        for send in sends:
            checker.sends(self, send.to, send.message)
            transport.send(send.to, send.message)
            if self.crash_point is not None and self.crashes_after("send", send.message):
                return False
        return True

    def _write(self, effects: Effects) -> bool:
        """Queues the batch on the disk. The messages in `sends_after_sync` wait for this batch and all earlier ones."""
        assert self.core is not None, self
        serial, waiting = effects.serial, effects.sends_after_sync
        if effects.writes:
            if effects.truncate is not None:
                self.host.coverage.truncated(self.written.configuration(), effects.truncate)
            self.written.add(effects)
        self.host.checker.wrote(self, self.core, effects)
        if effects.writes or (waiting and self._must_wait()):
            self._written_serial = serial
            if waiting:
                self._after_sync.append((serial, waiting))
            self.disk.write(effects, self.synced)
            return not self.crashes_after("write")
        return self._send(waiting)

    def _must_wait(self) -> bool:
        """Returns True if an earlier batch is not yet durable. The next batch's messages must then wait, even if that batch
        writes nothing.
        """
        return self._synced_serial < self._written_serial

    def synced(self, serial: int) -> None:
        """Called by the disk when all batches up to `serial` are durable."""
        if self.core is None:
            return
        if self.paused:
            self._held_serial = serial
            return
        self._synced_serial = serial
        if self.crash_point is not None and self.crashes_after("sync"):
            return
        while self._after_sync and self._after_sync[0][0] <= serial:
            if not self._send(self._after_sync.popleft()[1]):
                return
        if self.host.trace.on:
            self.host.trace.synced(self.name, serial)
        self.core.synced(serial)
        if not self._turn_due:
            self.host.checker.synced(self, self.core)
        self.snapshots.forget_older()
        self.flush()

    def _roll_back(self, to: Snapshot | None) -> None:
        """Discards the state machine's state and restores the given snapshot, even if later entries have already been applied."""
        assert to is not None, self
        self.host.coverage.reach("rolled back")
        self.requests.abandon()
        self._backlog.clear()
        self.machine = self.host.machine()
        self.configuration = self.bootstrap
        self.snapshots = Snapshots(self, self.snapshots.rollbacks + 1)
        if to.index:
            self._restore(to)

    def _restore(self, snapshot: Snapshot) -> None:
        image = self.disk.images[snapshot.id]
        self.host.checker.snapshot(self, image)
        self.machine.restore(image)
        self.configuration = snapshot.configuration
        self.snapshots.index = snapshot.index
        while self._backlog and self._backlog[0].index <= snapshot.index:
            self._backlog.popleft()

    def _apply(self) -> bool:
        """Applies up to `Settings.apply_slice` committed entries, and responds to the writes and reads that were waiting for
        those entries.
        """
        backlog, machine, checker = self._backlog, self.machine, self.host.checker
        room = self.host.settings.apply_slice or len(backlog)
        while backlog and room:
            room -= 1
            entry = backlog.popleft()
            result = machine.apply(entry)
            checker.applied(self, entry, result)
            if entry.kind == Kind.CONFIGURATION:
                self.configuration = Configuration.decode(entry.data, entry.index)
            elif entry.kind == Kind.COMMAND:
                self.requests.applied(entry, result)
            if self.crash_point is not None and self.crashes_after("apply"):
                return False
        if self.requests.reads:
            self.requests.serve_reads()
        if self.core is None:
            return False
        if backlog:
            self.host.schedule.after(self.host.settings.turn_ns + 1, self._continue_applying, self.incarnation)
        return True

    def _continue_applying(self, incarnation: int) -> None:
        if incarnation == self.incarnation and self.core is not None and not self.paused:
            self._apply()

    # --- snapshots and membership ---

    def accepts_disk(self, peer: NodeId, storage: str, claim: tuple[int, ...] = ()) -> bool:
        """Returns True if this node should accept a connection from `peer`. `storage` is the ID of the peer's disk.

        The peer is rejected if this node's configuration lists the peer with a different disk. The exception is a peer whose own
        configuration is newer and lists the new disk. `claim` is the log position of the peer's configuration. This mirrors
        `PeerIdentity.check_storage` in cluster/peers/handshake.py.
        """
        assert self.core is not None, self
        configuration = self.core.configuration
        known = configuration.get(peer)
        return known is None or known.storage == storage or claim > configuration.place

    def may_freeze(self, core: Core, index: int) -> bool:
        """Returns True if it is safe to take a snapshot at `index`.

        An applied entry is not necessarily durable on this node, and a snapshot must not get ahead of the durable log that it replaces.
        """
        return core.status.durable >= index


class Snapshots:
    """Takes, streams and deletes the snapshots of one incarnation of a node.

    A snapshot is taken only at an index that is durable on this node. A snapshot's image is kept until the log records a newer snapshot.
    """

    def __init__(self, node: Node, rollbacks: int = 0) -> None:
        self._node = node
        self.rollbacks = rollbacks
        """The number of times that this incarnation has discarded its state. After a rollback, the same index can have a different
        snapshot.
        """
        self._saving = False
        self.index = 0
        """The index of the last snapshot."""

    def transfer(self, transfer: Transfer) -> None:
        node = self._node
        image = node.disk.images.get(transfer.snapshot.id)
        if image is None:  # a newer snapshot has replaced the requested one
            node.host.schedule.after(1, node.notify, lambda core: core.transferred(transfer.to, transfer.snapshot, False))
        else:
            node.host.transfer(node, transfer, image)

    def compact(self) -> None:
        """Takes a snapshot if enough entries have been applied since the last one."""
        every, applied = self._node.host.settings.compact_every, self._node.machine.applied
        if every and applied - self.index >= every:
            self.freeze()

    def freeze(self) -> bool:
        """Starts a snapshot of the current state. Returns False if the index is not yet durable here or a snapshot is already
        in progress.
        """
        node, index = self._node, self._node.machine.applied
        assert node.core is not None, node
        if self._saving or index <= self.index or not node.may_freeze(node.core, index):
            return False
        term = node.machine.term
        name = f"{node.name}-{node.incarnation}-{index}" + f"-{self.rollbacks}" * bool(self.rollbacks)
        snapshot = Snapshot(name, index, term, node.configuration, size=64 * index)
        image = node.machine.freeze(snapshot)
        node.host.checker.freezes(node, image)
        self._saving = True
        node.disk.save(image, lambda durable: self._frozen(snapshot, durable))
        node.crashes_after("image")
        return True

    def _frozen(self, snapshot: Snapshot, durable: bool) -> None:
        if self._node.snapshots is not self:
            return  # the snapshot belongs to an earlier incarnation
        self._saving = False  # on a full disk, the next snapshot is attempted when it is due
        if durable and snapshot.index > self.index:
            self.index = snapshot.index
            if not self._node.crashes_after("image"):
                self._node.notify(lambda core: core.compact(snapshot))

    def forget_older(self) -> None:
        """Deletes the images that are older than the snapshot at which the durable log begins."""
        disk = self._node.disk
        if len(disk.images) > 1 and disk.durable.base:
            disk.forget({name for name, image in disk.images.items() if image.snapshot.index >= disk.durable.base})
