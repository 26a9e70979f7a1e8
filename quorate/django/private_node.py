"""The single-node cluster that takes the place of the project's cluster while Django's tests run."""

import asyncio
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from secrets import token_hex
from tempfile import gettempdir

from quorate.cluster.client.client import TIMEOUT_S, Client
from quorate.cluster.client.connection import Connection
from quorate.cluster.embedded import EmbeddedClient
from quorate.cluster.wire.tcp import Address


class PrivateNode(EmbeddedClient):
    """An embedded node that starts on first use, like the client that it replaces. Closing it deletes its data."""

    def __init__(self) -> None:
        super().__init__(Path(gettempdir(), f"quorate-test-{token_hex(8)}"), timeout=TIMEOUT_S, exactly_once=True)
        self._starting: asyncio.Task[None] | None = None

    async def start(self, *, timeout: float | None = None) -> Client:
        return await Client.start(self, timeout=timeout)

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            self._starting = None
            shutil.rmtree(self._data, ignore_errors=True)

    async def _connect_pair(
        self, make_protocol: Callable[[], Connection], addresses: Sequence[Address]
    ) -> tuple[asyncio.Transport, Connection]:
        self._starting = self._starting or asyncio.create_task(self._start_node())
        await asyncio.shield(self._starting)  # On a slow machine, the connection attempt times out first, and is then repeated.
        return await super()._connect_pair(make_protocol, addresses)
