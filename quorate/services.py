"""The building blocks for writing a custom service. See docs/internals/writing-a-service.md."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

lazy from typer import Context

from quorate.cluster.http.samples import Distribution, Sample
from quorate.cluster.node.services import HostingNode, Service, ServicePort, StatusLine
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ADMINISTRATOR, ANY_USER, ANYBODY, OPERATOR, Permission, Verb, audited
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.core import Clock, Entry, MemoryUse, StateMachine
lazy from quorate.cli.invocation import Invocation
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.replica.replica import Replica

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
    "ReplicaState",
    "Sample",
    "ServerConnection",
    "Service",
    "ServicePort",
    "StateMachine",
    "StatusLine",
    "Verb",
    "audited",
    "with_client",
]


def with_client[T](context: Context, work: Callable[[Client], Awaitable[T]], *, timeout: float = 5.0) -> T:
    """Runs a coroutine function with a connected client, on behalf of a subcommand of `quorate`.

    The client connects to the cluster and group that the command line selects, and is closed afterwards. If connecting or `work` raises a
    `QuorateError`, the command prints the error and exits with the matching exit code.

    Args:
        context: The Typer context of the subcommand.
        work: A coroutine function that receives the client.
        timeout: The default timeout of each client operation, in seconds.

    Returns:
        The return value of `work`.
    """
    invocation: Invocation = context.obj
    return replace(invocation, timeout=timeout).with_client(work)
