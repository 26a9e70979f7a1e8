"""The configuration that a seed chooses: how many nodes, which faults exist and how often, zero included (swarm testing).

Every rate comes from the seed and from nothing else, so that a seed alone replays a run. Groce et al., "Swarm testing" (2012): leaving
features out finds bugs that all of them together hide."""

from dataclasses import dataclass
from random import Random

from quorate.testkit.engine_simulator.world.clock import DRIFT_MAX_PPM
from quorate.testkit.engine_simulator.world.policy import Jitter, Rule
from quorate.testkit.engine_simulator.world.schedule import MICROSECOND, MILLISECOND
from quorate.testkit.fault_names import ENGINE_FAULTS

# One tick of every core. Engines count timeouts in ticks, so only ratios matter.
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
"""The most frequent faults of a world: related faults together find rare bugs."""

QUIET = Rule(delay_ns=200 * MICROSECOND)


@dataclass(slots=True)
class Settings:
    """One world's configuration. The defaults are a quiet one."""

    nodes: int = 3
    tick_ns: int = TICK_NS
    rule: Rule = QUIET
    turn_ns: int = 0
    """A node that is woken waits up to this long before it looks at everything that came in the meantime."""
    fsync_ns: int = 300 * MICROSECOND
    slow_fsync_ns: int = 200 * MILLISECOND
    slow_fsync_ppm: int = 0
    apply_slice: int = 0
    """At most this many entries are applied in one turn; 0 for all."""
    compact_every: int = 20
    """Entries applied between two snapshots; 0 for none."""
    snapshot_ns: int = 20 * MILLISECOND
    """A snapshot transfer takes between this and ten times as long."""
    snapshot_break_ppm: int = 0
    hint_ppm: int = 1_000_000
    """How often a peer is notified at once that a connection broke."""
    clients: int = 3
    think_ns: int = 5 * MILLISECOND
    timeout_ns: int = 600 * MILLISECOND
    read_ppm: int = 400_000
    lease_ppm: int = 500_000
    """The share of the reads that ask for the lease."""
    retries: int = 3
    """How often a client retries an uncertain write before it gives up."""
    two_nodes_ppm: int = 0
    """How often a write is sent to two nodes at once."""
    short_timeout_ppm: int = 0
    """How often a client waits a tenth of `timeout_ns` only, and retries while the first request is still under way."""
    delayed_ppm: int = 0
    """How often a request reaches its node very late."""
    idle_ppm: int = 0
    """How often a client is idle for longer than its session's time to live."""
    read_back_ppm: int = 0
    """How often another client reads from another node as soon as a write was acknowledged."""
    fault_ns: int = 0
    """Mean time between faults; 0 for none."""
    profile: str = "anything"
    """One of PROFILES."""
    weights: tuple[int, ...] = (0,) * len(ENGINE_FAULTS)
    """How likely each of ENGINE_FAULTS is."""
    repair_ns: int = 500 * MILLISECOND
    """Mean time until a crashed node restarts."""
    heal_ns: int = 1_000 * MILLISECOND
    """Mean time until a cut link is whole again."""
    variant: int = 0
    """Seeded bits from which an engine chooses its own options."""

    @property
    def clocks_jump(self) -> bool:
        """Whether clocks may break the bound that leases rely on."""
        return self.weights[ENGINE_FAULTS.index("clock")] > 0


def swarm(seed: int, nodes: int | None = None) -> Settings:
    """The configuration that this seed stands for; `nodes` overrides its number of nodes."""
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
    return settings


def _weights(favoured: frozenset[str], rng: Random) -> tuple[int, ...]:
    """Without favourites any fault may be absent, rare or frequent; with them they are frequent, and most others are absent."""
    if not favoured:
        return tuple(0 if rng.random() < 0.4 else rng.randint(1, 8) for _ in ENGINE_FAULTS)
    rare = tuple(rng.randint(1, 2) if rng.random() < 0.3 else 0 for _ in ENGINE_FAULTS)
    # A clock that jumps forbids leases altogether: only the profile `anything` has it.
    return tuple(rng.randint(4, 16) if name in favoured else 0 if name == "clock" else few for name, few in zip(ENGINE_FAULTS, rare))


def drift_ppm(rng: Random) -> int:
    """A rate error within the bound that leases may assume."""
    return rng.randint(-DRIFT_MAX_PPM, DRIFT_MAX_PPM)
