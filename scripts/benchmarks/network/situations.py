"""The situations of the network trials. Each injects its fault into a healthy cluster that `LEADER` leads, and returns a time in seconds.

The same code drives Quorate and etcd, and a client is connected and has written before anything is timed.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from statistics import median

from benchmarks.network import Outcome
from benchmarks.network.etcd import ERRORS, RENEWALS_PER_TTL, connection_to
from benchmarks.network.hosts import BALANCER_ADDRESS, Hosts
from benchmarks.network.systems import APPLICATION, ETCD_PORT, FOLLOWERS, LEADER, NODES, POLL_S, PREFIX, Client, Lease, Quorate, System

KIB, MIB = 1 << 10, 1 << 20
LARGEST_BYTES = 1400 * KIB
"""The size of a value that is just within the limits of both systems."""
TIMEOUT_S = 20.0
TTL_S = 10.0
HOLDER_COUNT = 4
SETTLE_S = 1.0
"""The pause between repetitions, in which the slower follower catches up."""
NEW_LEADER_S = 5.0
"""How long after an election Quorate's clients hesitate to use a relay. A trial's cluster is new, unlike the one that it stands for."""
BLACKOUTS_S = 4.3, 7.0, 13.7
"""The durations end at different points of TCP's backoff and of the systems' own retry intervals."""
FIREWALL_IDLE_S = 35
"""Just longer than the interval of etcd's TCP keepalives. Real firewalls wait for minutes."""


@dataclass(frozen=True, slots=True)
class Situation:
    act: Callable[[Scene], Awaitable[float]]
    delays_ms: dict[str, float] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)
    """The settings in which Quorate's nodes differ from the defaults."""


class Scene:
    """The cluster and the application's programs during one trial."""

    def __init__(self, hosts: Hosts, system: System) -> None:
        self.hosts, self.system = hosts, system
        self.addresses = [hosts.addresses[node] for node in NODES]
        """The addresses that new clients are given."""
        self.leases: list[Lease] = []
        self._clients = AsyncExitStack()

    async def play(self, situation: Situation) -> Outcome:
        term, seconds, failure = self._term(), None, ""
        async with self._clients:
            try:
                seconds = await situation.act(self)
            except (*self.system.errors, *ERRORS) as error:
                failure = f"{type(error).__name__}: {error}".removesuffix(": ")
            outcome = Outcome(seconds, failure, self._term() - term, len(self.leases), sum(lease.lost.is_set() for lease in self.leases))
            self.hosts.heal()
        return outcome

    async def client(self) -> Client:
        client = await self._clients.enter_async_context(self.system.connect(self.addresses))
        await self.put(client)
        return client

    async def hold_leases(self) -> None:
        """Starts other programs that hold one lease each. Their renewals are spread evenly, so that a fault meets every phase."""
        for _ in range(HOLDER_COUNT):
            self.leases.append(await (await self.client()).lease(ttl=TTL_S))
            await asyncio.sleep(TTL_S / RENEWALS_PER_TTL / HOLDER_COUNT)

    async def put(self, client: Client, size_bytes: int = 100, *, timeout_s: float = TIMEOUT_S) -> float:
        """Writes random bytes to a key that is named after their number, and returns the time that this took."""
        value, began_s = os.urandom(size_bytes), time.monotonic()
        await client.put(f"{PREFIX}{size_bytes}", value, timeout=timeout_s)
        return time.monotonic() - began_s

    async def outlast_leases(self, action: Awaitable[float]) -> float:
        """Returns the result of `action`, but not before a lease that could not be renewed since its start has been lost."""
        end_s = time.monotonic() + TTL_S
        seconds = await action
        await asyncio.sleep(end_s - time.monotonic())
        return seconds

    async def put_repeatedly(self, client: Client, size_bytes: int, *, count: int, summary: Callable[[list[float]], float]) -> float:
        times = []
        for _ in range(count):
            times.append(await self.put(client, size_bytes))
            await asyncio.sleep(SETTLE_S)
        return summary(times)

    def _term(self) -> int:
        return max(map(self.system.term, self.system.processes))


async def thin_followers(scene: Scene) -> float:
    client = await scene.client()
    await scene.hold_leases()
    for node in FOLLOWERS:
        scene.hosts.throttle(node, mbit_per_s=8)
    return await scene.outlast_leases(scene.put_repeatedly(client, LARGEST_BYTES, count=3, summary=median))


async def lossy_regions(scene: Scene) -> float:
    client = await scene.client()
    await scene.hold_leases()
    scene.hosts.lose("n2", [LEADER, APPLICATION, "n3"], percent=1)
    scene.hosts.lose("n3", [LEADER, APPLICATION], percent=1)
    return await scene.outlast_leases(scene.put_repeatedly(client, MIB, count=5, summary=median))


