"""The two messages that open a peer connection, in each version of the protocol that this release speaks.

The rule: a hello gives a range of versions, and the highest common one is spoken. Later versions only append fields, and a reader ignores
those that it does not know. Version 5 knows no range and takes exactly its own fields: a node of it refuses any other hello, naming its
version, and is then dialled again in that.
"""

import dataclasses
import re
from dataclasses import dataclass
from typing import TypeVar, get_origin

from quorate.errors import ProtocolError, QuorateError
from quorate.protocols.core import NodeId

PROTOCOL_VERSION = 6
"""2: a hello names the engine. 3: it claims a configuration for each group, and heartbeats of many groups are one frame. 4: it says in
which term that was proposed. 5: logs have versions of their commands. 6: a range of versions, the cluster id, the client address. A release
that raises COMMANDS_VERSION (cluster/replicated_log.py) raises this too: by it the leader knows who could read such a log."""
OLDER_PROTOCOL_VERSION = 5
"""That of the release before this one, which is spoken until the upgrade is finished (upgrade.py)."""

ANY_NODE = ""
"""As a destination: the caller only asks who is there."""


@dataclass(frozen=True, slots=True)
class Hello:
    """How a node introduces itself on a peer connection. Version 5 lacks the fields that have defaults."""

    protocol: int
    """The newest version that the source speaks."""
    cluster: str
    source: NodeId
    destination: NodeId
    incarnation: int
    storage: str
    claim: list[int]
    """Place (term, index) of the newest configuration, if that names the source with this storage; else empty."""
    address: str
    """Where the source listens for peers: answers go there, even from one who does not know the source yet."""
    engine: str
    """The consensus engine of its groups. Two engines in one group would not understand each other, and say nothing."""
    group_claims: dict[str, list[int]]
    """`claim` for each of its groups but the default one, where it is not empty."""
    oldest_protocol: int = 0
    """0: it speaks `protocol` alone."""
    cluster_id: str = ""
    """Empty while the source does not know it."""
    client_address: str = ""
    """Given, the source's addresses take the place of the recorded ones (addresses.py)."""
    quota_bytes: int = 0
    """The source's own storage quota; 0 if it has none, or if its release does not send this field."""

    @property
    def protocols(self) -> range:
        return range(self.oldest_protocol or self.protocol, self.protocol + 1)

    @property
    def is_sound(self) -> bool:
        """Whether its claims are places."""
        claims = (self.claim, *self.group_claims.values())
        return all(type(claim) is list and [type(part) for part in claim] in ([], [int, int]) for claim in claims)


@dataclass(frozen=True, slots=True)
class Welcome:
    """The answer: who is there, and how the cluster began, where it has. Version 5 lacks the fields that have defaults."""

    storage: str
    bootstrap: bytes
    """Configuration.encode() of the initial configuration; empty while this node has none."""
    member: bool
    """Whether the answering node takes part in a cluster."""
    protocol: int = OLDER_PROTOCOL_VERSION
    """The version of this connection."""
    oldest_protocol: int = OLDER_PROTOCOL_VERSION
    cluster_id: str = ""
    node: NodeId = ""
    address: str = ""
    client_address: str = ""
    connected: dict[NodeId, str] = dataclasses.field(default_factory=dict)
    """The addresses that the answering node's peers have announced. Nodes that moved at the same time find each other through them."""


T = TypeVar("T", Hello, Welcome)


def to_row(message: Hello | Welcome) -> list[object]:
    """The fields that its version has."""
    is_older = message.protocol == OLDER_PROTOCOL_VERSION
    return [getattr(message, field.name) for field in dataclasses.fields(message) if not is_older or _is_required(field)]


def from_row(kind: type[T], row: list[object]) -> T:
    """ProtocolError if a field is missing or of another type."""
    fields = dataclasses.fields(kind)
    is_whole = not any(map(_is_required, fields[len(row) :]))
    if not is_whole or any(type(value) is not (get_origin(field.type) or field.type) for field, value in zip(fields, row)):
        raise ProtocolError(f"not a {kind.__name__.lower()}: {row!r:.100}")
    return kind(*row[: len(fields)])  # type: ignore[arg-type]  # each was checked against its field just now


def _is_required(field: dataclasses.Field[object]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def demands_older(refusal: QuorateError) -> bool:
    """Whether this is how a node of version 5 answers a later hello. Its words are all that says so."""
    return re.match(rf"the caller speaks peer protocol \d+, \S+ speaks {OLDER_PROTOCOL_VERSION}:", refusal.message) is not None
