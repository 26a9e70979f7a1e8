"""Where a simulated process crashes: after a number of steps of any kind, or of one kind.

The process can crash directly after every step that has an effect outside the core."""

from collections.abc import Callable
from dataclasses import dataclass
from zlib import crc32

from quorate.protocols.core import Message
from quorate.testkit.engine_simulator.world.policy import mix

STEPS = ("receive", "send", "write", "sync", "restore", "apply", "answer", "image", "stream")
"""A message arrives, and is lost with the process; one is given to the network; a batch is queued on the disk; it is durable, but not
reported yet; a snapshot is restored; an entry applied; a client answered; an image of the state begun or finished; its streaming begun."""

# A crash point for certain message types matches one type in this many: few enough to be specific, enough to occur.
TYPES_PER_MATCH = 3


@dataclass(slots=True)
class CrashPoint:
    """Counts the matching steps down, then the node crashes. `after` is called once it has crashed."""

    count: int
    act: str = ""
    """One of STEPS; empty: any."""
    types: int = 0
    """Seeded bits that choose among message types for send and receive; 0 for all."""
    after: Callable[[], None] | None = None

    def reached(self, act: str, message: Message | None) -> bool:
        if self.act:
            if act != self.act:
                return False
            if self.types and message is not None and mix(self.types, crc32(type(message).__name__.encode())) % TYPES_PER_MATCH:
                return False
        self.count -= 1
        return self.count <= 0