async def unreachable_leader(scene: Scene) -> float:
    await scene.hold_leases()
    await asyncio.sleep(NEW_LEADER_S)
    client = await scene.client()
    scene.hosts.drop(APPLICATION, [LEADER])
    seconds = await scene.outlast_leases(scene.put(client))
    await (await scene.client()).get(f"{PREFIX}100", timeout=TIMEOUT_S)  # A program that starts during the fault works too.
    return seconds


async def idle_watch(scene: Scene) -> float:
    scene.hosts.forget_idle_connections(after_s=FIREWALL_IDLE_S)
    async with connection_to(scene.addresses[0]) as watcher:
        events = aiter(await watcher.watch(f"{PREFIX}1".encode()))
        await asyncio.sleep(FIREWALL_IDLE_S + 3)
        client = await scene.client()
        began_s = time.monotonic()
        await scene.put(client, 1)
        await asyncio.wait_for(anext(events), TTL_S)
        return time.monotonic() - began_s


async def blackout(scene: Scene) -> float:
    client, times = await scene.client(), []
    for duration_s in BLACKOUTS_S:
        for index, node in enumerate(NODES, 1):
            scene.hosts.drop(node, [*NODES[index:], APPLICATION])
        writing = asyncio.create_task(scene.put(client, timeout_s=duration_s + TIMEOUT_S))
        await asyncio.sleep(duration_s)
        scene.hosts.heal()
        healed_s = time.monotonic()
        await writing
        times.append(time.monotonic() - healed_s)
        await asyncio.sleep(SETTLE_S)
    return max(times)


async def forgotten_connections(scene: Scene) -> float:
    await scene.hold_leases()
    client = await scene.client()
    scene.hosts.forget_connections()
    return await scene.outlast_leases(scene.put(client))


async def mtu_black_hole(scene: Scene) -> float:
    await scene.hold_leases()
    client = await scene.client()
    scene.hosts.limit_packet_size(LEADER, FOLLOWERS, size_bytes=1400)
    return await scene.outlast_leases(scene.put_repeatedly(client, 4 * KIB, count=8, summary=max))


async def thin_client(scene: Scene) -> float:
    client = await scene.client()
    scene.hosts.throttle(APPLICATION, mbit_per_s=2)
    scene.leases.append(await client.lease(ttl=4))  # Each of the two transfers takes 6 s.
    began_s = time.monotonic()
    await scene.put(client, LARGEST_BYTES)
    await client.get(f"{PREFIX}{LARGEST_BYTES}", timeout=TIMEOUT_S)
    return time.monotonic() - began_s


async def thin_snapshot(scene: Scene) -> float:
    cluster, client = scene.system, await scene.client()
    assert isinstance(cluster, Quorate)
    cluster.kill_node("n3")
    missed_index = cluster.metric(LEADER, "quorate_applied_index") + 1
    for size_bytes in (400 * KIB, 401 * KIB, 402 * KIB):
        await scene.put(client, size_bytes)
    await _until(lambda: cluster.metric(LEADER, "quorate_snapshot_index") >= missed_index)
    await scene.hold_leases()
    scene.hosts.throttle("n3", mbit_per_s=1.5)  # One chunk of the snapshot takes longer than the election timeout.
    began_s, index = time.monotonic(), cluster.metric(LEADER, "quorate_applied_index")
    cluster.start_node("n3")
    await _until(lambda: cluster.metric("n3", "quorate_applied_index") >= index)
    return time.monotonic() - began_s


async def load_balancer(scene: Scene) -> float:
    return await _use_one_address(scene, NODES)


async def forwarded_port(scene: Scene) -> float:
    return await _use_one_address(scene, FOLLOWERS[:1])


async def _use_one_address(scene: Scene, nodes: Sequence[str]) -> float:
    scene.hosts.balance(APPLICATION, nodes)
    scene.addresses = [BALANCER_ADDRESS]
    await scene.hold_leases()
    client = await scene.client()
    seconds = await scene.outlast_leases(scene.put(client, LARGEST_BYTES))
    await client.get(f"{PREFIX}{LARGEST_BYTES}", timeout=TIMEOUT_S)
    return seconds


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(2 * TIMEOUT_S):
        while True:
            with suppress(OSError):  # The node is starting.
                if condition():
                    return
            await asyncio.sleep(2 * POLL_S)


SITUATIONS = {
    "thin-followers": Situation(thin_followers),
    "lossy-regions": Situation(lossy_regions, delays_ms={"n2": 30, "n3": 40}),
    "unreachable-leader": Situation(unreachable_leader),
    "idle-watch": Situation(idle_watch, settings={"services": {"etcd": {"listen": f"0.0.0.0:{ETCD_PORT}"}}}),
    "blackout": Situation(blackout),
    "forgotten-connections": Situation(forgotten_connections),
    "mtu-black-hole": Situation(mtu_black_hole),
    "thin-client": Situation(thin_client),
    "thin-snapshot": Situation(thin_snapshot, settings={"log": {"snapshot_mib": 1, "keep_mib": 0}}),
    "load-balancer": Situation(load_balancer),
    "forwarded-port": Situation(forwarded_port),
}
