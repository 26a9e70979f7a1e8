"""The values that cores, storage and the runtime exchange: entries, members, configurations and snapshots."""

import json
from dataclasses import dataclass, field, replace
from enum import IntEnum
from struct import Struct

NodeId = str
"""The name of a node, as shown to users and sent on the wire. Each member also has a numeric ID, `Member.number`."""

Token = int
"""The identifier of a request to a core. For a proposal, the token is the ID that the function `origin` returns. For other requests, it can
be any unique number.
"""

COUNTER_BITS = 36
"""The width of the counter in a proposal ID (see `origin`), in bits.

At 20,000 proposals per second, the counter lasts 39 days. The runtime then starts a new incarnation.
"""
INCARNATION_BITS = 20
NUMBER_BITS = 8
COUNTER_MAX = (1 << COUNTER_BITS) - 1
"""The highest counter value that fits in a proposal ID (see `origin`)."""
INCARNATION_MAX = (1 << INCARNATION_BITS) - 1
"""The highest incarnation number that fits in a proposal ID (see `origin`)."""
NUMBER_MAX = (1 << NUMBER_BITS) - 1
"""The highest numeric ID that a member can have."""
NO_ORIGIN = 0
"""The value of `Entry.origin` in entries that the engine creates itself, such as no-ops and configurations."""


def origin(number: int, incarnation: int, counter: int) -> int:
    """Returns the 64-bit identifier of a proposal.

    The identifier is stored in `Entry.origin`. It never changes, even if the entry is proposed again in another ballot or slot.

    Args:
        number: The numeric ID of the proposing node, from 1 to `NUMBER_MAX`.
        incarnation: The incarnation of that node, from 1 to `INCARNATION_MAX`.
        counter: The number of the proposal within the incarnation, from 1 to `COUNTER_MAX`.
    """
    assert 0 < number <= NUMBER_MAX, number
    assert 0 < incarnation <= INCARNATION_MAX, incarnation
    assert 0 < counter <= COUNTER_MAX, counter
    return (number << (COUNTER_BITS + INCARNATION_BITS)) | (incarnation << COUNTER_BITS) | counter


class Kind(IntEnum):
    """The type of data that an entry contains."""

    COMMAND = 0
    """A command for the state machine, which is opaque to the engine."""
    NOOP = 1
    """An empty entry that the engine uses to start a term or to fill a gap."""
    CONFIGURATION = 2
    """A configuration, as returned by `Configuration.encode`."""


@dataclass(slots=True)
class Entry:
    """One entry of the replicated log.

    An entry must not be modified. The class is not frozen only because frozen instances take three times as long to create on the hot path.
    """

    index: int
    """The position in the log, starting at 1."""
    term: int
    """The term in Raft, the packed ballot in Paxos, or the epoch in ZAB."""
    origin: int
    """The identifier of the proposal (see `origin`), or `NO_ORIGIN`."""
    kind: int
    """A `Kind`, possibly combined with the flag `PROPOSED_AGAIN` or `FAST`."""
    data: bytes
    """The payload."""


PROPOSED_AGAIN = 0x80
"""A flag in `Entry.kind`, which means that the data begins with the term in which the value was first proposed.

Some engines propose a value again at the same index in a later ballot. The original term gives the value the same identity on every node,
regardless of the ballot in which the node accepted it.
"""

_FIRST_TERM = Struct("<Q")

FAST = 0x40
"""A flag in `Entry.kind` that marks a vote in a fast round, where the acceptor chooses the slot itself.

The entry's data begins with the number of the fast round within its ballot. Committed entries never have this flag.
"""

FAST_ROUND = Struct("<I")
"""The format of the round number at the start of the data of a `FAST` entry."""


def first_term(entry: Entry) -> int:
    """Returns the term in which an entry's value was first proposed. This term and the index together identify the value.

    Args:
        entry: An entry, which may have been proposed again.
    """
    return int(_FIRST_TERM.unpack_from(entry.data)[0]) if entry.kind & PROPOSED_AGAIN else entry.term


def original(entry: Entry) -> Entry:
    """Returns an entry as it was first proposed. This is the form that is committed, applied and compared.

    Args:
        entry: An entry, which may have the flag `PROPOSED_AGAIN` or `FAST`.
    """
    if entry.kind & FAST:
        return Entry(entry.index, entry.term, entry.origin, entry.kind ^ FAST, entry.data[FAST_ROUND.size :])
    if not entry.kind & PROPOSED_AGAIN:
        return entry
    return Entry(entry.index, first_term(entry), entry.origin, entry.kind ^ PROPOSED_AGAIN, entry.data[_FIRST_TERM.size :])


