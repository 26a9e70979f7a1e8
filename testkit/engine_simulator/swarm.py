"""Swarm testing: the seed chooses the number of nodes, the enabled faults and their rates, which may be zero.

Every rate depends only on the seed, so the seed is enough to replay a run. Omitting features finds bugs that stay hidden when all features
are enabled (Groce et al., "Swarm testing", 2012).
"""

from dataclasses import dataclass
from random import Random

from quorate.testkit.engine_simulator.world.clock import DRIFT_MAX_PPM
from quorate.testkit.engine_simulator.world.policy import Jitter, Rule
from quorate.testkit.engine_simulator.world.schedule import MICROSECOND, MILLISECOND
from quorate.testkit.fault_names import ENGINE_FAULTS

# The tick length of every core. Engines count timeouts in ticks, so only ratios matter.
TICK_NS = 10 * MILLISECOND

PROFILES: dict[str, frozenset[str]] = {
    "anything": frozenset(),
    "elections": frozenset(
        {"kill", "kill at step", "kill repeatedly", "kill all", "transfer", "reset", "isolate leader", "drop first", "one-way", "heal"}
    ),
    "leases": frozenset(
        {"pause", "isolate leader", "delay", "bridge", "reset", "transfer", "clock drift", "kill at step", "kill all", "heal"}
    ),
    "disks": frozenset({"slow-disk", "stall-disk", "fail-disk", "kill at step", "kill soon", "isolate leader", "partition", "heal"}),
    "members": frozenset({"learner", "promote", "remove", "transfer", "wipe-disk", "isolate leader", "kill", "heal"}),
}
"""The faults that each profile injects most often. Combining related faults helps to find rare bugs."""

QUIET = Rule(delay_ns=200 * MICROSECOND)


@dataclass(frozen=True, slots=True)
class Slowness:
    """The time that every sync takes and the one-way delay of every link, in election timeouts."""

    disks: float = 0
    links: float = 0

    def __str__(self) -> str:
        return f"every sync takes {self.disks:g} and every message {self.links:g} election timeouts"

    @property
    def limit_timeouts(self) -> int:
        """The time within which a cluster must elect a leader and commit. Each step of the backoff costs a few syncs and round trips."""
        return round(40 + 30 * self.disks + 80 * self.links)


SLOWNESSES = (
    Slowness(disks=1.2),
    Slowness(disks=2.5),
    Slowness(disks=5),
    Slowness(links=0.6),
    Slowness(links=2.5),
    Slowness(links=5),
    Slowness(1.2, 1.2),
    Slowness(5, 5),
)
SLOW_SHARE = 0.05
"""The fraction of seeds that have a slow phase. It is small because that phase takes longer than the rest of a run."""
SLEEP_SHARE = 0.2
"""The fraction of seeds that have a sleep phase, which doubles the length of a run."""


@dataclass(slots=True)
class Settings:
    """The configuration of one simulator run. The defaults describe a run without faults."""

    nodes: int = 3
    tick_ns: int = TICK_NS
    rule: Rule = QUIET
    turn_ns: int = 0
    """The maximum time that input waits at a node before the node handles all of its pending input as one batch."""
    fsync_ns: int = 300 * MICROSECOND
    slow_fsync_ns: int = 200 * MILLISECOND
    slow_fsync_ppm: int = 0
    apply_slice: int = 0
    """The maximum number of entries that a node applies at a time, or 0 for no limit."""
    compact_every: int = 20
    """The number of entries applied between snapshots, or 0 to disable snapshots."""
    snapshot_ns: int = 20 * MILLISECOND
    """The minimum duration of a snapshot transfer. The maximum duration is ten times this value."""
    snapshot_break_ppm: int = 0
    hint_ppm: int = 1_000_000
    """The probability that a peer is notified promptly of a broken connection."""
    clients: int = 3
    think_ns: int = 5 * MILLISECOND
    timeout_ns: int = 600 * MILLISECOND
    read_ppm: int = 400_000
    lease_ppm: int = 500_000
    """The fraction of reads that are lease reads."""
    retries: int = 3
    """The number of times that a client retries a write with an unknown outcome before it gives up."""
    two_nodes_ppm: int = 0
    """The probability that a write is sent to two nodes at once."""
    short_timeout_ppm: int = 0
    """The probability that a client uses a tenth of the normal timeout (`timeout_ns`), and so retries while its first request is still in
    flight.
    """
    delayed_ppm: int = 0
    """The probability that a request reaches its node very late."""
    idle_ppm: int = 0
    """The probability that a client becomes idle after a call, possibly for longer than its session's time to live."""
    read_back_ppm: int = 0
    """The probability that an acknowledged write is immediately followed by a read from another client, on any node."""
    fault_ns: int = 0
    """The mean time between faults, or 0 to disable faults."""
    profile: str = "anything"
    """The name of one of the PROFILES."""
    weights: tuple[int, ...] = (0,) * len(ENGINE_FAULTS)
    """The relative frequency of each fault in ENGINE_FAULTS."""
    repair_ns: int = 500 * MILLISECOND
    """The mean time until a crashed node restarts."""
    heal_ns: int = 1_000 * MILLISECOND
    """The mean time until a cut link is healed."""
    variant: int = 0
    """Random bits from which an engine chooses its own options."""
    slowness: Slowness | None = None
    """If this is set, the healed quorum must also replace its leader while all disks and links are this slow."""
    sleeps: bool = False
    """True if the faults continue after the safety phase, while the clients pause and the group is allowed to sleep."""

    @property
    def clocks_jump(self) -> bool:
        """True if clocks can violate the drift bound on which leases rely."""
        return self.weights[ENGINE_FAULTS.index("clock")] > 0


