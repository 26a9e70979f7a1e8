"""Messages between cores. Each message is a frozen, slotted dataclass of plain fields, with a tag that identifies it on the wire.

On the wire, a message is the array [tag, *fields]. The codec in cluster/wire checks the tag, arity and types when it decodes a message. The
tag table is part of the protocol. A test compares it with a recorded copy, which ensures that a tag is never reused and a field never
moves.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, dataclass_transform

TAGS: dict[int, type[Message]] = {}
"""The registered message classes, by tag."""


class Message:
    """The base class of all messages between cores. Define subclasses with the `message` decorator."""

    __slots__ = ()
    tag: ClassVar[int]
    """The number that identifies the message class on the wire."""
    is_heartbeat: ClassVar[bool] = False
    """True if an idle group sends this message periodically. The heartbeats of many groups may be combined into one frame."""

    @property
    def is_urgent(self) -> bool:
        """True if the message may overtake earlier ones that are waiting on a slow link. Heartbeats are urgent."""
        return self.is_heartbeat


class UrgentMessage(Message):
    """The base class of the small messages on which liveness depends, such as votes. They never wait behind entries or snapshots."""

    __slots__ = ()

    @property
    def is_urgent(self) -> bool:
        """Always True."""
        return True


class InvalidMessage(ValueError):
    """Raised for a message that no correct peer would send, given the receiver's state. The connection to the sender must be closed."""


@dataclass_transform(frozen_default=True)
def message(tag: int, *, is_heartbeat: bool = False) -> Callable[[type], type]:
    """Returns a class decorator that turns a subclass of `Message` into a frozen, slotted dataclass and registers it.

    Args:
        tag: The number that identifies the message on the wire, from 1 to 65535. A tag must never be reused.
        is_heartbeat: True if an idle group sends the message periodically.
    """

    def decorate(plain: type) -> type:
        assert tag not in TAGS, f"tag {tag} is already used by {TAGS[tag].__name__}"
        made: type = dataclass(frozen=True, slots=True)(plain)
        assert issubclass(made, Message), f"{plain.__name__} must derive from Message"
        made.tag = tag
        made.is_heartbeat = is_heartbeat
        TAGS[tag] = made
        return made

    return decorate
