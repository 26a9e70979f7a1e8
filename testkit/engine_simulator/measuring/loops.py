"""Measures the write throughput of closed-loop clients that are spread over all nodes."""

from dataclasses import dataclass, field

from quorate.quantiles import quantile
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.measuring.commits import REDIRECT_DELAYS
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies, MessageSize, Request
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

WRITERS = 16
DURATION_NS = SECOND


@dataclass(slots=True)
class Writer:
    """A closed-loop client. It sends each write to its own node first and follows any redirect to the leader."""

    rig: Harness
    home: Node
    request: Request | None = None
    begun_ns: int = 0
    took_ns: list[int] = field(default_factory=list)

    def begin(self) -> None:
        self.begun_ns = self.rig.now
        self.request = self.rig.ask(self.home)

    def look(self) -> None:
        """Sends the next request if the response has arrived."""
        request = self.request
        if request is None or request.outcome is None:
            return
        if request.done:
            self.took_ns.append(self.rig.now - self.begun_ns)
            self.begin()
        else:
            self.request = None
            asked = self.home if request.leader is None else self.rig.nodes[request.leader]
            self.rig.schedule.after(REDIRECT_DELAYS * self.rig.physics.message_ns, self._again, asked)

    def _again(self, asked: Node) -> None:
        self.request = self.rig.ask(asked)


def write_at_all_nodes(engine: Engine, options: object, size: MessageSize, seed: int, nodes: int = 3) -> tuple[float, float]:
    """Returns (writes per second, 99th percentile latency in ms) for WRITERS clients spread evenly over the nodes."""
    rig = Harness(engine, options, size, seed, nodes=nodes, physics=Latencies())
    rig.boot()
    rig.rest(SECOND)
    homes = list(rig.nodes.values())
    writers = [Writer(rig, homes[number % nodes]) for number in range(WRITERS)]
    for writer in writers:
        writer.begin()
    ends_ns = rig.now + DURATION_NS
    while rig.now < ends_ns:
        rig.step()
        for writer in writers:
            writer.look()
    took_ns = [took for writer in writers for took in writer.took_ns]
    return len(took_ns) * SECOND / DURATION_NS, quantile(took_ns, 0.99) / MILLISECOND
