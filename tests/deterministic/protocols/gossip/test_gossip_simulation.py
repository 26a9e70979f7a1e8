"""Gossip in virtual time: failures are detected promptly and without false positives, and the store converges after any partition."""

from dataclasses import replace
from random import Random

import pytest

from quorate.protocols.gossip import Claim, GossipNode, GossipOptions, PeerDied, PeerJoined
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.shapes import LinkChange
from quorate.testkit.engine_simulator.gossip import LAN, GossipWorld, MakeNode
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from tests.support.seeds import first_in_gate

HUNDRED = [f"n{number:02}" for number in range(100)]
TEN = HUNDRED[:10]
HALF_LOST = replace(LAN, drop_ppm=500_000)


class WithoutRefutation(GossipNode):
    """Ablation without refutation: a suspected node does not respond."""

    def _refute(self, claim: Claim) -> None:
        pass


class KeepsIncarnation(GossipNode):
    """Ablation without incarnations: a suspected node repeats its previous claim."""

    def _refute(self, claim: Claim) -> None:
        self._announce(self.claim)


class WithoutIndirectProbes(GossipNode):
    """Ablation without indirect probes."""

    def _probe_indirectly(self, probe: object) -> None:
        pass


class SyncsOnlyToJoin(GossipNode):
    """Ablation without anti-entropy."""

    def _sync(self, address: str) -> None:
        if not self.members:
            super()._sync(address)


def settled(names: list[str], seed: int = 1, **more: object) -> GossipWorld:
    """Returns a world in which all nodes know each other."""
    world = GossipWorld(names, seed, **more)
    world.advance(8_000)
    assert all(world.view(name) == set(names) for name in names)
    world.reported.clear()
    return world


@pytest.mark.parametrize("seed", first_in_gate(range(3)))
def test_a_hundred_nodes_detect_a_failure_in_ten_seconds_without_false_positives(seed: int) -> None:
    world = settled(HUNDRED, seed)
    world.stall("n07", 5_000)
    world.advance(300)
    world.crash("n50")
    world.advance(10_000)

    assert [{"n50"}] * 99 == [set(HUNDRED) - world.view(name) for name in world.running]
    assert {"n50"} == {each.event.peer.name for each in world.events(PeerDied)}


@pytest.mark.parametrize("seed", range(3))
def test_ten_nodes_are_stable_while_half_of_all_datagrams_are_lost(seed: int) -> None:
    world = settled(TEN, seed, datagrams=HALF_LOST)
    world.advance(30_000)

    assert [] == world.reported


def deaths_after_a_stall(make: MakeNode) -> set[str]:
    world = settled(TEN, make=make)
    world.stall("n03", 5_000)
    world.advance(20_000)
    return {each.event.peer.name for each in world.events(PeerDied)}


def test_only_a_refutation_with_a_higher_incarnation_saves_a_paused_node() -> None:
    assert set() == deaths_after_a_stall(GossipNode)
    assert {"n03"} <= deaths_after_a_stall(WithoutRefutation)
    assert {"n03"} <= deaths_after_a_stall(KeepsIncarnation)


@pytest.mark.parametrize(("make", "is_suspected"), [(GossipNode, False), (WithoutIndirectProbes, True)])
def test_only_indirect_probes_prevent_suspicion_when_one_link_is_cut(make: MakeNode, is_suspected: bool) -> None:
    world = settled(TEN, make=make)
    world.cut([("n03", "n04"), ("n04", "n03")])
    world.advance(20_000)

    assert is_suspected == any(world[name].suspicions_count for name in TEN)


def write(world: GossipWorld, value: bytes) -> None:
    """Every node writes the same key, one of its own, a counter and a set."""
    for name in world.running:
        store = world[name].store
        store.put("flags", b"shared", name.encode() + value)
        store.put("flags", name.encode(), value)
        store.add("signups", 1)
        store.include("online", name.encode())


def has_converged(world: GossipWorld) -> bool:
    """Returns whether all nodes see all members and hold the same data."""
    names = set(world.running)
    return all(world.view(name) == names for name in names) and len({world[name].store.root for name in names}) == 1


def level_after(world: GossipWorld, ms_max: int) -> bool:
    end_ms = world.now_ms + ms_max
    while not has_converged(world) and world.now_ms < end_ms:
        world.advance(100)
    return has_converged(world)


SHAPES = {
    "isolate": shapes.isolate(TEN, "n03"),
    "halves": shapes.halves(TEN[:5], TEN[5:]),
    "minority": shapes.minority(TEN),
    "one_way": shapes.one_way(TEN[:4], TEN[4:]),
    "bridge": shapes.bridge(TEN),
    "ring": shapes.ring(TEN),
}
CHANGING = {
    "flapping": shapes.flapping(SHAPES["halves"], 3_000 * MILLISECOND, 4),
    "swizzle": shapes.swizzle(SHAPES["isolate"], 1_000 * MILLISECOND, Random(1)),
}


