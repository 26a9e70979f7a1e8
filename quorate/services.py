"""What a service of one's own is made of: see docs/internals/writing-a-service.md."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from quorate import _renamed
from quorate.cluster.http.samples import Distribution, Sample
from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.wire.needs import ADMINISTRATOR, ANY_USER, ANYBODY, OPERATOR, Permission, Verb, audited
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.protocols.core import Clock, Entry, MemoryUse, StateMachine

if TYPE_CHECKING:
    from typer import Context

    from quorate.cli.invocation import Invocation
    from quorate.cluster.client import Client
    from quorate.cluster.replica.replica import Replica

__all__ = [
    "ADMINISTRATOR",
    "ANYBODY",
    "ANY_USER",
    "OPERATOR",
    "Clock",
    "Distribution",
    "Entry",
    "HostingNode",
    "MemoryUse",
    "Method",
    "Permission",
    "Replica",
    "Sample",
    "ServerConnection",
    "Service",
    "StateMachine",
    "Verb",
    "audited",
    "with_client",
]

T = TypeVar("T")


def with_client(context: "Context", work: "Callable[[Client], Awaitable[T]]", *, timeout: float = 5.0) -> T:
    """For a sub-command of `quorate`: connect to the cluster and group that the command line means, do the work, give its result."""
    invocation: Invocation = context.obj
    return replace(invocation, timeout=timeout).with_client(work)


if not TYPE_CHECKING:  # to a type checker a module with __getattr__ has every name, also a mistyped one

    def __getattr__(name: str) -> object:
        """Replica is wanted for annotations, and takes long to import: commands of services do without."""
        if name != "Replica":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from quorate.cluster.replica.replica import Replica

        return Replica

    __getattr__, __all__ = _renamed.with_old_exports(__name__, __all__, __getattr__)
