"""The messages of the gossip protocol. The package docstring describes when each one is sent."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from quorate.protocols.core import Message
from quorate.protocols.gossip.store import Cell, Digest

NAME_BYTES_MAX = 128
TAGS_BYTES_MAX = 512
"""The maximum total size of a member's tag names and values. The limit keeps a member's name, address and tags within one datagram."""


class Status(IntEnum):
    """The state of a member. Within one incarnation, a higher value overrides a lower one."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True)
class Peer:
    """A member of a gossip group, as seen by this node."""

    name: str
    """The name of the member."""
    address: str
    """The address at which the member receives gossip."""
    tags: Mapping[str, str] = field(hash=False)
    """The tags that the member has published."""
    is_suspect: bool = False
    """True if the member is suspected of having failed. It will be declared dead unless it refutes the suspicion in time."""


@dataclass(frozen=True, slots=True)
class Claim(Message):
    """A statement by some node about the state of a member."""

    name: str
    boot: int
    """A random ID that the member's process generates at startup, so it changes with each restart."""
    address: str
    tags: tuple[tuple[str, str], ...]
    incarnation: int
    status: Status
    by: str
    """The node that made this statement. It is recorded so that each node's suspicion is counted only once."""
    replaces: int = 0
    """The boot ID of an earlier process with the same member name that this process replaces, or 0 if there is none."""

    @property
    def order(self) -> tuple[int, int, int]:
        """The sort key that decides which of two statements about a member wins. `boot` breaks ties between processes with the
        same name.
        """
        return self.incarnation, self.status, self.boot

    @property
    def is_live(self) -> bool:
        return self.status <= Status.SUSPECT

    @property
    def peer(self) -> Peer:
        return Peer(self.name, self.address, dict(self.tags), self.status is Status.SUSPECT)


@dataclass(frozen=True, slots=True)
class Ping(Message):
    """A direct probe of the member called `name`."""

    number: int
    name: str
    root: int
    """A hash of the sender's member list and store."""


@dataclass(frozen=True, slots=True)
class PingRequest(Message):
    """A request to probe a member on behalf of the sender."""

    number: int
    name: str
    address: str


@dataclass(frozen=True, slots=True)
class Ack(Message):
    """The response to a successful direct or indirect probe."""

    number: int
    root: int


@dataclass(frozen=True, slots=True)
class Nack(Message):
    """The response to a `PingRequest` when the responding member cannot reach the target either."""

    number: int


@dataclass(frozen=True, slots=True)
class Heartbeat(Message):
    """A heartbeat for the phi accrual failure detector. `number` counts the heartbeats that the process has sent."""

    name: str
    boot: int
    number: int


@dataclass(frozen=True, slots=True)
class Sync(Message):
    """Carries the sender's complete member list and a summary of its store."""

    is_answer: bool
    claims: tuple[Claim, ...]
    digest: Digest
    hashes: bytes


@dataclass(frozen=True, slots=True)
class Look(Message):
    """A request for the member list from a process that is not a member."""


@dataclass(frozen=True, slots=True)
class Delta(Message):
    """Carries the store items that the receiver is missing. After merging them, the receiver has every write up to the timestamps in
    `reached`.
    """

    reached: Digest
    cells: tuple[Cell, ...]


@dataclass(frozen=True, slots=True)
class Recipient(Message):
    """Says whom a packet is meant for, because a member of another group may have taken over the address. A field that is 0 matches all."""

    name_hash: int
    group_hash: int


@dataclass(frozen=True, slots=True)
class Packet(Message):
    """A group of messages that are sent together in one datagram or one stream frame."""

    messages: tuple[Message, ...]


Broadcast = Claim | Cell | Heartbeat
"""The message types that are spread by gossip."""


def size_of(message: Broadcast) -> int:
    """Returns an upper bound on the size of the message in a packet, in bytes."""
    if isinstance(message, Heartbeat):
        return 24 + len(message.name.encode())
    if isinstance(message, Claim):
        strings = (message.name, message.address, message.by, *(part for tag in message.tags for part in tag))
        return 48 + sum(2 + len(each.encode()) for each in strings)
    value = len(message.value) if isinstance(message.value, bytes) else 9
    return 72 + len(message.name.encode()) + len(message.key) + value