def proposed_again(entry: Entry, term: int) -> Entry:
    """Returns an entry that proposes the same value at the same index in another ballot.

    Args:
        entry: The entry to propose again.
        term: The new ballot.
    """
    if entry.kind & FAST:
        entry = original(entry)
    if entry.term == term:
        return entry
    if entry.kind & PROPOSED_AGAIN:
        return Entry(entry.index, term, entry.origin, entry.kind, entry.data)
    return Entry(entry.index, term, entry.origin, entry.kind | PROPOSED_AGAIN, _FIRST_TERM.pack(entry.term) + entry.data)


@dataclass(frozen=True, slots=True)
class Member:
    """A node in a configuration."""

    name: NodeId
    """The name of the node."""
    number: int
    """The numeric ID that identifies the member in proposals and ballots. It is at most 255 and is never reused."""
    storage: str = ""
    """The storage ID of the member's disk. Votes and acknowledgements from any other disk are not counted."""
    voter: bool = True
    """True for a voter, and False for a learner, which receives the log but does not vote."""
    promote: bool = False
    """True for a learner that the leader automatically promotes to a voter once it has caught up."""
    peer_address: str = ""
    """The address at which other nodes reach the member, as "host:port"."""
    client_address: str = ""
    """The address at which clients reach the member, as "host:port"."""

    @property
    def addresses(self) -> tuple[str, str]:
        """The peer address and the client address."""
        return self.peer_address, self.client_address


_MEMBER_TYPES = (str, int, str, bool, bool, str, str)

