"""Drives one protocol core by feeding events to the core and executing the resulting effects in batches.

The node's scheduler (turns.py) runs the driver in a scheduler pass whenever input has arrived. First the sockets are drained, then the
clock is read, and then the pending writes and reads are passed to the core. The effects of all these inputs are executed together. Messages
that can be sent only after a log sync wait in `_held`.

If a pass starts a log write that a peer is waiting for, applying committed entries is deferred until its sync. Applying entries holds the
GIL and would delay the log thread. The leader would then wait for the follower's state machine as well as for the follower's disk.

A core can report how long it will be idle. Such a core gets no clock ticks during that time, and afterwards gets all missed ticks at once.
The missed ticks are delivered before any other event, so the core's state is the same as if it had received each tick individually.
The routine heartbeats of an idle group need no scheduler pass at all, if the core can answer them directly (`Resting`).
A group that stays idle falls asleep (protocols/shared/sleeping.py). Its driver then runs only for input.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from quorate.cluster.replica.turns import TurnScheduler
from quorate.protocols.core import Core, Effects, Idling, InvalidMessage, Message, NodeId, Resting, Send, Storage, Transport
from quorate.protocols.core.interface import Absorbing
from quorate.protocols.shared.sleeping import Sleeper, SleepReports, able_to_sleep

HELD_COUNT_MAX = 1_024
"""The number of held batches above which the messages that wait for the same log write replace each other.

Replies to heartbeats would otherwise pile up for as long as the disk is stalled. Engines tolerate lost messages.
"""


class EffectHandler(Protocol):
    """Handles the protocol core's effects on the state machine and on client requests."""

    def start_writes(self) -> None:
        """Proposes the writes that have been collected since the last call."""

    def start_reads(self) -> None:
        """Asks the core for read barriers that cover all reads received since the last call."""

    def handle_effects(self, effects: Effects) -> None:
        """Handles one batch of the core's effects.

        A batch can contain committed entries, confirmed reads, completed requests, refused requests, snapshots, snapshot transfers and
        events to log.
        """

    def fail(self, error: Exception) -> None:
        """Stops the replica permanently, because the core violated an invariant or its effects cannot be executed."""

    def apply(self) -> None:
        """Applies committed entries for one time slice. It is called after the outgoing messages of the current scheduler pass have been
        sent.
        """

    def check_deadlines(self) -> None:
        """Proposes any commands that the state machine has scheduled for now, and fails overdue requests. This method is called ten times
        per second, or less often while the group is asleep.
        """

    def _idle_ms(self) -> float:
        """Returns the time for which `check_deadlines` has nothing urgent to do, provided that the group stays asleep."""

    def _is_settled(self) -> bool:
        """Returns True if the replica is running, has applied its log and has no pending requests other than reads."""


class _HeldSends:
    """The outgoing messages from one batch of effects, held back until a log write is durable.

    `serial` is the serial number of the batch. The `after` field is the serial number of the log write that the messages are waiting for.
    """

    __slots__ = ("after", "sends", "serial")

    def __init__(self, after: int, serial: int, sends: list[Send]) -> None:
        self.after = after
        self.serial = serial
        self.sends = sends


