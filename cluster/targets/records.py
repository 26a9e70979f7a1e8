"""The values and errors that all kinds of target share."""

from enum import Enum
from typing import Literal, NamedTuple

from quorate.errors import QuorateError


class LocalError(QuorateError):
    """An operation on a cluster's processes or files failed."""


class NotReady(LocalError):
    """A node exited or did not become ready in time. The other nodes were left running."""


class Capability(Enum):
    """A feature that a fault or a workload needs, and that a target may lack."""

    PROXY = "a fault proxy"
    CLIENT_PROXY = "a fault proxy between the clients and the nodes"
    PROCESSES = "control of the nodes' processes"
    FILES = "access to the nodes' directories"
    MEMBERS = "control of the membership"
    DEVICES = "the settings faults.files and faults.admin"
    ETCD = "an address of etcd's API"


class Process(NamedTuple):
    """The most recently started process of a node."""

    state: Literal["running", "paused", "down", "unknown"]
    """The state is `unknown` if the node does not respond and the target cannot see its process."""
    identity: str = ""
    """An opaque value that changes whenever the node is started. It is empty if no process is known."""

    @property
    def is_alive(self) -> bool:
        """True if the process is known to be running or paused."""
        return self.state in ("running", "paused")
