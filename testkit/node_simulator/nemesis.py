"""Injects faults into a simulated cluster. The faults are the same as in the consensus simulator, but are applied to whole nodes.

Each injection has its own random number generator, so adding or omitting one fault does not change the other faults.
"""

import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.link_choices import LINK_FAULTS, Severity, choose
from quorate.testkit.engine_simulator.faults.shapes import LinkChange, Pair
from quorate.testkit.engine_simulator.world.clock import DRIFT_MAX_PPM
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.fault_names import NETWORK_FAULTS, NODE_FAULTS, recorded, resolve
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.divergence import Corruptions
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.lost_writes import LostWrites
from quorate.testkit.node_simulator.network_faults import INJECTORS, heal_network

PAUSE_NS_MAX = 1_500 * MILLISECOND
STALL_NS_MAX = 6_000 * MILLISECOND
SEVERITY = Severity(
    mix_ppm=(100_000, 100_000, 100_000), delays_ms=(20, 200), jitter_ms=100, bytes_per_s=(20_000, 200_000), flaps_whole_nodes=False
)
EXIT_POLL_NS = 100 * MILLISECOND
HOST_FAULTS = (
    *("kill", "kill soon", "pause", "clock drift", "slow-disk", "fail-disk"),
    *("shorten-log", "roll-back-disk", "clone", "stall-disk", "damage-snapshot", "corrupt-state", "stop"),
)
"""The faults that target one running host. The `Nemesis` method for each of these faults takes that host as an argument."""


