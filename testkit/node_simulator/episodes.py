"""Checks liveness on real networks. A run is a sequence of episodes, in each of which a majority of the nodes can work together.

An episode begins on a healthy cluster, combines a few faults, and keeps them until the clients have finished their requests. The nemesis
cannot check these rules, because its faults pile up until nothing is owed:

- Every request succeeds, and every watch and every connected replica receives the writes, before the faults are healed.
- The leader keeps its term, unless a fault disables it or interrupts its connections.
- No lease or lock is lost. A fault that must first be detected may cost a short lease, and only a blackout may cost a long one.
  So may a new leader that has to send its inherited entries over a thin link first, because no renewal can be confirmed until then.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from math import inf
from random import Random

from quorate.cluster.client.client import Client
from quorate.primitives.coordination.locks import Lock
from quorate.protocols.core import NodeId
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.network_faults import FIREWALL_IDLE_NS, INJECTORS, Fault, heal_network
from quorate.testkit.node_simulator.workload import Workload

SHORT_TTL_S, LONG_TTL_S = 5.0, 10.0
ONSET_NS_MAX = 3_500 * MILLISECOND
"""Faults and requests begin within this time, which covers every phase of a lease's renewals."""
DURATIONS_S = (4, 4, 15)
"""The least duration of an episode. The longest lets a lease expire that is not renewed after the onset."""
DOWNTIMES_S = (1, 3, 60)
"""The time until a killed node restarts. After a short one, the node catches up while the other faults last."""
RECOVERY_NS_MAX = 60 * SECOND
"""The time within which all replicas must catch up on a healed network."""
CALM_NS = 2 * SECOND
"""How long the leader is still watched after the recovery, and how long a new one must have led before an episode."""
POLL_NS = 100 * MILLISECOND
INHERITING_POLLS_MAX = 20
"""For this many polls, a long lease must survive the transfer of a new leader's inherited entries."""
CONDITION_SHARES = {"thin links": 0.6, "regions": 0.4, "cut client": 0.35, "idle firewall": 0.03}
"""The probability of each fault that can be combined with any other."""
EVENT_WEIGHTS = {"": 8, "kill": 2, "isolate": 1, "forget connections": 2, "blackout": 1, "wrong mtu": 2}
"""An episode has at most one of these faults, so that the majority remains."""


class LivenessViolation(Exception):
    """A rule was broken. The message has the form "kind: details"."""


