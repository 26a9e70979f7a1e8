"""Measures the cost of a write or a read, and the traffic of an idle cluster."""

from collections import Counter
from dataclasses import dataclass
from statistics import median_low

from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.measuring.harness import COUNTABLE, Counts, Harness, Latencies, MeasurementError, MessageSize, Request
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND

SAMPLE_COUNT = 41
"""The number of requests that are measured. The number is odd so that the median is an actual measurement. Fewer than half of the requests
overlap with a heartbeat, so heartbeats do not affect the median.
"""
INTERVAL_NS = 25 * MILLISECOND
"""The interval between single requests. It leaves enough time to send the previous request's commit notice, which is delayed until the next
tick.
"""
CONTENDED_INTERVAL_NS = 45 * MILLISECOND
"""The interval between pairs of concurrent requests. It is longer than `INTERVAL_NS`, because resolving a conflict takes extra time."""
IN_FLIGHT = (1, 16, 64, 256)
BATCHES = 40
IDLE_NS = 10 * SECOND
RESPONSE_NS_MAX = 10 * SECOND
REDIRECT_DELAYS = 2
"""The number of message delays that a redirect adds: one for the follower's refusal and one for resending the request to the leader."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of one request in an otherwise idle cluster."""

    delays: int
    """The number of sequential message delays before the node can respond, including any redirect."""
    fsyncs_before: int
    """The number of sequential fsyncs before the node can respond."""
    redirected: bool
    messages: int
    bytes: int
    fsyncs: int
    """The total number of fsyncs on all nodes, counted until every node knows the result."""
    kinds: dict[str, int]
    """The number of messages of each type."""


def single_request(
    engine: Engine, options: object, size: MessageSize, seed: int, *, kind: str = "write", at_leader: bool = True, nodes: int = 3
) -> Cost:
    """Returns the cost of a single request. The result is the median of `SAMPLE_COUNT` requests, which filters out the cost of
    heartbeats.
    """
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=COUNTABLE)
    leader = harness.boot()
    asked = leader if at_leader else next(node for node in harness.nodes.values() if node is not leader)
    return _median_cost(harness, [asked], kind, INTERVAL_NS)


def contended(engine: Engine, options: object, size: MessageSize, seed: int, nodes: int = 3) -> Cost:
    """Returns the cost of two writes that are proposed simultaneously at the leader and at another node.

    `Cost.delays` refers to the write that completes later.
    """
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=COUNTABLE)
    leader = harness.boot()
    other = next(node for node in harness.nodes.values() if node is not leader)
    return _median_cost(harness, [leader, other], "write", CONTENDED_INTERVAL_NS)


def read_after_write(engine: Engine, options: object, size: MessageSize, seed: int, nodes: int = 3) -> int:
    """Returns the number of sequential fsyncs that delay a linearizable read if the read reaches the leader directly after a write."""
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=COUNTABLE)
    leader = harness.boot()
    harness.advance(SECOND)
    waited = []
    for _ in range(SAMPLE_COUNT):
        write, read = harness.submit(leader), harness.submit(leader, "read")
        _await_responses(harness, [write, read])
        waited.append(read.took_ns % harness.latencies.message_ns // harness.latencies.fsync_ns)
        harness.advance(INTERVAL_NS)
    return median_low(waited)


def _median_cost(harness: Harness, asked: list[Node], kind: str, apart_ns: int) -> Cost:
    """Sends a request to each of the given nodes, repeats this `SAMPLE_COUNT` times, and returns the median cost."""
    harness.settle()
    costs = [_measure_round(harness, asked, kind, apart_ns) for _ in range(SAMPLE_COUNT)]
    middle = median_low([cost.messages for cost in costs])
    typical = next(cost for cost in costs if cost.messages == middle)
    return Cost(
        median_low([cost.delays for cost in costs]),
        median_low([cost.fsyncs_before for cost in costs]),
        costs[0].redirected,
        middle,
        typical.bytes,
        median_low([cost.fsyncs for cost in costs]),
        typical.kinds,
    )


def _measure_round(harness: Harness, asked: list[Node], kind: str, apart_ns: int) -> Cost:
    """Sends one request to each of the given nodes at once, and returns the cost that accrues within the next `apart_ns` nanoseconds."""
    before, begun_ns = harness.counts.copy(), harness.now
    requests = [harness.submit(node, kind) for node in asked]
    _await_responses(harness, requests)
    took_ns, redirected = [], False
    for request in requests:
        took_ns.append(request.took_ns)
        if not request.done and request.leader is not None:
            redirected = True
            again = harness.submit(harness.nodes[request.leader], kind)
            _await_responses(harness, [again])
            took_ns[-1] += REDIRECT_DELAYS * harness.latencies.message_ns + again.took_ns
            request = again
        if not request.done:
            raise MeasurementError(
                f"{harness.engine.name}: a {kind} request to {request.operation.node} did not succeed although the cluster was "
                f"healthy (outcome: {request.outcome})"
            )
    harness.advance(max(begun_ns + apart_ns - harness.now, 0))
    spent = harness.counts.since(before)
    delays, rest_ns = divmod(max(took_ns), harness.latencies.message_ns)
    return Cost(
        delays,
        rest_ns // harness.latencies.fsync_ns,
        redirected,
        spent.total,
        spent.bytes,
        spent.fsyncs,
        dict(sorted(spent.messages.items())),
    )


def _await_responses(harness: Harness, requests: list[Request]) -> None:
    harness.run(lambda: all(request.outcome is not None for request in requests), RESPONSE_NS_MAX, "a request")


def batched(engine: Engine, options: object, size: MessageSize, seed: int, in_flight: int, nodes: int = 3) -> tuple[float, float, float]:
    """Returns the (messages, bytes, fsyncs) per write when the leader receives writes in consecutive batches. `in_flight` is the batch
    size.
    """
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=Latencies())
    leader = harness.boot()
    harness.advance(SECOND)
    before, writes = harness.counts.copy(), 0
    for _ in range(BATCHES):
        made = harness.submit_many(leader, in_flight)
        harness.run(lambda made=made: all(request.outcome is not None for request in made), RESPONSE_NS_MAX, "a batch")  # type: ignore[misc]
        if not all(request.done for request in made):
            raise MeasurementError(f"{engine.name}: a batch of {in_flight} writes was refused in a healthy cluster")
        writes += in_flight
    spent = harness.counts.since(before)
    return spent.total / writes, spent.bytes / writes, spent.fsyncs / writes


def idle(engine: Engine, options: object, size: MessageSize, seed: int, nodes: int = 3) -> tuple[float, float, Counter[str]]:
    """Returns a triple for an idle cluster: messages per second, bytes per second, and the total number of messages of each type."""
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=COUNTABLE)
    harness.boot()
    harness.settle()
    before: Counts = harness.counts.copy()
    harness.advance(IDLE_NS)
    spent, seconds = harness.counts.since(before), IDLE_NS / SECOND
    return spent.total / seconds, spent.bytes / seconds, spent.messages
