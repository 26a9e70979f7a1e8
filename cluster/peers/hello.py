"""Defines `Hello` and `Welcome`, the two messages that open a peer connection.

A `Hello` offers a range of versions, and the highest common version is used. Later versions only append fields, and a reader ignores
unknown fields.
"""

import dataclasses
from dataclasses import dataclass
from typing import get_origin

from quorate.cluster.replicated_log import COMMANDS_VERSION, FORMATS
from quorate.errors import ProtocolError
from quorate.protocols.core import NodeId

PROTOCOL_VERSION = FORMATS[COMMANDS_VERSION].protocol
"""The version of the peer protocol. Version 11 added `Welcome.declines_founding`, and stands for command version 7."""

ANY_NODE = ""
"""The `destination` of a `Hello` that is sent only to find out which node is at an address."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The message with which a node introduces itself on a peer connection. A field with a default value may be absent."""

    protocol: int
    """The newest protocol version that the sender supports."""
    cluster: str
    source: NodeId
    destination: NodeId
    incarnation: int
    storage: str
    claim: list[int]
    """The (term, index) of the sender's newest configuration.

    The list is empty unless that configuration lists the sender with its current storage id.
    """
    address: str
    """The peer address of the sender. The receiving node sends its responses to this address, even if it does not know the sender yet."""
    engine: str
    """The consensus engine of the sender. The receiver checks it, because nodes with different engines would silently ignore each other's
    messages.
    """
    group_claims: dict[str, list[int]]
    """The (term, index) of the sender's newest configuration in each group other than the default group.

    As with `claim`, a configuration counts only if it lists the sender with its current storage id. Other groups are omitted.
    """
    oldest_protocol: int = 0
    """The oldest protocol version that the sender supports, or 0 if the sender supports only the version in `protocol`."""
    cluster_id: str = ""
    """The cluster id, or an empty string if the sender does not know it yet."""
    client_address: str = ""
    """The client address of the sender. If it is set, the sender's addresses replace those recorded in the membership (addresses.py)."""
    quota_bytes: int = 0
    """The sender's own storage quota, or 0 if it has none."""
    history: bytes = b""
    """The encoded history of the sender's log (clone_detection.py). It is empty in a query, which is not followed by messages."""
    lease_ms: int = 0
    """The sender's `timing.lease_ms`."""
    priority: int = -1
    """The sender's top-level election `priority`."""

    @property
    def protocols(self) -> range:
        return range(self.oldest_protocol or self.protocol, self.protocol + 1)

    @property
    def has_valid_claims(self) -> bool:
        """True if `claim` and every value in `group_claims` is either empty or a (term, index) pair."""
        claims = (self.claim, *self.group_claims.values())
        return all(type(claim) is list and [type(part) for part in claim] in ([], [int, int]) for claim in claims)


@dataclass(frozen=True, slots=True)
class Welcome:
    """The response to `Hello`, which contains the responding node's identity and initial configuration."""

    storage: str
    bootstrap: bytes
    """The encoded initial configuration, or empty bytes if the responding node does not have it."""
    member: bool
    """True if the responding node is a member of a cluster."""
    protocol: int
    """The protocol version of this connection."""
    oldest_protocol: int
    cluster_id: str
    node: NodeId
    address: str
    client_address: str
    connected: dict[NodeId, str] = dataclasses.field(default_factory=dict)
    """The addresses that the responding node's peers have announced.

    Two nodes that changed their addresses at the same time use this field to find each other.
    """
    replaces: str = ""
    """In the leader's response to a suspended node, the storage id that the node may replace (node/suspension.py)."""
    declines_founding: bool = False
    """True if the responding node would not take part in a new cluster (bootstrap.py). Protocol 10 always appears to."""


def to_row(message: Hello | Welcome) -> list[object]:
    """Returns the message as a list of field values."""
    return [getattr(message, field.name) for field in dataclasses.fields(message)]


def from_row[T: (Hello, Welcome)](kind: type[T], row: list[object]) -> T:
    """Decodes a `Hello` or `Welcome` message. Raises `ProtocolError` if a field is missing or has the wrong type."""
    fields = dataclasses.fields(kind)
    is_whole = not any(map(_is_required, fields[len(row) :]))
    if not is_whole or any(type(value) is not (get_origin(field.type) or field.type) for field, value in zip(fields, row)):
        raise ProtocolError(f"not a valid {kind.__name__} message: {row!r:.100}")
    return kind(*row[: len(fields)])  # type: ignore[arg-type]  # the types were checked above


def _is_required(field: dataclasses.Field[object]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
