"""Connects the application's clients to a test's node over socket pairs, whatever their endpoints and credentials."""

import asyncio
import socket
from collections.abc import Iterable
from concurrent.futures import Future
from functools import cache

from quorate import isolation
from quorate.cluster.client.client import Client
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Network
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.sync.bridge.runtime import Runtime, current_runtime
from quorate.testing.application import adopt_running_loop, disconnect, submit
from quorate.testing.node import PrivateNode
from quorate.transactions.model.commands import Identify
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.log import CALL_TIMEOUT_S
from quorate.transactions.model.records import GROUP, pack
from quorate.transactions.model.resources import TOPICS

COORDINATOR_ID = "7e577e577e577e57"
"""The id of every test's coordinator. A database accepts only one coordinator, and a test database outlives many clusters."""
START_S_MAX = 30.0
"""The time limit of a node's start, which normally takes milliseconds."""


async def start_node(groups: Iterable[str]) -> PrivateNode:
    """Starts a node that hosts the given groups and those of the existing clients, and waits until it leads all of them."""
    names = {*groups, *(name for client in isolation.tracked(Client) for name in list(client._groups))}
    private = PrivateNode(sorted(name for name in names - {DEFAULT_GROUP} if not name.startswith(OWN_GROUP)))
    node = await private.started()
    async with asyncio.timeout(START_S_MAX):
        while not ({GROUP, TOPICS} <= node.groups.keys() and all(replica.serving for replica in node.replicas)):
            for replica in list(node.replicas):
                replica.check_deadlines()  # The node's timer would do this only after a tenth of a second.
            await asyncio.sleep(0)
    await node.replica(GROUP).propose(stamped(node.unix_ms(), pack(Identify(COORDINATOR_ID).row)), timeout=CALL_TIMEOUT_S)
    return private


async def connect(private: PrivateNode, network: Network, connection: Connection) -> None:
    """Opens a connection to a running node. This function runs on the client's loop."""
    loop = asyncio.get_running_loop()
    adopt_running_loop()
    client_end, node_end = socket.socketpair()
    submit(private.attach(node_end))
    await loop.create_connection(lambda: connection, sock=client_end)
    if loop is not current_runtime().loop:
        network.tasks.start(_disconnect_with_loop(network))


async def _disconnect_with_loop(network: Network) -> None:
    """Disconnects a client when the test's loop cancels its remaining tasks. A socket that outlives its loop causes a ResourceWarning."""
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        for client in isolation.tracked(Client):
            if client._network is network and not network.is_closed:
                disconnect(client)
        raise


async def connect_between_tests(network: Network, connection: Connection) -> None:
    """Opens a connection to the node that serves imports and shared fixtures. No test sees its data."""
    await connect(await asyncio.shield(asyncio.wrap_future(_spare_node(current_runtime()))), network, connection)


@cache
def _spare_node(runtime: Runtime) -> Future[PrivateNode]:
    return submit(start_node(()))