class Driver:
    """Connects one protocol core to its group's log storage and transport."""

    def __init__(self, core: Core, storage: Storage, transport: Transport, scheduler: TurnScheduler, handler: EffectHandler) -> None:
        self.core = core
        self._idling = core if isinstance(core, Idling) else None
        self._resting = core if isinstance(core, Resting) else None
        self._absorbing = core if isinstance(core, Absorbing) else None
        self._is_replicating = False
        """True if the last turn has handled entries. The driver then runs at the next tick, so an event without effect needs no turn."""
        self._storage = storage
        self._transport = transport
        self._send: Callable[[NodeId, Message], None] = transport.send
        self.is_withdrawn = False
        self._scheduler = scheduler
        self._handler = handler
        self._ticked = scheduler.ticks
        """The number of ticks that have been delivered to the core."""
        self._running_ticks = scheduler.running_ticks
        self.due = 0
        self._is_idle = False
        self.is_woken = False
        self._held: deque[_HeldSends] = deque()
        self._written = 0
        """The serial number of the last batch of effects that was passed to the log."""
        self._durable = 0
        """The serial number of the last batch of effects that the log has made durable."""
        self._applies_later = False
        """True if applying committed entries is deferred until the log sync or the next tick.

        Applying is never deferred twice in a row.
        """
        self._stopped = False
        self.turn_count = 0
        self._sleeper: Sleeper | None = None
        self.is_asleep = False

    def start(self) -> None:
        """Starts delivering ticks to the core."""
        self._ticked, self._running_ticks = self._scheduler.ticks, self._scheduler.running_ticks
        self._scheduler.add(self)
        self.wake()

    def stop(self) -> None:
        """Stops the driver. No more events reach the core, and nothing more is sent or acknowledged."""
        self._stopped = True
        self._scheduler.remove(self)
        self.is_asleep = False
        if self._sleeper is not None:
            self._sleeper.close()

    @property
    def stopped(self) -> bool:
        return self._stopped

    def withdraw(self, is_withdrawn: bool) -> None:
        """Cuts the core off from its peers, as a network partition would, or reconnects it."""
        self.is_withdrawn = is_withdrawn
        self._send = (lambda to, message: None) if is_withdrawn else self._transport.send
        if is_withdrawn:
            self.end_sleep()

    def allow_sleep(self, group: str, reports: SleepReports) -> None:
        if (core := able_to_sleep(self.core)) and not self._stopped:
            self._sleeper = Sleeper(group, core, self, reports)

    def may_sleep(self) -> bool:
        return not self.is_withdrawn and not self._held and self._handler._is_settled()

    def set_asleep(self, is_asleep: bool) -> None:
        self._scheduler.read_clock()
        self._tick()
        self.is_asleep = is_asleep
        (self._scheduler.add_sleeping if is_asleep else self._scheduler.add)(self)
        self.wake()

    def end_sleep(self) -> None:
        if self._sleeper is not None:
            self._sleeper.wake()

    def idle_ms(self) -> float:
        return self._handler._idle_ms()

    def wake(self) -> None:
        """Schedules the driver to collect the core's effects in the next scheduler pass."""
        if not self.is_woken and not self._stopped:
            self._scheduler.wake(self)

    def receive(self, sender: NodeId, message: Message) -> None:
        """Delivers a peer's message to the core.

        An `InvalidMessage` exception propagates to the caller, which then closes the sender's connection.
        """
        if self._stopped or self.is_withdrawn:
            return
        try:
            if self._is_idle:
                if message.is_heartbeat and not self.is_woken and self._answer_heartbeat(sender, message):
                    return
                self._scheduler.end_rest()
                self._tick()
            self.core.receive(sender, message)
            if not self.is_woken and not (self._is_replicating and self._absorbing and self._absorbing._has_absorbed(sender, message)):
                self._scheduler.wake(self)
        except InvalidMessage:
            self.wake()
            raise
        except Exception as error:
            self._handler.fail(error)

    def _answer_heartbeat(self, sender: NodeId, message: Message) -> bool:
        """Lets an idle core answer a routine heartbeat and stay idle. Returns False if the message needs a scheduler pass."""
        # The clock is read because a follower's promise to respect the leader's lease must not start before the heartbeat arrived.
        if self._resting is None or self._scheduler.read_clock() >= self.due:
            return False
        self._tick()
        replies = self._resting.answer_heartbeat(sender, message)
        if replies is None:
            return False
        self._is_idle = True
        for reply in replies:
            self._transport.send(sender, reply)
        return True

    def unreachable(self, peer: NodeId) -> None:
        self.feed(lambda: self.core.unreachable(peer))

    def feed(self, event: Callable[[], None]) -> None:
        """Passes an input other than a peer message to the core, by calling the given function (`event`).

        An exception from the function stops the replica, and does not propagate to the calling task.
        """
        if self._stopped:
            return
        try:
            self.end_sleep()
            if self._is_idle:
                self._scheduler.end_rest()
                self._tick()
            event()
        except Exception as error:
            self._handler.fail(error)
        self.wake()

    def check_deadlines(self) -> None:
        try:
            self._handler.check_deadlines()
        except Exception as error:
            self._handler.fail(error)

    def work(self) -> None:
        self.is_woken = False
        if self._stopped:
            return
        try:
            self._work()
        except Exception as error:
            # Only some of the effects may have been executed, but the core relies on all of them.
            self._handler.fail(error)

    def apply(self) -> None:
        if self._stopped or self._applies_later:
            return
        try:
            self._handler.apply()
        except Exception as error:
            self._handler.fail(error)

    def _work(self) -> None:
        self.turn_count += 1
        self._tick()
        self._handler.start_writes()
        if self._stopped:
            return
        self._handler.start_reads()
        effects = self.core.take()
        self._is_replicating = False
        if effects is not None:
            self._execute(effects)
            self._is_replicating = bool(effects.entries or effects.committed)
        if self._sleeper is not None and self._sleeper.position:
            self._sleeper.on_turn(effects)
            if self.is_asleep:
                return
        is_awaited = effects is not None and bool(effects.committed and effects.sends_after_sync and effects.writes)
        self._applies_later = is_awaited and not self._applies_later
        due = self._idling.due_ticks if self._idling is not None and not self._is_replicating else 1
        self._is_idle = due > 1
        self.due = self._ticked + due

    def _tick(self) -> None:
        scheduler = self._scheduler
        elapsed = scheduler.ticks - self._ticked
        if self.is_asleep:
            assert self._sleeper is not None
            self._ticked = scheduler.ticks
            self._sleeper.tick(elapsed)
        elif elapsed:
            self._ticked = scheduler.ticks
            if self._idling is None:
                self.core.tick(elapsed)
            else:
                self._idling.tick(elapsed, scheduler.running_ticks - self._running_ticks)
        self._running_ticks = scheduler.running_ticks
        self._is_idle = False

    def _execute(self, effects: Effects) -> None:
        send = self._send
        for item in effects.sends:
            send(item.to, item.message)
        if effects.has_more and effects.sends:  # Messages that wait for a sync would pile up, and the sync wakes the driver anyway.
            self.wake()
        if effects.writes:
            self._written = effects.serial
            self._held.append(_HeldSends(effects.serial, effects.serial, effects.sends_after_sync))
            self._storage.write(effects, self._on_synced)
        elif effects.sends_after_sync or self._resting is None:
            if len(self._held) > HELD_COUNT_MAX and self._held[-1].serial > self._written:
                self._held.pop()
            self._held.append(_HeldSends(self._written, effects.serial, effects.sends_after_sync))
        self._handler.handle_effects(effects)
        if self._held and self._durable >= self._written:
            self._release()

    def _on_synced(self, serial: int) -> None:
        if self._stopped:
            return
        assert serial >= self._durable, (serial, self._durable)
        self._durable = serial
        try:
            self._release()
        except Exception as error:
            self._handler.fail(error)

    def _release(self) -> None:
        """Sends the held messages of each batch of effects once that batch's writes and all earlier writes are durable."""
        held, durable, released = self._held, self._durable, 0
        send = self._send
        while held and held[0].after <= durable:
            batch = held.popleft()
            released = batch.serial
            for item in batch.sends:
                send(item.to, item.message)
        if released:
            if self._is_idle:
                self._tick()
            self.core.synced(released)
            if self.is_woken or not (self._is_replicating and self._absorbing and self._absorbing._has_absorbed()):
                self.wake()
            elif self._applies_later:
                self._applies_later = False
                self._scheduler.unapplied.append(self)
