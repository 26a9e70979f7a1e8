"""Drives one protocol core. It feeds events to the core and executes its effects once per turn of the node (turns.py).

A turn begins when something has arrived. The sockets are drained first, then the clock is read, then the core is given the turn's reads.
The effects of all of these are then executed together. Messages that must follow a sync wait in `_held`.

A turn that starts a write that a peer is waiting for defers applying to the next turn. Applying holds the GIL, so the log thread could not
start, and the leader would wait for the follower's state machine as well as for its disk.

A core that reports how long it will be idle gets no ticks during that time, and then gets all of them at once. They are delivered before
any other event, so the core's state is the same as if it had received each tick individually.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from quorate.cluster.replica.turns import TurnScheduler
from quorate.protocols.core import Core, Effects, Idling, InvalidMessage, Message, NodeId, Send, Storage, Transport


class EffectHandler(Protocol):
    """Handles the effects of a core on the state machine and on requests."""

    def start_reads(self) -> None:
        """Requests the read barriers for this turn from the core."""

    def handle_effects(self, effects: Effects) -> None:
        """Handles the committed entries, reads, completions, refusals, snapshot, transfers and notes of one batch."""

    def fail(self, error: Exception) -> None:
        """Stops the replica permanently, because the core violated an invariant or its effects cannot be executed."""

    def apply(self) -> None:
        """Applies committed entries for one time slice. It is called after the messages of this turn have been sent."""

    def check_deadlines(self) -> None:
        """Proposes the commands that are due and fails overdue requests. It is called ten times per second."""


class _HeldSends(NamedTuple):
    """The messages of batch `serial`, which are sent once the write `after` is durable."""

    after: int
    serial: int
    sends: list[Send]


class Driver:
    """Connects one core to its part of the log and to its transport."""

    def __init__(self, core: Core, storage: Storage, transport: Transport, scheduler: TurnScheduler, handler: EffectHandler) -> None:
        self.core = core
        self._idling = core if isinstance(core, Idling) else None
        self._storage = storage
        self._transport = transport
        self._scheduler = scheduler
        self._handler = handler
        self._ticked = scheduler.ticks
        """The number of ticks that have been delivered to the core."""
        self._timer_count = scheduler.timer_count
        self.due = 0
        self._is_idle = False
        self.is_woken = False
        self._held: deque[_HeldSends] = deque()
        self._written = 0
        """The serial of the last batch that was passed to the log."""
        self._durable = 0
        """The serial of the last batch that the log has made durable."""
        self._applies_later = False
        """True if this turn defers applying to the next one, which follows the sync or the next tick. It is never true for two turns in a
        row.
        """
        self._stopped = False
        self.turn_count = 0

    def start(self) -> None:
        """Starts delivering ticks to the core."""
        self._ticked, self._timer_count = self._scheduler.ticks, self._scheduler.timer_count
        self._scheduler.add(self)
        self.wake()

    def stop(self) -> None:
        """Stops the driver. No more events reach the core, and nothing more is sent or acknowledged."""
        self._stopped = True
        self._scheduler.remove(self)

    @property
    def stopped(self) -> bool:
        return self._stopped

    def wake(self) -> None:
        """Schedules the driver to collect the core's effects at the end of this turn."""
        if not self.is_woken and not self._stopped:
            self._scheduler.wake(self)

    def receive(self, sender: NodeId, message: Message) -> None:
        """Delivers a message to the core. InvalidMessage propagates to the caller, which closes the sender's connection."""
        if self._stopped:
            return
        try:
            if self._is_idle:
                self._tick()
            self.core.receive(sender, message)
        except InvalidMessage:
            raise
        except Exception as error:
            self._handler.fail(error)
        finally:
            self.wake()

    def unreachable(self, peer: NodeId) -> None:
        self.feed(lambda: self.core.unreachable(peer))

    def feed(self, event: Callable[[], None]) -> None:
        """Delivers any other event to the core. An exception stops the replica, and does not propagate to the calling task."""
        if self._stopped:
            return
        try:
            if self._is_idle:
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
        self._handler.start_reads()
        effects = self.core.take()
        if effects is not None:
            self._execute(effects)
        is_awaited = effects is not None and bool(effects.committed and effects.sends_after_sync and effects.writes)
        self._applies_later = is_awaited and not self._applies_later
        due = self._idling.due_ticks if self._idling is not None and not self._applies_later else 1
        self._is_idle = due > 1
        self.due = self._ticked + due

    def _tick(self) -> None:
        scheduler = self._scheduler
        elapsed = scheduler.ticks - self._ticked
        if elapsed:
            self._ticked = scheduler.ticks
            if self._idling is None:
                self.core.tick(elapsed)
            else:
                # Election timers count how often the timer fired in the meantime, as if the core had received each tick.
                self._idling.tick(elapsed, max(1, scheduler.timer_count - self._timer_count))
        self._timer_count = scheduler.timer_count
        self._is_idle = False

    def _execute(self, effects: Effects) -> None:
        send = self._transport.send
        for item in effects.sends:
            send(item.to, item.message)
        if effects.writes:
            self._written = effects.serial
            self._held.append(_HeldSends(effects.serial, effects.serial, effects.sends_after_sync))
            self._storage.write(effects, self._on_synced)
        else:
            self._held.append(_HeldSends(self._written, effects.serial, effects.sends_after_sync))
        self._handler.handle_effects(effects)
        if self._durable >= self._written:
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
        """Sends the messages of every batch whose writes, and all earlier writes, are durable."""
        held, durable, released = self._held, self._durable, 0
        send: Callable[[NodeId, Message], None] = self._transport.send
        while held and held[0].after <= durable:
            batch = held.popleft()
            released = batch.serial
            for item in batch.sends:
                send(item.to, item.message)
        if released:
            if self._is_idle:
                self._tick()
            self.core.synced(released)
            self.wake()