def partitioned(make: MakeNode, steps: list[LinkChange]) -> GossipWorld:
    """Every node writes during and after the time in which links are cut."""
    world = settled(TEN, make=make)
    for step in steps:
        world.schedule.after(step.after_ns, world.cut if step.cut else world.heal, step.pairs)
    world.advance(10)
    write(world, b"1")
    world.advance(24_000)
    write(world, b"2")
    world.heal()
    return world


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("shape", [*SHAPES, *CHANGING])
def test_all_nodes_converge_after_any_partition(shape: str) -> None:
    world = partitioned(GossipNode, CHANGING.get(shape) or [LinkChange(0, True, tuple(SHAPES[shape]))])

    assert level_after(world, 20_000)
    store = world["n03"].store
    assert (20, {name.encode() for name in TEN}) == (store.total("signups"), set(store.elements("online")))
    assert {name.encode(): b"2" for name in TEN}.items() <= dict(store.entries("flags")).items()


def test_without_anti_entropy_the_halves_never_rejoin() -> None:
    world = partitioned(SyncsOnlyToJoin, [LinkChange(0, True, tuple(SHAPES["halves"]))])

    assert not level_after(world, 100_000)


def test_an_isolated_node_answers_from_its_local_state() -> None:
    world = settled(TEN)
    world["n00"].store.put("flags", b"dark", b"on")
    world.advance(2_000)
    world.cut(SHAPES["isolate"])
    world["n00"].store.put("flags", b"dark", b"off")
    world.advance(2_000)

    assert b"on" == world["n03"].store.entry("flags", b"dark")
    world["n03"].store.add("signups", 1)
    assert 1 == world["n03"].store.total("signups")


@pytest.mark.full
def test_a_write_reaches_all_nodes_within_two_seconds() -> None:
    world = settled(HUNDRED)
    world["n42"].store.put("flags", b"dark", b"on")
    world.advance(2_000)

    assert {b"on"} == {world[name].store.entry("flags", b"dark") for name in HUNDRED}


def test_a_node_rejoins_after_an_undetected_restart() -> None:
    """This includes the seed node, which has no other node to contact."""
    world = settled(TEN)
    for name in ("n00", "n05"):
        world.crash(name)
        world.start(name)
    world.advance(8_000)

    assert has_converged(world)
    assert [] == world.events(PeerDied)
    assert set(TEN) - {"n00"} == {each.event.peer.name for each in world.events(PeerJoined) if each.by == "n00"}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", range(3))
def test_heartbeats_detect_a_failure_without_false_positives(seed: int) -> None:
    world = settled(TEN, seed, options=GossipOptions(phi=8))
    world.stall("n03", 5_000)
    world.advance(300)
    world.crash("n07")
    world.advance(13_000)

    assert [{"n07"}] * 9 == [set(TEN) - world.view(name) for name in world.running]
    assert {"n07"} == {each.event.peer.name for each in world.events(PeerDied)}


def after_faults(seed: int) -> GossipWorld:
    """Crashes, restarts, pauses, leaves and partitions at any time, on a network that loses, repeats and reorders; then it is repaired."""
    rng = Random(seed)
    names = TEN[: rng.randint(2, 10)]
    flaky = Rule(MILLISECOND, 20 * MILLISECOND, 300_000, 200_000, 300_000, 50 * MILLISECOND)
    world = GossipWorld(names, seed, datagrams=flaky, join=names)
    for _ in range(rng.randint(5, 30)):
        world.advance(rng.choice((10, 100, 1_000, 5_000, 20_000)))
        down = [name for name in names if name not in world.running]
        name = rng.choice(world.running)
        match rng.choice(("write", "write", "crash", "leave", "restart", "stall", "cut", "heal")):
            case "write":
                store = world[name].store
                store.put("flags", b"%d" % rng.randrange(3), rng.choice((None, name.encode())))
                store.add("signups", 1)
                rng.choice((store.include, store.exclude))("online", b"%d" % rng.randrange(3))
            case "crash" if len(world.running) > 1:
                world.crash(name)
            case "leave" if len(world.running) > 1:
                world[name].leave()
                world.advance(1_000)
                if name in world.running:
                    world.crash(name)
            case "restart" if down:
                world.start(rng.choice(down))
            case "stall":
                world.stall(name, rng.choice((500, 5_000, 60_000)))
            case "cut":
                shuffled = rng.sample(names, len(names))
                one, other = shuffled[: len(names) // 2], shuffled[len(names) // 2 :]
                world.cut(rng.choice((shapes.halves, shapes.one_way))(one, other))
            case "heal":
                world.heal()
    world.heal()
    world.advance(60_000)  # the longest pause ends
    return world


@pytest.mark.parametrize("seed", first_in_gate(range(10), 3))
def test_all_nodes_eventually_converge_after_any_faults(seed: int) -> None:
    world = after_faults(seed)

    assert level_after(world, 30_000), [world[name] for name in world.running]
