"""TCP between simulated machines, built on the simulator's frame-based network.

Depending on a link's settings, frames can be lost, duplicated or reordered, but streams are reliable. A lost frame delays the stream by a
retransmission timeout. During a partition nothing arrives, and eventually one end reaches its socket timeout.
"""

import asyncio
from collections.abc import Callable
from errno import EADDRINUSE
from itertools import count
from random import Random
from socket import AF_INET, SOCK_STREAM

from quorate.cluster.wire.tcp import Address
from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.world.network import Network
from quorate.testkit.engine_simulator.world.policy import PPM, Rule
from quorate.testkit.node_simulator.connection import RESET, SYN, Segment, StreamEnd
from quorate.testkit.node_simulator.loop import Factory, Process, SimulatedLoop

# The maximum size of a segment. Writes are sometimes split into smaller segments, to check that readers do not rely on receiving whole
# messages.
SEGMENT_BYTES_MAX = 64 << 10
CUT_PPM = 20_000
OnDelivery = Callable[[NodeId, NodeId, Segment], None]
"""A callback that records each delivered (source, destination, segment) in the trace."""


async def resolve(host: str, port: int) -> list[Address]:
    """Resolves a host. In the simulation, a machine's name is also its address."""
    return [(AF_INET, SOCK_STREAM, 0, "", (host, port))]


class SimulatedServer:
    """A listening port."""

    def __init__(self, streams: SimulatedStreams, process: Process, port: int, factory: Factory) -> None:
        self.process = process
        self.factory = factory
        self._streams = streams
        self._place = (process.name, port)
        self.sockets = ()

    def close(self) -> None:
        if self._streams.servers.get(self._place) is self:
            del self._streams.servers[self._place]


class SimulatedStreams:
    """The TCP stacks of all machines."""

    def __init__(self, seed: int, loop: SimulatedLoop, rule: Rule, on_delivery: OnDelivery) -> None:
        self.network = Network(seed, loop.schedule, self._arrive, rule)
        self.servers: dict[tuple[str, int], SimulatedServer] = {}
        self.ends: dict[tuple[str, int], StreamEnd] = {}
        self.powered_off: set[str] = set()
        """The machines without power, which neither receive nor respond. This set is never iterated, so its order does not matter."""
        self._loop = loop
        self._on_delivery = on_delivery
        self._rng = Random(f"{seed}/streams")
        self._ids = count(1)
        self.after = loop.schedule.after

    @property
    def now(self) -> int:
        return self._loop.schedule.now

    def cut(self, size: int) -> int:
        if size > 1 and self._rng.randrange(PPM) < CUT_PPM:
            return self._rng.randint(1, min(size, SEGMENT_BYTES_MAX) - 1)
        return min(size, SEGMENT_BYTES_MAX)

    def send(self, source: NodeId, destination: NodeId, segment: Segment) -> None:
        self.network.send(source, destination, segment)

    def _new_end(self, process: Process, remote: NodeId, port: int, id: int) -> StreamEnd:
        return StreamEnd(self, process, remote, port, id)

    async def connect(self, process: Process, factory: Factory, host: str, port: int) -> tuple[StreamEnd, asyncio.BaseProtocol]:
        end = self._new_end(process, host, port, next(self._ids))
        self.ends[process.name, end.id] = end
        connected = end.connected = self._loop.create_future()
        end.connect()
        try:
            await connected
        except BaseException:
            end.connected = None
            end.abort()
            raise
        protocol = factory()
        assert isinstance(protocol, asyncio.Protocol), protocol
        end.begin(protocol)
        return end, protocol

    def listen(self, process: Process, factory: Factory, host: str, port: int) -> SimulatedServer:
        if (process.name, port) in self.servers:
            raise OSError(EADDRINUSE, f"port {port} of {process.name} is in use")
        server = self.servers[process.name, port] = SimulatedServer(self, process, port, factory)
        return server

    def _arrive(self, source: NodeId, destination: NodeId, message: Message) -> None:
        assert isinstance(message, Segment), message
        self._on_delivery(source, destination, message)
        if destination in self.powered_off:
            return
        end = self.ends.get((destination, message.id))
        if end is not None:
            end.receive(message)
        elif message.kind == SYN and (server := self.servers.get((destination, message.port))) is not None:
            self._accept(server, source, message)
        elif message.kind != RESET:
            # The segment is for a connection from before a crash, or for a port that has no listener.
            self.send(destination, source, Segment(RESET, message.id))

    def _accept(self, server: SimulatedServer, source: NodeId, syn: Segment) -> None:
        end = self._new_end(server.process, source, syn.port, syn.id)
        self.ends[server.process.name, syn.id] = end
        end.receive(syn)
        server.process.call(self._begin, end, server)

    def _begin(self, end: StreamEnd, server: SimulatedServer) -> None:
        if not end.is_closing():
            protocol = server.factory()
            assert isinstance(protocol, asyncio.Protocol), protocol
            end.begin(protocol)

    def reset(self, one: NodeId, other: NodeId) -> None:
        """Resets all connections between two machines and notifies both ends."""
        for end in [end for end in self.ends.values() if (end.process.name, end.remote) in ((one, other), (other, one))]:
            end.lose(ConnectionResetError("connection reset by the network"))

    def died(self, process: Process, *, power_loss: bool) -> None:
        """Handles the exit of a killed process. The kernel resets the process's connections, unless the whole machine lost power."""
        for place in [place for place, server in self.servers.items() if server.process is process]:
            del self.servers[place]
        for end in [end for end in self.ends.values() if end.process is process]:
            if power_loss:
                end._forget()
            else:
                end.abort()
        if power_loss:
            self.powered_off.add(process.name)
