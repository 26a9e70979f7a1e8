"""The ways in which a simulated client can be kept from the leaders: a broken path, one forwarded port or a load balancer."""

from collections.abc import Awaitable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle
from random import Random

from quorate.cluster.client import Client
from quorate.cluster.security.tls.credentials import Credentials
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, SimulatedTiming, quiet_cluster
from quorate.testkit.node_simulator.host import CLIENT_PORT
from quorate.testkit.node_simulator.packets.paths import both_ways
from quorate.testkit.node_simulator.settings import QUIET, RunSettings
from quorate.testkit.node_simulator.streams import resolve
from quorate.transactions import Coordinator
from tests.deterministic.cluster.node.steps import LIMIT, is_quiet

FRONT, VOID = "front", "void"


class Site:
    """A cluster in which n1 leads the default group, n2 leads the other groups, and n3 leads none."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self._rng = Random(cluster.seed)
        cluster.streams.powered_off.add(VOID)
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        self.operator, self._process = cluster.client("operator")
        for group in cluster.groups:
            if cluster.leader(group) != (wanted := "n1" if group == "default" else "n2"):
                cluster.run(self._process.spawn(self.operator.group(group).transfer_leadership(to=wanted)))
        self.process = cluster.loop.process("app")
        cluster.set([pair for name in cluster.hosts for pair in both_ways("app", name)], QUIET)

    def client(self, *, behind: Sequence[str] = (), **options: object) -> Client:
        """Returns a client with all addresses, or with one that leads to each node of `behind` in turn while all others hang."""
        turns, rng = cycle(behind), Random(self._rng.random())

        async def through_front(host: str, port: int):
            return await resolve(next(turns) if host == FRONT else VOID, port)

        return Client(
            [f"{FRONT}:{CLIENT_PORT}"] if behind else [host.address for host in self.cluster.hosts.values()],
            timing=SimulatedTiming(self.cluster.loop),
            rng=rng,
            resolve=through_front if behind else resolve,
            credentials=Credentials(),
            make_nonce=lambda: rng.randbytes(NONCE_BYTES),
            **options,
        )

    def cut(self, one: str, *others: str) -> None:
        self.cluster.cut([pair for other in others for pair in both_ways(one, other)])

    def heal(self, one: str, *others: str) -> None:
        self.cluster.set([pair for other in others for pair in both_ways(one, other)], QUIET)

    def do(self, work: Awaitable) -> object:
        async def run() -> object:
            return await work

        task = self.process.spawn(run())
        assert self.cluster.run_until(task.done, LIMIT)
        return task.result()

    def operate(self, work: Coroutine) -> object:
        return self.cluster.run(self._process.spawn(work))

    def until(self, condition, seconds: int = 30) -> None:
        assert self.cluster.run_until(condition, seconds * SECOND)

    def ports(self, name: str):
        return self.cluster.hosts[name].node.ports

    def relayed(self) -> list[tuple[str, str]]:
        """Returns the relay and the destination of each relayed connection."""
        running = [name for name, host in self.cluster.hosts.items() if host.is_up]
        return sorted((name, destination) for name in running for destination in self.ports(name).relay.destinations.values())


@contextmanager
def site(seed: int = 1, **settings: object) -> Iterator[Site]:
    with quiet_cluster(seed, RunSettings(**settings)) as cluster:
        yield Site(cluster)


def coordinator_of(client: Client) -> Coordinator:
    rng = Random(0)
    return Coordinator(client, service="shop", make_id=lambda size: rng.randbytes(size).hex())


def broken_paths(site: Site) -> Client:
    site.cut("app", "n1", "n2")
    return site.client()


def paths_that_break_later(site: Site) -> Client:
    client = site.client()
    site.do(client.put("warm", "up"))
    site.cut("app", "n1", "n2")
    return client


def balancer_with_a_cut_off_node(site: Site, **options: object) -> Client:
    site.cut("n3", "n1", "n2")
    site.cluster.run_for(3 * SECOND)
    return site.client(behind=["n3", "n3", "n2", "n3", "n1"], **options)


ROUTES = {
    "paths that break later": paths_that_break_later,
    "broken paths": broken_paths,
    "forwarded port": lambda site: site.client(behind=["n3"]),
    "forwarded port, only given": lambda site: site.client(behind=["n3"], only_given=True),
    "balancer": lambda site: site.client(behind=["n3", "n1", "n2"]),
    "balancer, only given": lambda site: site.client(behind=["n3", "n2", "n1"], only_given=True),
    "balancer with a cut-off node": balancer_with_a_cut_off_node,
    "balancer with a cut-off node, only given": lambda site: balancer_with_a_cut_off_node(site, only_given=True),
}
