"""The settings of a run: the number of nodes, the network, the disks, and the kinds and frequency of faults.

`swarm` derives all of these settings from the seed. Any fault rate can be zero.
"""

from dataclasses import dataclass, field, replace
from random import Random

from quorate.cluster.config.settings import UNSAFE, EngineName, LogConfig, TimingConfig
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.world.policy import Jitter, Rule
from quorate.testkit.engine_simulator.world.schedule import MICROSECOND, MILLISECOND, SECOND
from quorate.testkit.fault_names import NETWORK_FAULTS, NODE_FAULTS

CONSENSUS = tuple(engine for engine in ENGINES if engine not in UNSAFE)
"""The engines that provide all the guarantees that a run checks."""

QUIET = Rule(delay_ns=200 * MICROSECOND)
"""The network conditions of a link without faults. The links between clients and nodes start with these conditions."""
NEMESIS_SHARE = 0.25
"""The share of network seeds that check only safety and recovery, under any mix of faults."""
EPISODE_TIMEOUT_MS = 180_000
"""The timeout of requests in episodes. The thinnest link carries the largest value thirty times within it."""


@dataclass(slots=True)
class RunSettings:
    """The settings of one run. The defaults inject no faults."""

    engine: EngineName = "raft"
    """The engine that the nodes run, which is one of CONSENSUS."""
    nodes: int = 3
    joining: int = 0
    """The number of additional nodes that wait to be added to the cluster."""
    rule: Rule = QUIET
    packet_level: bool = False
    """True for TCP with bandwidth, congestion control and the timers of Linux. See the `packets` package."""
    send_buffer_bytes: int = 1 << 20
    """The size of a socket's send buffer in the packet-level model. Linux chooses between about 64 KiB and 4 MiB."""
    timing: TimingConfig = field(default_factory=lambda: TimingConfig(election_timeout_ms=300, heartbeat_ms=50, lease_ms=100))
    log: LogConfig = field(default_factory=lambda: LogConfig(segment_mib=1, snapshot_mib=1, keep_mib=0))
    timer_rests: bool = False
    """True if an idle node skips timer ticks, as the process of a real node does."""
    fsync_ns: int = 300 * MICROSECOND
    slow_fsync_ppm: int = 0
    slow_fsync_ns: int = 200 * MILLISECOND
    reserve_mib: int = 0
    """The nodes' `disk.reserve_mib` setting. Each node compares this reserve with `Host.free_bytes`."""
    clients: int = 3
    workers: int = 2
    """The number of concurrent operations per client."""
    burst: int = 1
    """The number of operations that a worker sometimes starts in one event loop iteration. Their writes form a batch."""
    keys: int = 3
    value_bytes: int = 8
    large_count: int = 0
    """The number of puts in a run, or in each episode, that may have a large value, up to the size limit."""
    think_ns: int = 20 * MILLISECOND
    timeout_ms: int = 2_000
    read_share: float = 0.4
    ranges: float = 0.0
    """The fraction of reads that are range reads. A nonzero value also enables two-key transactions. Range reads and transactions prevent
    the linearizability checker from checking each key separately.
    """
    lease_reads: float = 0.0
    """The fraction of reads that the leader serves under its lease."""
    faults_ns: int = 10 * SECOND
    """The duration of the first phase of a run, in which the clients apply load and faults are injected."""
    fault_ns: int = 0
    """The mean time between faults, or 0 for no faults."""
    weights: dict[str, int] = field(default_factory=dict)
    """The relative probability of each fault in NODE_FAULTS and NETWORK_FAULTS, keyed by the fault's name or alias."""
    repair_ns: int = 500 * MILLISECOND
    """The mean time until a crashed node restarts. The mean time until a disconnected link is restored is four times this value."""
    groups: int = 0
    """The number of additional groups, named "g1", "g2" and so on. Each group has its own worker and its own history."""
    break_ns: int = 0
    """The length of the breaks that all clients take together, so that the groups fall asleep between bursts of requests."""
    episodes: int = 0
    """If not 0, this many episodes replace the nemesis, and the run checks liveness during the faults (see `episodes.py`). Episodes
    use the faults that have a weight.
    """

    @property
    def group_names(self) -> tuple[str, ...]:
        return tuple(f"g{number}" for number in range(1, self.groups + 1))