def swarm(seed: int, nodes: int | None = None) -> Settings:
    """Returns the configuration for `seed`. `nodes` overrides the number of nodes."""
    rng = Random(f"{seed}/swarm")
    pick = rng.choice
    chosen = pick((1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5))
    settings = Settings(nodes=chosen if nodes is None else nodes)
    settings.rule = Rule(
        delay_ns=pick((50, 200, 1_000, 5_000)) * MICROSECOND,
        jitter_ns=pick((0, 100, 1_000, 10_000, 60_000)) * MICROSECOND,
        drop_ppm=pick((0, 0, 1_000, 20_000, 100_000)),
        duplicate_ppm=pick((0, 0, 1_000, 50_000)),
        reorder_ppm=pick((0, 0, 10_000, 100_000)),
        reorder_ns=pick((1, 10, 100, 1_000)) * MILLISECOND,
        stream=pick((False, False, True)),
        jitter=pick((Jitter.UNIFORM, Jitter.UNIFORM, Jitter.NORMAL, Jitter.EXPONENTIAL, Jitter.PARETO)),
        corrupt_ppm=pick((0, 0, 0, 1_000)),
        bytes_per_s=pick((0, 0, 0, 1_000_000)),
    )
    settings.turn_ns = pick((0, 0, 100 * MICROSECOND, 5 * MILLISECOND))
    settings.fsync_ns = pick((10, 300, 3_000, 30_000)) * MICROSECOND
    settings.slow_fsync_ppm = pick((0, 0, 10_000, 100_000))
    settings.slow_fsync_ns = pick((50, 500, 3_000)) * MILLISECOND
    settings.apply_slice = pick((0, 0, 1, 3))
    settings.compact_every = pick((0, 5, 20, 100))
    settings.snapshot_ns = pick((1, 20, 200)) * MILLISECOND
    settings.snapshot_break_ppm = pick((0, 100_000, 500_000))
    settings.hint_ppm = pick((0, 500_000, 1_000_000))
    settings.clients = pick((1, 3, 8))
    settings.think_ns = pick((5, 20, 100)) * MILLISECOND
    settings.read_ppm = pick((0, 300_000, 700_000))
    settings.lease_ppm = pick((0, 500_000, 1_000_000))
    settings.short_timeout_ppm = pick((0, 100_000, 500_000))
    settings.retries = pick((0, 3, 20))
    settings.two_nodes_ppm = pick((0, 0, 200_000))
    settings.delayed_ppm = pick((0, 0, 50_000))
    settings.idle_ppm = pick((0, 1_000, 10_000))
    settings.read_back_ppm = pick((0, 200_000, 1_000_000))
    settings.fault_ns = pick((50, 150, 400, 1_000)) * MILLISECOND
    settings.repair_ns = pick((10, 50, 200, 1_000)) * MILLISECOND
    settings.heal_ns = pick((150, 500, 2_000)) * MILLISECOND
    settings.profile = pick(tuple(PROFILES))
    settings.weights = _weights(PROFILES[settings.profile], rng)
    if settings.clocks_jump:
        settings.lease_ppm = 0
    elif settings.profile == "leases":
        settings.read_ppm, settings.lease_ppm, settings.read_back_ppm = 500_000, 800_000, pick((200_000, 1_000_000))
    settings.variant = rng.getrandbits(32)
    settings.slowness = pick(SLOWNESSES) if rng.random() < SLOW_SHARE else None
    settings.sleeps = rng.random() < SLEEP_SHARE
    return settings


def _weights(favoured: frozenset[str], rng: Random) -> tuple[int, ...]:
    """Chooses the relative frequency of each fault.

    If `favoured` is empty, any fault may be absent, rare or frequent. Otherwise the faults that it lists are frequent and most others are
    absent.
    """
    if not favoured:
        return tuple(0 if rng.random() < 0.4 else rng.randint(1, 8) for _ in ENGINE_FAULTS)
    rare = tuple(rng.randint(1, 2) if rng.random() < 0.3 else 0 for _ in ENGINE_FAULTS)
    # Clock jumps make leases unsafe and so disable lease reads. Only the profile "anything" includes them.
    return tuple(rng.randint(4, 16) if name in favoured else 0 if name == "clock" else few for name, few in zip(ENGINE_FAULTS, rare))


def drift_ppm(rng: Random) -> int:
    """Returns a random clock drift within the bound that leases may assume."""
    return rng.randint(-DRIFT_MAX_PPM, DRIFT_MAX_PPM)
