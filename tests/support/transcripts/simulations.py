"""The transcripts of the simulators. In each, consecutive seeds take turns over the engines."""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from random import Random
from unittest.mock import patch

from quorate.cluster.storage import snapshots
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.primitives.backends import waiter
from quorate.protocols.engines import ENGINES
from quorate.protocols.shared.sessions import Sessions
from quorate.testkit.engine_simulator.ablations import rows_of
from quorate.testkit.engine_simulator.campaign import EVENTS, Campaign
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.node_simulator import run as node_run
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.operations import run as operator_run
from quorate.testkit.node_simulator.settings import CONSENSUS, network_swarm, swarm
from quorate.testkit.node_simulator.trace import Trace

SESSION_ABLATIONS = [row for row in rows_of("raft") if row.sessions is not Sessions]


def digest(data: bytes) -> str:
    return blake2b(data, digest_size=8).hexdigest()


def _files(disk: MemoryFiles) -> Iterator[str]:
    return (f"file {path} {len(data)} {digest(data)}" for path, data in disk._files.items())


def describe(cluster: SimulatedCluster) -> Iterator[str]:
    """Yields a cluster's trace, the digest of each file on its disks, and the state hash of each node."""
    yield from cluster.trace.lines
    for host in cluster.hosts.values():
        yield from (f"{host.name} {line}" for line in _files(host.disk.durable))
    yield f"states {cluster.states()}"
    yield f"{cluster.settings.engine}: trace {cluster.trace.hash}, {cluster.loop.call_count} callbacks, problems {cluster.loop.problems}"


def failures_of(cluster: SimulatedCluster) -> str:
    """Describes the exceptions that no input should cause: uncaught ones, and those that ended a node, a replica or a request handler."""
    stopped = [host.failure or cluster.failure(host) for host in cluster.hosts.values()]
    logged = [line for line in cluster.trace.lines if " error: " in line and " failed reason=" in line]
    return "; ".join(filter(None, [*cluster.loop.problems, *stopped, *logged]))


def observed(run: Callable[[], str]) -> list[str]:
    """Returns the description of the cluster that `run` creates, and the violation that it returns.

    The trace also gets the digest of each segment and of each file that is removed, so that a difference shows where it begins.
    """
    lines: list[str] = []
    description: list[str] = []
    arrives, close, remove = Trace.arrives, SimulatedCluster.__exit__, MemoryFiles.remove

    def on_arrival(trace, source, destination, segment):
        arrives(trace, source, destination, segment)
        if segment.data and trace.on:
            lines[-1] += f" {digest(segment.data)} {segment.data[:40]!r}"

    def on_removal(disk, path):
        lines.append(f"removed {path} {digest(disk._files.get(path, b''))}")
        remove(disk, path)

    def on_entry(cluster, enter=SimulatedCluster.__enter__):
        cluster.trace.lines = lines
        return enter(cluster)

    def on_exit(cluster, *exception):
        description.extend(describe(cluster))
        close(cluster, *exception)

    with (
        patch.object(waiter, "unix_ms", lambda: 1),  # A lock records the real time.
        patch.object(snapshots, "SystemRandom", return_value=Random(0)),  # It names the first snapshot after a restore.
        patch.object(Trace, "arrives", on_arrival),
        patch.object(MemoryFiles, "remove", on_removal),
        patch.multiple(SimulatedCluster, __enter__=on_entry, __exit__=on_exit),
    ):
        violation = run()
    return [*description, f"violation: {violation or 'none'}"]


def nodes(seed: int) -> list[str]:
    return observed(lambda: node_run.run(seed, swarm(seed, CONSENSUS[seed % len(CONSENSUS)]), trace=True).violation)


def networks(seed: int) -> list[str]:
    return observed(lambda: node_run.run(seed, network_swarm(seed, CONSENSUS[seed % len(CONSENSUS)]), trace=True).violation)


def operators(seed: int) -> list[str]:
    return observed(lambda: operator_run.run(operator_run.generate(seed), trace=True).violation)


def engines(seed: int) -> Iterator[str]:
    name = list(ENGINES)[seed % len(ENGINES)]
    campaign = Campaign(load(name), seed, trace=True)
    result = campaign.run(EVENTS)
    yield from result.lines
    for node in campaign.world.nodes.values():
        if node.core is not None:
            yield f"state {digest(b''.join(node.machine.state.freeze()()))}"
    yield f"{name}: trace {result.fingerprint}, {result.counts}"
    yield f"violation: {result.violation or 'none'}"


def session_ablations(index: int) -> Iterator[str]:
    row = SESSION_ABLATIONS[index]
    result = row.run(row.seed)
    yield f"trace {result.fingerprint}, {result.events} events, {result.violation}"
    yield f"{row.name} is {'caught' if result.violation and result.violation.invariant in row.invariants else 'missed'}"
