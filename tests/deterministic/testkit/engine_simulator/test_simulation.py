"""The engine simulator is deterministic, fast enough, and able to detect violations."""

from dataclasses import replace
from random import Random

import pytest

from quorate.protocols.core import Configuration, Effects, Entry, Kind, Snapshot
from quorate.testkit.engine_simulator import Campaign, Result, Settings, Violation, World, swarm
from quorate.testkit.engine_simulator.campaign import CONVERGENCE, PROGRESS
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.invariants.committed_log import APPLIED_ONCE, COMMITTED_PREFIXES, REFUSED_IS_DEFINITE, CommittedLog
from quorate.testkit.engine_simulator.invariants.consensus import LEADER_COMPLETE, LOG_MATCHING, QUORUM_DURABLE, SNAPSHOT_STATE
from quorate.testkit.engine_simulator.world.clock import DRIFT_MAX_PPM, NodeClock
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule
from quorate.testkit.engine_simulator.world.world import member
from quorate.testkit.fault_names import ENGINE_FAULTS
from tests.deterministic.testkit.engine_simulator.toy_core import TOY, ToyCore

MEMBERSHIP = ("learner", "promote", "remove", "wipe-disk", "flip-bit")
"""Faults that change the membership, directly or because a member without its disk must be replaced."""


def toy_settings(seed: int) -> Settings:
    """Settings that the toy engine supports: no membership changes, no snapshots."""
    settings = swarm(seed)
    settings.compact_every = 0
    settings.weights = tuple(0 if name in MEMBERSHIP else weight for name, weight in zip(ENGINE_FAULTS, settings.weights))
    return settings


def run_toy(seed: int, disk_class: type[SimulatedDisk] = SimulatedDisk) -> Result:
    return Campaign(TOY, seed, settings=toy_settings(seed), disk_class=disk_class).run(2_000, liveness=False)


def test_tracing_does_not_change_what_happens() -> None:
    assert Campaign(RAFT, 5).run(1_000).fingerprint == Campaign(RAFT, 5, trace=True).run(1_000).fingerprint


def test_different_seeds_give_different_runs() -> None:
    assert 20 == len({Campaign(RAFT, seed).run(300, liveness=False).fingerprint for seed in range(20)})


def test_clocks_never_run_backwards_and_stay_within_their_bound() -> None:
    rng, clock, now, before = Random(1), NodeClock(1_000_000, offset_ns=77), 0, 0
    for _ in range(500):
        now += rng.randrange(10_000_000)
        if rng.random() < 0.2:
            clock.drift(now, rng.choice((-DRIFT_MAX_PPM, DRIFT_MAX_PPM)))
        local = clock.local_ns(now)
        assert local >= before
        assert abs(local - 77 - now) <= now * DRIFT_MAX_PPM // 1_000_000 + 500
        before = local


def test_events_of_one_instant_run_in_a_seeded_order() -> None:
    def order(seed: int) -> list[int]:
        schedule, ran = Schedule(Random(seed)), list[int]()
        for number in range(8):
            schedule.after(5, ran.append, number)
        while schedule.step():
            pass
        return ran

    assert order(1) == order(1)
    assert order(1) != order(2)


# --- the ordinary workload on a correct engine ---


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 40), marks=pytest.mark.full)], ids=["few", "many"])
def test_raft_keeps_every_invariant_on_ordinary_seeds(seeds: range) -> None:
    """A small sample for every test run; CI and people run more with the command."""
    broken = [result for result in (Campaign(RAFT, seed).run(2_500) for seed in seeds) if result.violation is not None]

    assert [] == [(result.seed, str(result.violation)) for result in broken]


@pytest.mark.full
def test_the_sample_reaches_every_fault_and_every_outcome() -> None:
    seen: dict[str, int] = {}
    for seed in range(100, 180):
        settings = swarm(seed)
        settings.fault_ns = 100 * MILLISECOND
        for name, count in Campaign(RAFT, seed, settings=settings).run(3_000, liveness=False).counts.items():
            seen[name] = seen.get(name, 0) + count
    outcomes = [
        f"{kind} {outcome}" for kind in ("write", "read", "lease", "change", "transfer") for outcome in ("done", "refused", "unknown")
    ]

    assert [] == [name for name in (*ENGINE_FAULTS, *outcomes) if not seen.get(name)]


@pytest.mark.full
def test_the_toy_engine_keeps_the_invariants_that_it_has() -> None:
    assert [None] * 30 == [run_toy(seed).violation for seed in range(30)]


# --- broken drivers and disks are detected under the toy engine ---


def found(seeds: range, disk_class: type[SimulatedDisk]) -> set[str]:
    """The invariants that a few seeds of the ordinary workload report."""
    violations = [run_toy(seed, disk_class).violation for seed in seeds]
    return {violation.invariant for violation in violations if violation is not None}


def test_a_disk_that_lies_about_fsync_is_found() -> None:
    class LyingDisk(SimulatedDisk):
        def crash(self) -> None:
            super().crash()
            last = max(self.durable.entries, default=0)
            self.durable.entries.pop(last, None)

    assert {QUORUM_DURABLE, LEADER_COMPLETE} & found(range(40), LyingDisk)


