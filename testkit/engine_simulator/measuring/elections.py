"""Measures the time from a leader's crash until a new leader is elected, and until the new leader serves its first write."""

from dataclasses import dataclass
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.measuring.harness import Harness, Latencies, MessageSize
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import SECOND

WARM_WRITES = 10
CRASH_NS = SECOND
"""The length of the time window from which the moment of the leader's crash is chosen at random. The window is long enough that the crash
can fall at any point between two heartbeats or two ticks.
"""
ELECTED_NS_MAX = 60 * SECOND
ALIGNED_NS_MAX = 120 * SECOND
BULK = 1_000
"""The batch size for the writes that are used to make a follower fall behind."""


@dataclass(frozen=True, slots=True)
class Election:
    """The measurements of one election after a crash. Times are in nanoseconds since the crash."""

    elected_ns: int
    """The time until a quorum has granted a node its term, epoch or ballot."""
    served_ns: int
    """The time until the first write is acknowledged. The client sends the write to the current leader and retries every millisecond."""
    attempts: int
    """The number of election attempts. Each candidacy counts as one attempt. In ZAB, where all nodes vote together, each election round
    counts as one attempt.
    """
    messages: int
    """The number of messages sent until a leader is elected."""
    served_messages: int
    """The number of messages sent until the first write is acknowledged."""
    leader_lagged: bool
    """True if the lagging follower was elected."""
    aligned_ns: int = 0
    """The time until the lagging follower has applied all entries, including the first write after the crash."""


def crash(engine: Engine, options: object, size: MessageSize, seed: int, *, nodes: int, closes: bool) -> Election:
    """Measures an election after the leader crashes.

    If `closes` is True, the leader's connections close immediately. Otherwise no peer is notified, as in a machine failure.
    """
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=Latencies(closes=closes))
    harness.boot()
    for _ in range(WARM_WRITES):
        harness.write_one()
    harness.advance(SECOND + Random(f"{seed}/crash").randrange(CRASH_NS))
    leader = harness.leader()
    assert leader is not None, harness
    return _elect(harness, leader, None)


def crash_with_lag(engine: Engine, options: object, size: MessageSize, seed: int, *, nodes: int, lag: int) -> Election:
    """Measures an election in which the leader crashes just as a paused follower resumes. `lag` is the number of writes that the follower
    missed.
    """
    harness = Harness(engine, options, size, seed, nodes=nodes, latencies=Latencies())
    first = harness.boot()
    harness.advance(SECOND + Random(f"{seed}/crash").randrange(CRASH_NS))
    slow = Random(f"{seed}/slow").choice([node for node in harness.nodes.values() if node is not first])
    pause_and_isolate(harness, slow)
    write_many(harness, lag)
    leader = harness.leader()
    assert leader is not None, harness
    harness.network.heal()
    slow.resume()
    return _elect(harness, leader, slow)


def pause_and_isolate(harness: Harness, node: Node) -> None:
    """Pauses a node and drops all of its messages."""
    node.paused = True
    harness.network.cut(isolate(list(harness.nodes), node.name))


def write_many(harness: Harness, count: int) -> None:
    """Commits `count` writes in large batches and waits until all running nodes have applied them."""
    left = count
    while left:
        leader = harness.leader()
        assert leader is not None, harness
        made = harness.submit_many(leader, min(BULK, left))
        harness.run(lambda made=made: all(request.outcome is not None for request in made), ELECTED_NS_MAX, "a batch of writes")  # type: ignore[misc]
        left -= sum(request.done for request in made)
    harness.align([node for node in harness.nodes.values() if node.core is not None and not node.paused], ELECTED_NS_MAX)


def _elect(harness: Harness, leader: Node, slow: Node | None) -> Election:
    begun_ns, before = harness.now, harness.counts.copy()
    harness.election_history.attempts.clear()
    led = set(harness.election_history.leaders)
    harness.crash(leader)
    harness.run(lambda: _successor(harness, led) is not None, ELECTED_NS_MAX, "an election")
    elected_ns, messages = harness.now - begun_ns, harness.counts.since(before).total
    successor = _successor(harness, led)
    attempts = len(harness.election_history.attempts)
    harness.write_one(within_ns=ALIGNED_NS_MAX)
    served_ns, served = harness.now - begun_ns, harness.counts.since(before).total
    if slow is not None:
        harness.align([slow], ALIGNED_NS_MAX)
    aligned_ns = harness.now - begun_ns if slow is not None else 0
    return Election(elected_ns, served_ns, attempts, messages, served, slow is not None and successor == slow.name, aligned_ns)


def _successor(harness: Harness, led: set[tuple[NodeId, int]]) -> NodeId | None:
    """Returns a leader whose (node, term) is not in `led`, the set of earlier leaders. Returns None if there is no such leader yet."""
    for node in harness.nodes.values():
        if node.core is not None and node.leads and (node.name, node.leads) not in led:
            return node.name
    return None
