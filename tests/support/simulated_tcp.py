"""Two simulated machines with a TCP listener, for tests of the simulated network itself."""

import asyncio
from random import Random

from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule
from quorate.testkit.node_simulator.connection import StreamEnd
from quorate.testkit.node_simulator.loop import Process, SimulatedLoop
from quorate.testkit.node_simulator.packets.paths import Paths
from quorate.testkit.node_simulator.packets.streams import PacketStreams
from quorate.testkit.node_simulator.streams import SimulatedServer, SimulatedStreams

QUIET = Rule(delay_ns=MILLISECOND)
BOTH = [("a", "b"), ("b", "a")]


class RecordingProtocol(asyncio.Protocol):
    """A protocol that records its callbacks."""

    def __init__(self) -> None:
        self.data = b""
        self.lost: list[Exception | None] = []
        self.is_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, StreamEnd)
        self.end = transport

    def data_received(self, data: bytes) -> None:
        self.data += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.append(exc)

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False


class World:
    """Machines "a" and "b"; "b" listens on port 1. A send buffer size selects the packet-level model."""

    def __init__(self, rule: Rule = QUIET, seed: int = 1, *, send_buffer_bytes: int = 0) -> None:
        self.loop = SimulatedLoop(Schedule(Random(seed)))  # type: ignore[abstract]
        network = seed, self.loop, rule, lambda source, destination, segment: None
        self.streams = PacketStreams(*network, send_buffer_bytes) if send_buffer_bytes else SimulatedStreams(*network)
        self.loop.streams = self.streams
        self.a, self.b = self.loop.process("a"), self.loop.process("b")
        self.accepted: list[RecordingProtocol] = []
        self.listen()

    @property
    def paths(self) -> Paths:
        assert isinstance(self.streams, PacketStreams)
        return self.streams.paths

    def listen(self) -> None:
        def accept() -> RecordingProtocol:
            self.accepted.append(RecordingProtocol())
            return self.accepted[-1]

        async def listen() -> SimulatedServer:
            server = await self.loop.create_server(accept, "b", 1)
            assert isinstance(server, SimulatedServer)
            return server

        self.b.spawn(listen())
        self.wait(0)

    def dial(self, process: Process | None = None, port: int = 1) -> asyncio.Task[RecordingProtocol]:
        async def dial() -> RecordingProtocol:
            _, protocol = await self.loop.create_connection(RecordingProtocol, "b", port)
            assert isinstance(protocol, RecordingProtocol)
            return protocol

        return (process or self.a).spawn(dial())

    def connected(self) -> tuple[RecordingProtocol, RecordingProtocol]:
        task = self.dial()
        self.wait(10)
        return task.result(), self.accepted[-1]

    def wait(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))
