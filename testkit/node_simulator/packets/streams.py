"""The TCP stacks of all machines in the packet-level model."""

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.node_simulator.connection import Segment
from quorate.testkit.node_simulator.loop import Process, SimulatedLoop
from quorate.testkit.node_simulator.packets.paths import Paths
from quorate.testkit.node_simulator.packets.sender import PacketEnd
from quorate.testkit.node_simulator.streams import OnDelivery, SimulatedStreams


class PacketStreams(SimulatedStreams):
    """Connects `PacketEnd`s through `Paths`. The frame-based network only holds the `Rule` of each pair and counts the packets."""

    def __init__(self, seed: int, loop: SimulatedLoop, rule: Rule, on_delivery: OnDelivery, send_buffer_bytes: int) -> None:
        super().__init__(seed, loop, rule, on_delivery)
        self.paths = Paths(seed, loop.schedule, self.network, self._arrive)
        self._send_buffer_bytes = send_buffer_bytes

    def send(self, source: NodeId, destination: NodeId, segment: Segment) -> None:
        self.paths.send(source, destination, segment)

    def _new_end(self, process: Process, remote: NodeId, port: int, id: int) -> PacketEnd:
        return PacketEnd(self, process, remote, port, id, self.paths, self._send_buffer_bytes)