class Nemesis:
    """Injects faults at random times until `stop` is called."""

    def __init__(self, cluster: SimulatedCluster, request: Callable[[str, NodeId], None]) -> None:
        self._cluster = cluster
        self._settings = cluster.settings
        self._rng = Random(f"{cluster.seed}/nemesis")
        self._request = request
        """A callback that makes a client send an operator request. Its arguments are the kind of request ("transfer" or "snapshot") and the
        target node.
        """
        self.on = True
        self._lost_writes = LostWrites(cluster, self._kill, lambda: self.on and self.corruptions.is_repaired)
        self.corruptions = Corruptions(cluster)
        self.injection_count = 0
        self.counts: dict[str, int] = {}
        """The number of times that each fault was injected."""
        self.counts_while_asleep = Counter[str]()
        self._faults: dict[str, Callable[..., bool | None]] = {
            name: partial(self._link_fault, name) if name in LINK_FAULTS else getattr(self, "_" + re.sub("[ -]", "_", name))
            for name in NODE_FAULTS
        } | {name: partial(self._network_fault, name) for name in NETWORK_FAULTS}

    def start(self) -> None:
        if self._settings.fault_ns and any(self._settings.weights.values()):
            self._next()

    def stop(self) -> None:
        self.on = False

    def _later(self, mean_ns: int, action: Callable[..., None], *args: object) -> None:
        self._cluster.schedule.after(self._rng.randrange(2 * mean_ns) + 1, action, *args)

    def _next(self) -> None:
        self._cluster.schedule.after(
            Random(f"{self._cluster.seed}/pause {self.injection_count}").randrange(2 * self._settings.fault_ns) + 1, self._inject
        )

    def _inject(self) -> None:
        if not self.on:
            return
        self.injection_count += 1
        self._rng = Random(f"{self._cluster.seed}/strike {self.injection_count}")
        weights = {resolve(word): weight for word, weight in self._settings.weights.items()}
        name = self._rng.choices(list(self._faults), [weights.get(fault, 0) for fault in self._faults])[0]
        self._cluster.trace.record("--", name, hashed_as=recorded(name))
        is_asleep = any(replica.is_leader and replica.driver.is_asleep for replica in self._cluster.replicas())
        if self._try_fault(name):
            if is_asleep:
                self.counts_while_asleep[name] += 1
            self.counts[name] = self.counts.get(name, 0) + 1
        self._next()

    def _try_fault(self, name: str) -> bool:
        """Injects the fault, and returns False if it found no target."""
        if name not in HOST_FAULTS:
            return self._faults[name]() is not False
        host = self._running_host()
        return host is not None and self._faults[name](host) is not False

    # Targets

    def _running_host(self) -> Host | None:
        """Chooses a running host. The leader is favoured, because faults on the leader expose the most bugs."""
        up = [host for host in self._cluster.hosts.values() if host.is_up]
        leader = self._cluster.leader()
        if leader is not None and self._rng.random() < 0.3:
            return self._cluster.hosts[leader]
        return self._rng.choice(up) if up else None

    def _shuffled(self) -> list[NodeId]:
        names = list(self._cluster.hosts)
        self._rng.shuffle(names)
        return names

    # Processes

    def _restart(self, host: Host) -> None:
        if self.on and not host.is_up:
            host.start()

    def _kill(self, host: Host) -> None:
        host.crash(power_loss=self._rng.random() < 0.5)
        self._later(self._settings.repair_ns, self._restart, host)

    def _kill_soon(self, host: Host) -> None:
        host.lose_power_soon()
        self._later(self._settings.repair_ns, self._restart, host)  # This has no effect if the crash has not happened yet.
        self._cluster.schedule.after(2 * self._settings.repair_ns, self._restart, host)

    def _kill_all(self) -> None:
        """Crashes all machines. Either they all crash immediately, or each machine crashes during one of its next few disk operations."""
        within = self._rng.random() < 0.5
        for host in self._cluster.hosts.values():
            if host.is_up and within:
                self._kill_soon(host)
            elif host.is_up:
                self._kill(host)

    def _stop(self, host: Host) -> None:
        """Stops a node gracefully, and starts it again once it has exited, even if the faults have ended by then."""
        host.stop()
        self._start_after_exit(host, host.life)

    def _start_after_exit(self, host: Host, life: int) -> None:
        if host.life == life and not host.is_up:
            host.start()
        elif host.life == life:
            self._cluster.schedule.after(EXIT_POLL_NS, self._start_after_exit, host, life)

    def _pause(self, host: Host) -> bool:
        if host.process is None or host.process.is_paused:
            return False
        host.pause()
        self._later(PAUSE_NS_MAX // 2, self._resume, host, host.life)
        return True

    def _resume(self, host: Host, life: int) -> None:
        if host.life == life:
            host.resume()

    def _clock_drift(self, host: Host) -> None:
        host.clock.drift(self._rng.randint(-DRIFT_MAX_PPM, DRIFT_MAX_PPM))

    def _corrupt_state(self, host: Host) -> bool:
        return self._lost_writes.is_repaired() and self.corruptions.inject(host)

    # Links

    def _link_fault(self, fault: str) -> bool:
        choice = choose(fault, self._shuffled(), self._rng, SEVERITY, self._settings.rule)
        if choice.rule is not None:
            self._cluster.set(choice.pairs, choice.rule)
        elif choice.steps:
            for step in choice.steps:
                self._cluster.schedule.after(step.after_ns, self._step, step)
        else:
            self._cut(choice.pairs)
        return bool(choice.pairs)

    def _network_fault(self, fault: str) -> bool:
        victim = self._running_host()
        if victim is None:
            return False
        self._cluster.trace.record("--", INJECTORS[fault](self._cluster, self._rng, victim.name))
        self._later(8 * self._settings.repair_ns, self._heal_network)
        return True

    def _heal_network(self) -> None:
        if self.on:
            heal_network(self._cluster)

    def _cut(self, pairs: list[Pair]) -> bool:
        self._cluster.cut(pairs)
        if pairs and self._rng.random() < 0.7:
            self._later(4 * self._settings.repair_ns, self._restore, pairs)
        return bool(pairs)

    def _restore(self, pairs: list[Pair]) -> None:
        if self.on:
            self._cluster.restore(pairs)

    def _isolate_leader(self) -> bool:
        leader = self._cluster.leader()
        return leader is not None and self._cut(shapes.isolate(list(self._cluster.hosts), leader))

    def _step(self, step: LinkChange) -> None:
        if self.on:
            (self._cluster.cut if step.cut else self._cluster.restore)(list(step.pairs))

    def _reset(self) -> bool:
        names = self._shuffled()
        if len(names) > 1:
            self._cluster.streams.reset(names[0], names[1])
        return len(names) > 1

    def _heal(self) -> None:
        self._cluster.restore()
        for host in self._cluster.hosts.values():
            host.has_slow_disk = False

    # Disks

    def _slow_disk(self, host: Host) -> None:
        host.has_slow_disk = not host.has_slow_disk

    def _stall_disk(self, host: Host) -> None:
        host.disk.is_stalled = True
        self._later(STALL_NS_MAX // 2, host.disk.end_stall)

    def _damage_snapshot(self, host: Host) -> bool:
        groups = [replica.snapshots for replica in host.node.replicas] if host.node is not None else []
        paths = [each.store.path(each.newest) for each in groups if each.newest is not None]
        return bool(paths) and host.disk.damage(self._rng.choice(paths), self._rng)

    def _fail_disk(self, host: Host) -> None:
        """Makes all further syncs fail, and restarts the node some time later as an operator would."""
        host.fail_disk()
        self._later(PAUSE_NS_MAX // 2, self._replace_process, host, host.life)

    def _replace_process(self, host: Host, life: int) -> None:
        if host.life == life and host.is_up:
            self._kill(host)

    def _shorten_log(self, host: Host) -> bool:
        return self._lost_writes.shorten_log(host, self._rng)

    def _roll_back_disk(self, host: Host) -> bool:
        return self._lost_writes.copy_disk(host, clones=False)

    def _clone(self, host: Host) -> bool:
        return self._lost_writes.copy_disk(host, clones=True)

    # Operator requests

    def _transfer(self) -> None:
        self._request("transfer", self._rng.choice(list(self._cluster.hosts)))

    def _snapshot(self) -> None:
        self._request("snapshot", self._rng.choice(list(self._cluster.hosts)))
