"""What everything above the runtime builds on: a replicated log, local (Replica) or remote (Client)."""

from collections.abc import AsyncIterator
from enum import IntEnum
from typing import NamedTuple, Protocol

from quorate.protocols.core import MembershipChange

DEFAULT_GROUP = "default"
"""The group that serves where no other is named, and that defines who belongs to the cluster. Its leader is "the leader"."""

OWN_GROUP = "_"
"""With it begin the names of groups that services bring; configurations cannot name such a group."""

ACCESS_GROUP = "_access"
"""Holds users and roles."""

BUILT_IN_GROUPS = (ACCESS_GROUP, "_topics", "_transactions")
"""The groups of Quorate's own services. Other groups that begin with OWN_GROUP belong to services of other packages."""

COMMANDS_VERSION = 2
"""Names the replicated commands of this release: those of the key-value service, and the envelopes of replica/group_machine.py. A release
that adds commands or groups, or changes what a command does, raises it together with PROTOCOL_VERSION (peers/hello.py). 0 stands for the
releases without versions."""

OLDER_COMMANDS_VERSION = 1
OLDER_OWN_GROUPS = ("_topics", "_transactions")
"""What the release before this one knows: no log goes beyond it until the upgrade is finished (node/upgrade.py)."""

COMMAND_BYTES_MAX = 2 * 1_048_576
"""The largest command: a value of the key-value service and everything around it, well below the wire's frame limit."""


class Consistency(IntEnum):
    """What a read promises. The number goes on the wire."""

    LINEARIZABLE = 0
    """Sees every write that was acknowledged before the read began. Any node answers, after a read barrier."""
    LEADER = 1
    """The same, answered by the leader from its lease without asking the others; relies on bounded clock drift."""
    LOCAL = 2
    """Whatever the asked node has applied, with its revision; may be stale."""


class Leadership(NamedTuple):
    """Whether the node asked leads, and under which term."""

    term: int
    is_leader: bool


class ReplicatedLog(Protocol):
    """Commands in one order on every member. Timeouts are in seconds; errors are `QuorateError`s, `definite` or not."""

    async def propose(self, command: bytes, *, timeout: float) -> bytes: ...

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE) -> bytes: ...

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None: ...

    def leadership(self) -> AsyncIterator[Leadership]: ...
