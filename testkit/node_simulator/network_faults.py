"""The faults of real networks, for a cluster with the packet-level model. Both the nemesis and the episodes inject them."""

from collections.abc import Callable
from itertools import permutations
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.fault_names import NETWORK_FAULTS
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import QUIET

BYTES_PER_S = (250_000, 500_000, 1_000_000, 1_000_000, 4_000_000)
"""The bandwidths of thin links, from 2 to 32 Mbit/s."""
DELAYS_MS = (10, 40, 40, 75)
"""The one-way delays between regions."""
LOSS_PPM = (0, 1_000, 10_000, 10_000)
BLACKOUTS_MS = (300, 2_000, 4_000, 8_000, 14_000)
FIREWALL_IDLE_NS = 35 * SECOND
"""The idle timeout of a firewall, which is just above the 30 s within which every socket sends a keepalive."""
PAYLOAD_BYTES_MAX = 1_240
"""What passes through a tunnel with an MTU of 1,280 bytes."""

Fault = Callable[[SimulatedCluster, Random, NodeId], str]
"""Injects a fault and describes it. The last argument is the victim, for a fault that disables one node. No other fault makes a client
depend on that node.
"""


def _machines(cluster: SimulatedCluster) -> list[NodeId]:
    return [*cluster.hosts, *cluster.clients]


def _some(names: list[NodeId], rng: Random) -> list[NodeId]:
    return sorted(rng.sample(names, rng.randint(1, len(names))))


def thin_links(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    machines, bytes_per_s = _some(_machines(cluster), rng), rng.choice(BYTES_PER_S)
    for machine in machines:
        cluster.paths.limit(machine, bytes_per_s)
    return f"the links of {machines} carry {bytes_per_s} bytes/s"


def regions(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    """Spreads all machines over three regions. Links that are cut stay cut."""
    region_of = {machine: rng.randrange(3) for machine in _machines(cluster)}
    delay_ms, loss_ppm = rng.choice(DELAYS_MS), rng.choice(LOSS_PPM)
    pairs = [(one, other) for one, other in permutations(region_of, 2) if region_of[one] != region_of[other]]
    rule = Rule(delay_ms * MILLISECOND, delay_ms * MILLISECOND // 10, loss_ppm)
    cluster.set([pair for pair in pairs if not cluster.streams.network.is_cut(*pair)], rule)
    return f"the regions {region_of} are {delay_ms} ms apart, with {loss_ppm} ppm of loss"


def cut_client(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    """Cuts one client off from some nodes, but not from all."""
    client, kept = rng.choice(list(cluster.clients)), rng.choice([name for name in cluster.hosts if name != victim])
    nodes = _some([name for name in cluster.hosts if name != kept], rng)
    cluster.cut(shapes.halves([client], nodes))
    return f"{client} cannot reach {nodes}"


def idle_firewall(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    for machine in (machines := _some(_machines(cluster), rng)):
        cluster.paths.forget_idle(machine, FIREWALL_IDLE_NS)
    return f"firewalls forget the idle connections of {machines}"


def forget_connections(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    machine = rng.choice((None, rng.choice(_machines(cluster))))
    cluster.paths.forget(machine)
    return f"a firewall forgets the connections of {machine or 'all machines'}"


def blackout(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    duration_ms = rng.choice(BLACKOUTS_MS)
    cluster.paths.black_out(duration_ms * MILLISECOND)
    return f"no packet passes for {duration_ms} ms"


def wrong_mtu(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    cluster.paths.black_hole(shapes.isolate(list(cluster.hosts), victim), PAYLOAD_BYTES_MAX)
    return f"large packets between {victim} and the other nodes are dropped"


def heal_network(cluster: SimulatedCluster) -> None:
    """Ends all these faults, and all others on links."""
    cluster.paths.heal()
    cluster.restore()
    cluster.set(shapes.halves(list(cluster.clients), list(cluster.hosts)), QUIET)


INJECTORS: dict[str, Fault] = dict(
    zip(NETWORK_FAULTS, (thin_links, regions, cut_client, idle_firewall, forget_connections, blackout, wrong_mtu), strict=True)
)