def swarm(seed: int, engine: EngineName = "raft") -> RunSettings:
    """Derives random settings from a seed (swarm testing). A given seed produces the same settings regardless of the engine."""
    rng = Random(f"{seed}/runtime swarm")
    pick = rng.choice
    election_ms = pick((150, 300, 1_000))
    return RunSettings(
        engine=engine,
        nodes=pick((1, 3, 3, 3, 3, 5)),
        rule=Rule(
            delay_ns=pick((50, 200, 1_000, 5_000)) * MICROSECOND,
            jitter_ns=pick((0, 100, 1_000, 10_000)) * MICROSECOND,
            drop_ppm=pick((0, 0, 1_000, 20_000)),
            duplicate_ppm=pick((0, 0, 10_000)),
            reorder_ppm=pick((0, 0, 10_000)),
            reorder_ns=pick((1, 10, 100)) * MILLISECOND,
            jitter=pick((Jitter.UNIFORM, Jitter.UNIFORM, Jitter.NORMAL, Jitter.EXPONENTIAL, Jitter.PARETO)),
        ),
        timing=TimingConfig(election_timeout_ms=election_ms, heartbeat_ms=election_ms // 5, lease_ms=election_ms // 3),
        fsync_ns=pick((30, 300, 3_000, 20_000)) * MICROSECOND,
        slow_fsync_ppm=pick((0, 0, 10_000, 50_000)),
        slow_fsync_ns=pick((50, 500, 2_000)) * MILLISECOND,
        clients=pick((2, 3, 5)),
        workers=pick((1, 2, 4)),
        keys=pick((1, 3, 6)),
        value_bytes=pick((8, 8, 8, 500, 4_000)),
        think_ns=pick((5, 20, 60)) * MILLISECOND,
        timeout_ms=pick((500, 2_000, 5_000)),
        read_share=pick((0.2, 0.5)),
        lease_reads=pick((0.0, 0.5)),
        ranges=pick((0.0, 0.0, 0.1)),
        fault_ns=pick((100, 200, 500, 2_000)) * MILLISECOND,
        weights={name: 0 if rng.random() < 0.4 else rng.randint(1, 8) for name in NODE_FAULTS},
        repair_ns=pick((100, 500, 1_500)) * MILLISECOND,
        groups=pick((0, 0, 2)),
        burst=pick((1, 2, 3)),
        break_ns=pick((0, 0, 0, 2, 3)) * SECOND,
    )


def network_swarm(seed: int, engine: EngineName = "raft") -> RunSettings:
    """Derives settings with the packet-level model from a seed. Most seeds run episodes with the default timing of a real node. The others
    add the network faults to those of `swarm`.
    """
    rng = Random(f"{seed}/network swarm")
    pick = rng.choice
    settings = replace(
        swarm(seed, engine),
        packet_level=True,
        send_buffer_bytes=pick((64, 256, 1_024, 4_096)) << 10,
        timer_rests=True,
        nodes=pick((3, 3, 3, 3, 3, 5)),
        clients=pick((1, 2, 3)),
        workers=pick((1, 1, 2)),
        large_count=pick((1, 2, 3)),
        groups=0,
    )
    if rng.random() < NEMESIS_SHARE:
        weights = settings.weights | {name: pick((0, 5, 20)) for name in NETWORK_FAULTS}
        return replace(settings, weights=weights, think_ns=100 * MILLISECOND, faults_ns=5 * SECOND, break_ns=0)
    return replace(
        settings,
        episodes=pick((1, 1, 2)),
        weights=dict.fromkeys((*NETWORK_FAULTS, "kill", "isolate"), 1),
        rule=QUIET,
        timing=TimingConfig(),
        log=pick((settings.log, LogConfig(segment_mib=1))),
        fsync_ns=pick((300, 3_000)) * MICROSECOND,
        slow_fsync_ppm=0,
        think_ns=pick((300, 1_000)) * MILLISECOND,
        timeout_ms=EPISODE_TIMEOUT_MS,
    )
