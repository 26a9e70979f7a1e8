"""Crash points, which make a simulated process crash after a given number of steps.

A step is any action that has an effect outside the core, such as sending a message. A crash point counts either all steps or only the steps
of one kind.
"""

from collections.abc import Callable
from dataclasses import dataclass
from zlib import crc32

from quorate.protocols.core import Message
from quorate.testkit.engine_simulator.world.policy import mix

STEPS = ("receive", "send", "write", "sync", "restore", "apply", "answer", "image", "stream")
"""The kinds of steps after which a process can crash:

- receive: a message has arrived, and is lost with the process.
- send: a message has been passed to the network.
- write: a batch has been queued on the disk.
- sync: a batch is durable, but the core has not been notified.
- restore: a snapshot has been restored.
- apply: an entry has been applied.
- answer: a response has been sent to a client.
- image: the writing of a snapshot image has started or finished.
- stream: a snapshot transfer has started.
"""

# A crash point that filters by message type matches one in this many types. Such a filter is selective, but still likely to trigger.
TYPES_PER_MATCH = 3


@dataclass(slots=True)
class CrashPoint:
    """A trigger that crashes a node after a number of matching steps (`count`), and then calls a callback (`after`)."""

    count: int
    act: str = ""
    """One of STEPS, or an empty string to match any step."""
    types: int = 0
    """Random bits that select the message types for send and receive steps, or 0 to match all types."""
    after: Callable[[], None] | None = None

    def reached(self, act: str, message: Message | None) -> bool:
        if self.act:
            if act != self.act:
                return False
            if self.types and message is not None and mix(self.types, crc32(type(message).__name__.encode())) % TYPES_PER_MATCH:
                return False
        self.count -= 1
        return self.count <= 0