def test_a_healed_quorum_without_progress_is_detected() -> None:
    """The toy engine has no elections, so it makes no progress if its only leader is outside the healed quorum."""
    settings = toy_settings(1)
    settings.nodes, settings.clients = 3, 1
    campaign = Campaign(TOY, 1, settings=settings)
    campaign._quorum = lambda: ["n2", "n3"]  # type: ignore[method-assign]
    campaign.world.start = lambda node: None if node.name == "n1" else node.start()  # type: ignore[method-assign]
    result = campaign.run(100)

    assert result.violation is not None
    assert PROGRESS == result.violation.invariant


def test_commits_of_new_entries_do_not_extend_the_time_limit_for_an_acknowledgement() -> None:
    campaign = Campaign(RAFT, 1, nodes=3)
    campaign.workload.done = lambda kind: 0  # type: ignore[method-assign]
    result = campaign.run(100)

    assert PROGRESS == result.violation.invariant
    assert campaign.world.checker.committed_log.end > 100


# --- the committed log ---


def command(index: int, term: int = 1, origin: int = 0, data: bytes = b"x") -> Entry:
    return Entry(index, term, origin or index, Kind.COMMAND, data)


def committed_log() -> CommittedLog:
    made = CommittedLog(World(TOY, Settings(), 1).bootstrap)
    made.commit(command(1), "n1", 1)
    made.commit(command(2), "n1", 1)
    return made


@pytest.mark.parametrize(
    ("entry", "invariant"),
    [
        (command(2, data=b"y"), COMMITTED_PREFIXES),
        (command(2, term=3), COMMITTED_PREFIXES),
        (command(4), COMMITTED_PREFIXES),
        (command(3, origin=1), APPLIED_ONCE),
    ],
)
def test_the_ledger_refuses_a_second_history(entry: Entry, invariant: str) -> None:
    with pytest.raises(Violation) as caught:
        committed_log().commit(entry, "n2", 1)

    assert invariant == caught.value.invariant


def test_a_refused_proposal_must_not_commit_later_nor_have_committed_before() -> None:
    after, before = committed_log(), committed_log()
    after.refused(3, "n1")

    with pytest.raises(Violation, match=REFUSED_IS_DEFINITE):
        after.commit(command(3), "n1", 1)
    with pytest.raises(Violation, match=REFUSED_IS_DEFINITE):
        before.refused(2, "n1")


# --- the checker, on effects that no correct core produces ---


def watched(effects: Effects) -> str:
    """The invariant that the second of two nodes breaks by taking these effects, after three committed entries."""
    campaign = Campaign(TOY, 1, settings=Settings(nodes=3, clients=1, compact_every=0, read_ppm=0))
    campaign.run(600, liveness=False)
    node = campaign.world.nodes["n2"]
    assert isinstance(node.core, ToyCore)
    with pytest.raises(Violation) as caught:
        campaign.world.checker.took(node, node.core, effects)
        node.written.add(effects)
        campaign.world.checker.wrote(node, node.core, effects)
    return caught.value.invariant


def test_two_entries_of_one_index_and_term_are_found() -> None:
    assert LOG_MATCHING == watched(Effects(9_999, entries=[command(2, data=b"another")]))


def test_a_snapshot_past_the_commit_point_is_found() -> None:
    assert SNAPSHOT_STATE == watched(Effects(9_999, snapshot=Snapshot("s", 10_000, 1, Configuration())))


def test_bounds_are_stated_in_virtual_time() -> None:
    """Liveness bounds are minutes of virtual time, so that a stuck run ends."""
    campaign = Campaign(RAFT, 1)

    assert campaign._timeouts(1) == RAFT.election_ticks * campaign.settings.tick_ns < 10 * SECOND
    assert PROGRESS != CONVERGENCE


# --- required progress ---


def test_clients_stay_awake_while_progress_is_required_and_none_is_required_while_all_sleep() -> None:
    """KRaft's seed 41590: the only client slept for longer than the bound."""
    campaign = Campaign(RAFT, 1, settings=Settings(clients=1, idle_ppm=1_000_000))
    campaign.run(1, liveness=False)
    while not campaign.workload.idle_ns():
        campaign.world.step()
    wakes_ns = campaign.world.schedule.now + campaign.workload.idle_ns()
    campaign.workload.long_timeouts = True
    campaign.world.schedule.run_until(wakes_ns - 1)
    asleep = campaign.workload.counts.copy()
    campaign.world.schedule.run_until(wakes_ns + SECOND)

    assert sum(asleep.values()) + 10 < sum(campaign.workload.counts.values())
    assert 0 == campaign.workload.idle_ns()


def test_a_learner_that_the_leader_will_promote_counts_as_a_voter_who_may_be_missing() -> None:
    """Found by seeds 1001587, 1006993 and 1008323: progress was demanded of a quorum that a promotion made too small."""
    world = World(RAFT, Settings(nodes=3), seed=1)
    joining = member(4, voter=False, promote=True)
    world.add(joining, Configuration())
    world.checker.committed_log.configuration = replace(world.bootstrap, index=1).with_member(joining)

    assert not world.is_quorum(["n1", "n2"])
    assert world.is_quorum(["n1", "n2", "n3"])
    assert world.is_quorum(["n1", "n2", "n4"])

    world.checker.committed_log.configuration = replace(world.bootstrap, index=1).with_member(member(4, voter=False))

    assert world.is_quorum(["n1", "n2"])
