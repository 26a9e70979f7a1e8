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

    harness: Harness
    home: Node
    request: Request | None = None
    begun_ns: int = 0
    took_ns: list[int] = field(default_factory=list)

    def begin(self) -> None:
        self.begun_ns = self.harness.now
        self.request = self.harness.submit(self.home)

    def poll(self) -> None:
        """Sends the next request if the response has arrived."""
        request = self.request
        if request is None or request.outcome is None:
            return
        if request.done:
            self.took_ns.append(self.harness.now - self.begun_ns)
            self.begin()
        else:
            self.request = None
            asked = self.home if request.leader is None else self.harness.nodes[request.leader]
            self.harness.schedule.after(REDIRECT_DELAYS * self.harness.latencies.message_ns, self._retry, asked)

    def _retry(self, asked: Node) -> None:
        self.request = self.harness.submit(asked)


def write_at_all_nodes(engine: Engine, options: object, size: MessageSize, seed: int, nodes: int = 3) -> tuple[float, float]:
    """Returns (writes per second, 99th percentile latency in ms) for WRITERS clients spread evenly over the nodes."""
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=Latencies())
    harness.boot()
    harness.advance(SECOND)
    homes = list(harness.nodes.values())
    writers = [Writer(harness, homes[number % nodes]) for number in range(WRITERS)]
    for writer in writers:
        writer.begin()
    ends_ns = harness.now + DURATION_NS
    while harness.now < ends_ns:
        harness.step()
        for writer in writers:
            writer.poll()
    took_ns = [took for writer in writers for took in writer.took_ns]
    return len(took_ns) * SECOND / DURATION_NS, quantile(took_ns, 0.99) / MILLISECOND
