"""The replicated log interface that all higher layers build on. `Replica` implements the interface inside a node, and `Client` implements
it over the network.
"""

from collections.abc import AsyncIterator
from enum import IntEnum
from typing import NamedTuple, Protocol

from quorate.errors import BadRequest
from quorate.protocols.core import MembershipChange

DEFAULT_GROUP = "default"
"""The replication group that is used when no group is specified. This group defines the cluster's membership, and its leader is the
cluster's leader.
"""

OWN_GROUP = "_"
"""The name prefix of groups that belong to services. A configuration cannot declare a group with this prefix."""

ACCESS_GROUP = "_access"
"""The group that stores users and roles."""

BUILT_IN_GROUPS = (ACCESS_GROUP, "_topics", "_transactions")
"""The groups of Quorate's built-in services. Other groups with the OWN_GROUP prefix belong to third-party services."""


class Formats(NamedTuple):
    """The versions of the other formats that belong to one command version."""

    protocol: int
    """The oldest peer protocol whose nodes can apply the commands (peers/hello.py)."""
    directory: int
    """The format of a data directory whose logs are allowed to contain the commands (storage/metadata.py)."""


FORMATS = {
    1: Formats(protocol=5, directory=2),
    2: Formats(protocol=6, directory=3),
    3: Formats(protocol=7, directory=4),
    4: Formats(protocol=8, directory=5),
    5: Formats(protocol=9, directory=6),
    6: Formats(protocol=10, directory=7),
    7: Formats(protocol=11, directory=8),
}
"""Maps each command version to its formats. A command version covers the commands of the built-in state machines and the command wrappers
in replica/group_machine.py.

A release that adds commands or groups, or changes the effect of a command, must add a row in which all three versions are new.

- Version 0 represents the releases that predate versioning.
- Version 1 added transaction branches and the groups in `FIRST_OWN_GROUPS`.
- Version 2 added lease owners and all other service groups.
- Version 3 added batches, which hold several writes of one client in one log entry.
- Version 4 changed the effect of the commands of distributed transactions, and added lease checkpoints, merged entries and the eviction
  of stored results.
- Version 5 added long batches and durable sagas, and lets idle groups sleep.
- Version 6 added restarts, repeated signals, handled failures and concurrency limits to durable sagas.
- Version 7 changed how the coordinator and the topics tell a repeated request from a new one, and how signals reach durable sagas. It
  also lets the etcd port hide the keys of the primitives, and the nodes choose the jobs of a work queue.
"""

COMMANDS_VERSION = max(FORMATS)
"""The command version of this release. A cluster keeps its earlier version until the rolling upgrade is finished (node/upgrade.py).

A feature must compare the log's version with the version that introduced the feature, never with this constant.
"""

OLDEST_RELEASE, OLDEST_PROTOCOL_VERSION = "0.6.0", 10
"""The oldest release whose nodes and clients work with this one, and its protocol version. Stored data of every release stays readable."""
WAY_FORWARD = f"upgrade to {OLDEST_RELEASE} first, one node at a time, or stop all nodes and start them with this release"

FIRST_COMMANDS_VERSION = 1
"""The command version of a cluster that has never finished an upgrade, and of a node that has not learned its cluster's version yet."""

REBUILD_COMMANDS_VERSION = 4
"""The command version from which a member that has lost its data is rebuilt automatically (node/repair.py)."""

FIRST_OWN_GROUPS = ("_topics", "_transactions")
"""The service groups that every cluster has, regardless of its command version and its settings."""

COMMAND_BYTES_MAX = 2 * 1_048_576
"""The maximum size of a command. It is large enough for a put of the largest allowed value plus the session header, and is well below the
frame size limit.
"""


def client_is_too_old() -> BadRequest:
    """Returns the refusal of a request in a form that only clients before `OLDEST_RELEASE` send."""
    return BadRequest(f"this client is older than Quorate {OLDEST_RELEASE}, which the cluster requires; upgrade the client's program")


class Consistency(IntEnum):
    """The consistency level of a read."""

    LINEARIZABLE = 0
    """The read sees every write that was acknowledged before it started. Any node can serve it after passing a read barrier."""
    LEADER = 1
    """The leader serves the read under its lease without contacting the other nodes. The read is linearizable if clock drift is bounded."""
    LOCAL = 2
    """The queried node serves the read from its local state. The result can be stale, and it includes that node's current revision."""


class Leadership(NamedTuple):
    """The leadership state of a node in one term."""

    term: int
    """The term."""
    is_leader: bool
    """True if the node is the leader in this term. It is always false for a client."""


class ReplicatedLog(Protocol):
    """A log that applies commands in the same order on every member. `Client` and `Replica` implement this protocol.

    Failures raise a `QuorateError`. If its `definite` attribute is false, the operation may still take effect.
    """

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        """Proposes a command and waits until it is applied.

        Args:
            command: The encoded command.
            timeout: The timeout in seconds.

        Returns:
            The result that the state machine returned.
        """

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE) -> bytes:
        """Runs a read-only query on the state machine.

        Args:
            query: The encoded query.
            timeout: The timeout in seconds.
            consistency: The consistency level of the read.

        Returns:
            The result that the state machine returned.
        """

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None:
        """Makes one membership change and waits until it takes effect.

        Args:
            change: The membership change.
            timeout: The timeout in seconds.

        Raises:
            ChangeRefused: The change was rejected.
        """

    def leadership(self) -> AsyncIterator[Leadership]:
        """Returns an asynchronous iterator that yields the current leadership state and then each change."""


def version_of_group(group: str) -> int:
    """Returns the command version from which a service group can be created."""
    return FIRST_COMMANDS_VERSION if group in FIRST_OWN_GROUPS else 2
