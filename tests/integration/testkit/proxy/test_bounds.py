"""The proxy's memory is bounded, however the two sides behave."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorate.clock import LoopTiming
from quorate.cluster.wire.stream import WRITE_HIGH_WATER
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.proxy import listener
from quorate.testkit.proxy.api.payloads import FaultPayload
from quorate.testkit.proxy.fault import Fault
from quorate.testkit.proxy.network import ProxyNetwork
from quorate.testkit.proxy.pipe import HELD_BYTES_MAX
from tests.integration.testkit.proxy.proxied import World, dial, hello
from tests.support.paths import ROOT
from tests.support.waiting import until

PIECE = bytes(1 << 18)
READ_AT_ONCE = 1 << 20
"""More than what one read of an event loop gives."""


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = await World().begin()
    yield made
    await made.end()


async def test_a_stalled_reader_blocks_the_writer_and_later_receives_everything() -> None:
    """1. The destination does not read, so the proxy stops reading, long before its delay buffer is full. 2. The writer blocks on its own
    full socket. 3. The destination reads, and everything arrives.
    """
    reading = asyncio.Event()
    received = 0

    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal received
        await reading.wait()
        while data := await reader.read(1 << 20):
            received += len(data)
        writer.close()

    server = await asyncio.start_server(read, "127.0.0.1", 0, limit=1 << 16)
    network = ProxyNetwork({}, LoopTiming())
    port = await network.add_raw("raw", "127.0.0.1:0", f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    _, writer = await dial(port.address)
    pipe_is_stopped = lambda: port.forward.pipes and port.forward.pipes[0]._stopped_reading  # noqa: E731
    sent = 0
    while not pipe_is_stopped() or writer.transport.get_write_buffer_size() < len(PIECE):
        writer.write(PIECE)
        sent += len(PIECE)
        await asyncio.sleep(0)
    assert port.forward.queued_bytes <= WRITE_HIGH_WATER + READ_AT_ONCE < HELD_BYTES_MAX
    reading.set()
    await until(lambda: received == sent)
    writer.close()
    await port.stop()
    server.close()


async def test_connections_that_a_cut_leaves_behind_are_bounded(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 5)
    await world.set("n1", "n2", Fault(Rule(cut=True)))
    port = world.proxy.ports["n1", "n2"]
    for accepted in range(20):
        _, writer = await dial(port.address, hello("n1", "n2"))
        await until(lambda accepted=accepted: port.accepted > accepted)
        writer.close()
    await until(lambda: len(port.relays) <= 5)

    assert port.accepted > 20


async def test_an_unreachable_destination_is_not_counted_as_an_injected_reset(world: World) -> None:
    await world.nodes["n3"].network.close()
    await until(lambda: world.proxy.ports["n1", "n3"].failed_dials)

    assert 0 == world.proxy.links["n1", "n3"].counts.resets


def test_the_documentation_names_every_field_of_a_fault() -> None:
    text = (ROOT / "docs/reference/fault-proxy-api.md").read_text("utf-8")
    table = text[text.index("| Field |") : text.index("### Link selectors")]

    assert [] == [name for name in FaultPayload.model_fields if f"`{name}`" not in table and name not in ("links", "shape")]