OPTIONAL_TRAILING = {"late": True}
"""Metadata for a trailing field that older releases do not have. The field is omitted from the encoding while it has its default value."""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The membership of a group."""

    members: tuple[Member, ...] = ()
    """The members, sorted by name."""
    index: int = 0
    """The index of the log entry that contains the configuration, or 0 for the bootstrap configuration."""
    former: tuple[int, ...] = field(default=(), metadata=OPTIONAL_TRAILING)
    """The numeric IDs of former members, in ascending order.

    An ID is never reused. A new member with the same ID would count its incarnations from 1 again, so its proposals could not be
    distinguished from those of the former member.
    """
    voters: frozenset[NodeId] = field(init=False, compare=False, repr=False)
    """The names of the voting members."""
    term: int = field(default=0, init=False, compare=False, repr=False)
    """The term in which the configuration was proposed, or the term of the snapshot if the configuration's log entry has been compacted.

    The term is 0 for the bootstrap configuration. It is also 0 in engines where a configuration takes effect only after it has been
    decided, because the index alone then identifies the configuration.
    """

    def __post_init__(self) -> None:
        object.__setattr__(self, "members", tuple(sorted(self.members, key=lambda member: member.name)))
        object.__setattr__(self, "voters", frozenset(member.name for member in self.members if member.voter))

    @property
    def names(self) -> tuple[NodeId, ...]:
        """The names of all members, sorted."""
        return tuple(member.name for member in self.members)

    @property
    def place(self) -> tuple[int, int]:
        """The pair (term, index) by which the configurations of two nodes are compared. The higher pair is newer.

        The index alone is not enough, because a configuration that was never committed may have a higher index than the one that replaced
        it.
        """
        return self.term, self.index

    def proposed_in(self, term: int) -> Configuration:
        """Returns a copy of the configuration with a different `term`.

        Args:
            term: The term in which the configuration was proposed.
        """
        placed = replace(self)
        object.__setattr__(placed, "term", term)
        return placed

    def get(self, name: NodeId) -> Member | None:
        """Returns the member with the given name, or None if there is no such member.

        Args:
            name: The name of the member.
        """
        return next((member for member in self.members if member.name == name), None)

    def has_voter(self, name: NodeId, storage: str) -> bool:
        """Returns True if a node is a voter and still has the disk that the configuration records for it.

        Args:
            name: The name of the node.
            storage: The storage ID of the node's disk. An empty ID, either here or in the configuration, matches any disk.
        """
        member = self.get(name)
        return member is not None and member.voter and (not storage or member.storage in ("", storage))

    @property
    def free_number(self) -> int | None:
        """A numeric member ID that has never been used, or None if all IDs have been used."""
        taken = {member.number for member in self.members}.union(self.former)
        highest = max(taken, default=0)
        return highest + 1 if highest < NUMBER_MAX else next((number for number in range(1, NUMBER_MAX) if number not in taken), None)

    def with_member(self, member: Member) -> Configuration:
        """Returns a copy of the configuration that includes a member.

        Args:
            member: The member to add. It replaces any member with the same name.
        """
        rest = tuple(other for other in self.members if other.name != member.name)
        return self._followed_by((*rest, member))

    def without(self, name: NodeId) -> Configuration:
        """Returns a copy of the configuration without a member. The member's numeric ID is added to `former`.

        Args:
            name: The name of the member to remove.
        """
        return self._followed_by(tuple(member for member in self.members if member.name != name))

    def _followed_by(self, members: tuple[Member, ...]) -> Configuration:
        given = {member.number for member in self.members} - {member.number for member in members}
        return replace(self, members=members, former=tuple(sorted(given.union(self.former))))

    def encode(self) -> bytes:
        """Returns the configuration as JSON. The index is omitted, because it is the index of the entry that stores the configuration."""
        rows: list[object] = [
            [member.name, member.number, member.storage, member.voter, member.promote, member.peer_address, member.client_address]
            for member in self.members
        ]
        if self.former:
            rows.append({"former": self.former})
        return json.dumps(rows, separators=(",", ":")).encode()

    @staticmethod
    def decode(data: bytes, index: int) -> Configuration:
        """Decodes a configuration.

        Args:
            data: The bytes that `encode` returned.
            index: The index of the entry that contains the configuration.

        Returns:
            The decoded configuration.

        Raises:
            ValueError: The data is not a valid configuration.
        """
        try:
            rows = json.loads(data)
            former = rows.pop()["former"] if rows and isinstance(rows[-1], dict) else ()
            configuration = Configuration(tuple(Member(*row) for row in rows), index, tuple(former))
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as problem:
            raise ValueError(f"cannot decode the membership configuration: {problem}") from None
        for member in configuration.members:
            types = tuple(type(getattr(member, name)) for name in Member.__slots__)
            if types != _MEMBER_TYPES or not 0 <= member.number <= NUMBER_MAX:
                raise ValueError(
                    f"a member in the configuration has a field of the wrong type or an ID outside 0 to {NUMBER_MAX}: {member!r:.200}"
                )
        return configuration


@dataclass(frozen=True, slots=True)
class AddLearner:
    """A membership change that adds a learner, which receives the log but does not vote."""

    member: Member
    """The member to add. If `member.promote` is True, it becomes a voter once it has caught up."""


@dataclass(frozen=True, slots=True)
class PromoteLearner:
    """A membership change that makes a learner a voter. It is refused until the learner has caught up."""

    name: NodeId
    """The name of the learner."""


@dataclass(frozen=True, slots=True)
class RemoveMember:
    """A membership change that removes a voter or a learner. A leader that removes itself remains the leader until the change commits."""

    name: NodeId
    """The name of the member."""


@dataclass(frozen=True, slots=True)
class MoveMember:
    """A membership change that updates the addresses of a member. The member keeps its disk, its numeric ID and its voting status."""

    name: NodeId
    """The name of the member."""
    peer_address: str = ""
    """The new peer address as "host:port", or an empty string to keep the current one."""
    client_address: str = ""
    """The new client address as "host:port", or an empty string to keep the current one."""


RETIRED = "!"
"""The suffix of a retired storage ID. No process has such an ID."""


@dataclass(frozen=True, slots=True)
class RetireStorage:
    """A membership change that takes the vote of a member that has lost writes. The member waits as a learner for `AddLearner` to give it
    a new storage ID, and `Member.promote` records whether it should then vote again. Only nodes make this change.
    """

    name: NodeId
    """The name of the member."""


@dataclass(frozen=True, slots=True)
class ForcePrimary:
    """A change that makes a node the primary, even if acknowledged writes are lost as a result. Only log shipping supports it."""

    name: NodeId
    """The name of the node to promote. Only that node can carry out the change."""


MembershipChange = AddLearner | PromoteLearner | RemoveMember | MoveMember | RetireStorage | ForcePrimary
"""Any change to the membership of a group."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The metadata of a durable snapshot of a state machine. The runtime stores the contents, and cores never see them."""

    id: str
    """The identifier under which the runtime stores the snapshot."""
    index: int
    """The index of the last entry that the snapshot includes."""
    term: int
    """The term of the last entry that the snapshot includes."""
    configuration: Configuration
    """The configuration as of the last entry that the snapshot includes."""
    size: int = 0
    """The size of the snapshot's data, in bytes."""
    checksum: int = 0
    """The checksum of the snapshot's data."""


NOTHING = Snapshot("", 0, 0, Configuration())
"""The empty snapshot. Writing it to a log discards the previous snapshot, so the log starts again at index 1 with an empty
state machine.
"""
