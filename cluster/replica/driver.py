"""Drives one core: events in, effects out, once per turn of the node (turns.py).

A turn begins when something arrived: sockets are drained first, then the clock is read, then the core is asked for the turn's reads, and
the effects of all that are taken and carried out at once. Messages that must follow a sync wait in `_held`.

A turn that begins a write which a peer waits for leaves applying to the next turn. Applying holds the interpreter lock, so the log's thread
could not begin, and the leader would wait for the follower's state machine as well as for its disk.

A core that says for how long nothing is due gets no ticks so long, and then all of them at once. They come before any other event, so that
the core's state is the same as if it had been given each.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from quorate.cluster.replica.turns import TurnScheduler
from quorate.protocols.core import Core, Effects, Idling, InvalidMessage, Message, NodeId, Send, Storage, Transport


class EffectHandler(Protocol):
    """Handles the effects of a core on the state machine and on requests."""

    def start_reads(self) -> None:
        """Ask the core for the read barriers of this turn."""

    def handle_effects(self, effects: Effects) -> None:
        """The committed, reads, done, refused, snapshot, transfers and notes of one batch."""

    def fail(self, error: Exception) -> None:
        """The core broke one of its own rules, or its effects cannot be carried out: stop for good."""

    def apply(self) -> None:
        """Apply committed entries for a slice of time; the messages of this turn have left."""

    def check_deadlines(self) -> None:
        """Ten times a second: propose what is due, and end what has waited too long."""


class _Held(NamedTuple):
    """Sends of batch `serial` that leave once the write `after` is durable."""

    after: int
    serial: int
    sends: list[Send]


class Driver:
    """One core, its share of the log, and its transport."""

    def __init__(self, core: Core, storage: Storage, transport: Transport, scheduler: TurnScheduler, handler: EffectHandler) -> None:
        self.core = core
        self._idling = core if isinstance(core, Idling) else None
        self._storage = storage
        self._transport = transport
        self._scheduler = scheduler
        self._handler = handler
        self._ticked = scheduler.ticks
        """The ticks that the core has been given."""
        self._timer_count = scheduler.timer_count
        self.due = 0
        self._is_idle = False
        self.is_woken = False
        self._held: deque[_Held] = deque()
        self._written = 0
        """Serial of the last batch given to the log."""
        self._durable = 0
        """Serial of the last batch that the log made durable."""
        self._applies_later = False
        """This turn leaves applying to the next one: after the sync, or at the next tick. Never two turns running."""
        self._stopped = False
        self.turn_count = 0

    def start(self) -> None:
        """The core is given ticks from now on."""
        self._ticked, self._timer_count = self._scheduler.ticks, self._scheduler.timer_count
        self._scheduler.add(self)
        self.wake()

    def stop(self) -> None:
        """No event reaches the core any more; nothing more is sent or acknowledged."""
        self._stopped = True
        self._scheduler.remove(self)

    @property
    def stopped(self) -> bool:
        return self._stopped

    def wake(self) -> None:
        """Something was fed to the core: take its effects at the end of this turn."""
        if not self.is_woken and not self._stopped:
            self._scheduler.wake(self)

    def receive(self, sender: NodeId, message: Message) -> None:
        """InvalidMessage goes to the caller, who closes the sender's connection."""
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
        """Any other event for the core. One that breaks it stops the replica, not the task that calls this."""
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
            # Only a part of the effects may have been carried out, and the core counts on all of them.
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
            self._carry_out(effects)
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
                # Election timers count how often the timer fired meanwhile, as if the core had been given each tick.
                self._idling.tick(elapsed, max(1, scheduler.timer_count - self._timer_count))
        self._timer_count = scheduler.timer_count
        self._is_idle = False

    def _carry_out(self, effects: Effects) -> None:
        send = self._transport.send
        for item in effects.sends:
            send(item.to, item.message)
        if effects.writes:
            self._written = effects.serial
            self._held.append(_Held(effects.serial, effects.serial, effects.sends_after_sync))
            self._storage.write(effects, self._on_synced)
        else:
            self._held.append(_Held(self._written, effects.serial, effects.sends_after_sync))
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
        """Send the messages of all batches whose writes, and all writes before, are durable."""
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
