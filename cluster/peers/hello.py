"""The two messages that open a peer connection, in each protocol version that this release supports.

A hello offers a range of versions, and the highest common version is used. Later versions only append fields, and a reader ignores unknown
fields. Version 5 has no ranges and accepts exactly its own fields. A version 5 node rejects any other hello with an error that names its
version, and is then dialed again with that version.
"""

import dataclasses
import re
from dataclasses import dataclass
from typing import TypeVar, get_origin

from quorate.errors import ProtocolError, QuorateError
from quorate.protocols.core import NodeId

PROTOCOL_VERSION = 6
"""The version of the peer protocol.

- 2: A hello names the engine.
- 3: A hello claims a configuration for each group, and heartbeats are coalesced.
- 4: A claim includes the term in which the configuration was proposed.
- 5: Logs have command versions.
- 6: A hello has a range of versions, the cluster id and the client address.

A release that raises COMMANDS_VERSION (cluster/replicated_log.py) must raise this version too, because the leader uses it to determine
which members can read such a log.
"""
OLDER_PROTOCOL_VERSION = 5
"""The protocol version of the previous release, which is supported until the upgrade is finished (upgrade.py)."""

ANY_NODE = ""
"""The destination of a hello that only asks which node is at an address."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The message with which a node introduces itself on a peer connection. Version 5 lacks the fields that have defaults."""

    protocol: int
    """The newest protocol version that the source supports."""
    cluster: str
    source: NodeId
    destination: NodeId
    incarnation: int
    storage: str
    claim: list[int]
    """The (term, index) of the newest configuration if it lists the source with this storage id, and an empty list otherwise."""
    address: str
    """The peer address of the source. Responses are sent there, even by a node that does not know the source yet."""
    engine: str
    """The consensus engine of the source. Different engines in one group would silently ignore each other's messages."""
    group_claims: dict[str, list[int]]
    """The non-empty `claim` of each group other than the default group."""
    oldest_protocol: int = 0
    """The oldest protocol version that the source supports, or 0 if it supports only `protocol`."""
    cluster_id: str = ""
    """The cluster id, or an empty string if the source does not know it yet."""
    client_address: str = ""
    """The client address of the source. If it is set, the source's addresses replace the recorded ones (addresses.py)."""
    quota_bytes: int = 0
    """The source's own storage quota, or 0 if it has none or its release does not send this field."""

    @property
    def protocols(self) -> range:
        return range(self.oldest_protocol or self.protocol, self.protocol + 1)

    @property
    def has_valid_claims(self) -> bool:
        """True if every claim is either empty or a (term, index) pair."""
        claims = (self.claim, *self.group_claims.values())
        return all(type(claim) is list and [type(part) for part in claim] in ([], [int, int]) for claim in claims)


@dataclass(frozen=True, slots=True)
class Welcome:
    """The response to a hello, with the node's identity and initial configuration. Version 5 lacks the fields that have defaults."""

    storage: str
    bootstrap: bytes
    """The encoded initial configuration. It is empty if this node has none."""
    member: bool
    """True if the responding node is a member of a cluster."""
    protocol: int = OLDER_PROTOCOL_VERSION
    """The protocol version of this connection."""
    oldest_protocol: int = OLDER_PROTOCOL_VERSION
    cluster_id: str = ""
    node: NodeId = ""
    address: str = ""
    client_address: str = ""
    connected: dict[NodeId, str] = dataclasses.field(default_factory=dict)
    """The addresses that the responding node's peers have announced. Nodes that moved at the same time use them to find each other."""


T = TypeVar("T", Hello, Welcome)


def to_row(message: Hello | Welcome) -> list[object]:
    """Returns the fields of the message that exist in its protocol version."""
    is_older = message.protocol == OLDER_PROTOCOL_VERSION
    return [getattr(message, field.name) for field in dataclasses.fields(message) if not is_older or _is_required(field)]


def from_row(kind: type[T], row: list[object]) -> T:
    """Decodes a hello or a welcome. Raises ProtocolError if a field is missing or has the wrong type."""
    fields = dataclasses.fields(kind)
    is_whole = not any(map(_is_required, fields[len(row) :]))
    if not is_whole or any(type(value) is not (get_origin(field.type) or field.type) for field, value in zip(fields, row)):
        raise ProtocolError(f"not a {kind.__name__.lower()}: {row!r:.100}")
    return kind(*row[: len(fields)])  # type: ignore[arg-type]  # the types were checked above


def _is_required(field: dataclasses.Field[object]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def requires_older_protocol(refusal: QuorateError) -> bool:
    """Returns whether this error is a version 5 node's response to a newer hello. Only the message text identifies it."""
    return re.match(rf"the caller speaks peer protocol \d+, \S+ speaks {OLDER_PROTOCOL_VERSION}:", refusal.message) is not None