def _kill(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    host, life = cluster.hosts[victim], cluster.hosts[victim].life
    host.crash(power_loss=(power_loss := rng.random() < 0.5))
    cluster.schedule.after(rng.choice(DOWNTIMES_S) * SECOND, lambda: host.start() if host.life == life else None)
    return f"{victim} {'loses its power' if power_loss else 'is killed'}"


def _isolate(cluster: SimulatedCluster, rng: Random, victim: NodeId) -> str:
    cluster.cut(shapes.isolate(list(cluster.hosts), victim))
    return f"{victim} reaches its clients, but no other node"


FAULTS: dict[str, Fault] = {**INJECTORS, "kill": _kill, "isolate": _isolate}


@dataclass(slots=True)
class Episode:
    """What the cluster owes during one episode."""

    leader: tuple[NodeId, int] | None
    """The leader and its term, or None if they may change."""
    ttl_s_min: float
    """The shortest TTL of a lease that must be kept."""
    held: list[tuple[str, float, asyncio.Event]] = field(default_factory=list)
    """The description, TTL and `lost` event of each lease and lock."""
    faults: list[str] = field(default_factory=list)
    inheriting: set[int] = field(default_factory=set)
    """The polls at which entries were in transit while no leader was serving."""


class Episodes:
    """Runs the episodes of one seed."""

    def __init__(self, cluster: SimulatedCluster, workload: Workload) -> None:
        self._cluster, self._workload = cluster, workload
        self._episode = Episode(None, inf)
        self._request_ns_max = 2 * cluster.settings.timeout_ms * MILLISECOND
        self.counts = Counter[str]()
        """The number of times that each fault was injected."""

    def run(self) -> None:
        """Raises LivenessViolation if a rule is broken."""
        self._workload.start_watches()
        self._recover()
        for number in range(1, self._cluster.settings.episodes + 1):
            self._run_episode(number, Random(f"{self._cluster.seed}/episode {number}"))

    def _run_episode(self, number: int, rng: Random) -> None:
        cluster = self._cluster
        (event,) = rng.choices(list(EVENT_WEIGHTS), list(EVENT_WEIGHTS.values()))
        names = [name for name, share in CONDITION_SHARES.items() if rng.random() < share]
        event = event if cluster.settings.weights.get(event) else ""
        names = [name for name in (*names, event) if cluster.settings.weights.get(name)]
        leader = self._leader()
        assert leader is not None, "the previous episode ended with a leader"
        victim = leader[0] if rng.random() < 0.5 else rng.choice(list(cluster.hosts))
        may_depose = event in ("forget connections", "blackout") or (event and victim == leader[0])
        ttl_s_min = inf if event == "blackout" else LONG_TTL_S if event or "cut client" in names else SHORT_TTL_S
        self._episode = Episode(None if may_depose else leader, ttl_s_min)
        cluster.trace.record("--", f"episode {number} begins, {leader[0]} leads")

        is_over = asyncio.Event()
        holders = [self._spawn(name, self._hold(name, number, is_over)) for name in cluster.clients if rng.random() < 0.7]
        self._wait("leases were not granted", lambda: len(self._episode.held) == 2 * len(holders), self._request_ns_max)
        for name in names:
            own = Random(f"{cluster.seed}/{name} {number}")  # Omitting one fault does not change the others.
            cluster.schedule.after(own.choice((0, own.randrange(ONSET_NS_MAX))), self._inject, name, own, victim)
        if "idle firewall" in names:
            self._pass(ONSET_NS_MAX + FIREWALL_IDLE_NS)
        end_ns = cluster.loop.now_ns + rng.choice(DURATIONS_S) * SECOND
        workers = [
            self._spawn(name, self._work(client, f"{name}.{worker}/{number}", end_ns))
            for name, client in cluster.clients.items()
            for worker in range(cluster.settings.workers)
        ]
        self._workload.large_left = cluster.settings.large_count
        self._wait("requests did not finish", lambda: all(task.done() for task in workers), 2 * self._request_ns_max)
        self._wait("a watch did not receive a write", self._workload.watches_have_caught_up, self._request_ns_max)
        if event not in ("isolate", "wrong mtu") and all(host.is_up for host in cluster.hosts.values()):
            self._wait("a replica did not catch up", cluster.has_converged, self._request_ns_max)

        cluster.trace.record("--", f"episode {number} is healed")
        heal_network(cluster)
        cluster.heal()
        self._recover()
        self._episode.held.clear()
        is_over.set()
        self._wait("leases were not revoked", lambda: all(task.done() for task in holders), self._request_ns_max)

    def _inject(self, name: str, rng: Random, victim: NodeId) -> None:
        self.counts[name] += 1
        self._episode.faults.append(FAULTS[name](self._cluster, rng, victim))
        self._cluster.trace.record("--", self._episode.faults[-1])

    def _recover(self) -> None:
        """Waits until all replicas have caught up and one leader has led for a while."""
        leader, since_ns = None, 0

        def is_calm() -> bool:
            nonlocal leader, since_ns
            if (current := self._leader()) is None or current != leader:
                leader, since_ns = current, self._cluster.loop.now_ns
            return self._cluster.loop.now_ns - since_ns >= CALM_NS and self._cluster.has_converged()

        self._wait("the replicas did not catch up on a healthy network", is_calm, RECOVERY_NS_MAX)

    # Clients

    def _spawn(self, client: str, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = next(process for process in self._cluster.loop.processes if process.name == client).spawn(work)
        task.add_done_callback(lambda _: self._on_done(client, task))
        return task

    def _on_done(self, client: str, task: asyncio.Task[None]) -> None:
        if (error := task.exception()) is not None:
            self._workload.errors.append(f"a lock or lease request of {client} failed with {error!r}")

    async def _hold(self, name: str, number: int, is_over: asyncio.Event) -> None:
        client = self._cluster.clients[name]
        async with client.lease(ttl=SHORT_TTL_S) as lease:
            await client.put(f"lease/{name}", "held", lease=lease)
            grant = await Lock(f"{name}/{number}", on=client, ttl=LONG_TTL_S).acquire()
            self._episode.held += [(f"lease of {name}", SHORT_TTL_S, lease.lost), (f"lock of {name}", LONG_TTL_S, grant.lost)]
            await is_over.wait()
            await grant.release()

    async def _work(self, client: Client, name: str, end_ns: int) -> None:
        cluster, rng = self._cluster, Random(f"{self._cluster.seed}/{name}")
        recorded, count = RecordedClient(client, self._workload.recorder), 0
        while cluster.loop.now_ns < end_ns:
            await asyncio.sleep(rng.randrange(2 * cluster.settings.think_ns) / SECOND)
            count += 1
            await self._workload.operate(recorded, f"{name}.{count}", rng)

    # Rules

    def _leader(self) -> tuple[NodeId, int] | None:
        leader = self._cluster.leader()
        return next(((each.node, each.core.status.term) for each in self._cluster.replicas() if each.node == leader), None)

    def _pass(self, duration_ns: int) -> None:
        end_ns = self._cluster.loop.now_ns + duration_ns
        self._wait("", lambda: self._cluster.loop.now_ns >= end_ns, duration_ns)

    def _wait(self, otherwise: str, is_over: Callable[[], bool], limit_ns: int) -> None:
        """Runs the cluster until the condition holds, and checks the rules meanwhile."""
        has_ended = self._cluster.run_until(lambda: bool(self._broken_rule()) or is_over(), limit_ns, POLL_NS)
        if broken := self._broken_rule() or ("" if has_ended else f"progress: {otherwise}"):
            faults = "; ".join(self._episode.faults) or "none"
            raise LivenessViolation(f"{broken} at {self._cluster.loop.now_ns / SECOND:.1f} s. Faults: {faults}")

    def _is_inheriting(self) -> bool:
        replicas = list(self._cluster.replicas())
        return not any(each.serving for each in replicas) and any(each.is_in_transit(peer.node) for each in replicas for peer in replicas)

    def _broken_rule(self) -> str:
        episode = self._episode
        if episode.leader is not None and (leader := self._leader()) != episode.leader:
            return f"deposed: the leader and term changed from {episode.leader} to {leader}"
        if episode.leader is None and self._is_inheriting():
            episode.inheriting.add(self._cluster.loop.now_ns // POLL_NS)
        for description, ttl_s, lost in episode.held if len(episode.inheriting) <= INHERITING_POLLS_MAX else ():
            if ttl_s >= episode.ttl_s_min and lost.is_set():
                return f"lease lost: the {description}, with a TTL of {ttl_s:g} s, was lost"
        return f"request: {self._workload.errors[0]}" if self._workload.errors else ""
