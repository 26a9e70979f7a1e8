"""A cancelled or failed connect leaves no task, connection or reference cycle behind."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Client, Unavailable, connect
from tests.support.cycles import no_reference_cycles
from tests.support.ports import reserved_address


async def test_a_cancelled_connect_leaves_nothing_behind() -> None:
    arrived = asyncio.Event()

    async def says_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        arrived.set()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(says_nothing, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    before = asyncio.all_tasks()
    connecting = asyncio.ensure_future(connect(f"127.0.0.1:{port}", timeout=30).__aenter__())
    await arrived.wait()
    connecting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await connecting
    serving = {task for task in asyncio.all_tasks() - before if "says_nothing" in repr(task)}

    assert set() == asyncio.all_tasks() - before - serving

    server.close()


async def test_refused_connections_leave_no_reference_cycles() -> None:
    client = Client([reserved_address()], timeout=0.3)
    with no_reference_cycles(), suppress(Unavailable):
        await client.get("key")
    await client.close()
