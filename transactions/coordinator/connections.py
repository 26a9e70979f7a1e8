"""What a node itself uses for requests that reach it over HTTP: the coordinator's log, through whichever node leads, and the services that
it calls. Both are opened when they are first wanted, and closed when the node stops."""

import asyncio
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager

from quorate.cluster.client import Client
from quorate.cluster.node.services import HostingNode
from quorate.cluster.security.tls.credentials import files_of
from quorate.errors import Unavailable
from quorate.transactions.administration import Administration
from quorate.transactions.coordinator.callbacks import Callbacks
from quorate.transactions.records import GROUP


class Connections:
    """Of one node."""

    def __init__(self, node: HostingNode, services: Mapping[str, str]) -> None:
        self._node = node
        self._services = services
        self._log: Administration | None = None
        self._callbacks: Callbacks | None = None

    def log(self) -> Administration:
        """Unavailable while this node does not know the cluster's members."""
        if self._log is None:
            members = self._node.replica(GROUP).core.configuration.members
            addresses = [member.client_address for member in members if member.client_address]
            if not addresses:
                raise Unavailable(f"{self._node.name} does not know the members of the cluster yet; ask again, or another node")
            client = Client(addresses, exactly_once=False, credentials=self._node.credentials)
            self._node.start(_held(client))
            self._log = Administration(client)
        return self._log

    def callbacks(self) -> Callbacks:
        if self._callbacks is None:
            self._callbacks = Callbacks(self._services, files_of(self._node.credentials))
            self._node.start(_held(self._callbacks))
        return self._callbacks


async def _held(connection: AbstractAsyncContextManager[object]) -> None:
    async with connection:
        await asyncio.Event().wait()
