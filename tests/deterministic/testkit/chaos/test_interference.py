"""A record states only the faults that were in force, and a verdict blames the cluster only for what it did under the planned faults."""

import json
from dataclasses import replace
from subprocess import CompletedProcess

import pytest

from quorate.clock import NS_PER_S
from quorate.cluster.targets import docker
from quorate.cluster.targets.exits import ExitMonitor, UnexpectedExit
from quorate.cluster.targets.records import Process
from quorate.testkit.chaos import recording
from quorate.testkit.chaos.checks.verdict import Evidence, judge
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import Clock, DeviceFault, LinkFault, Pause, ProcessFault
from quorate.testkit.chaos.faults.ledger import DEVICES, LINKS, PROCESSES, FaultLedger, Observation, Place, Sighting, places_of
from quorate.testkit.chaos.faults.vocabulary import VERBS, parse
from quorate.testkit.chaos.record import FaultBand, ReplicaDigest, RunVerdict
from quorate.testkit.checkers.verdict import Validity, Verdict

INSTANT = ("restart", "transfer", "promote-by-hand", "damage-snapshot")
LASTING = [verb.example for name, verb in VERBS.items() if name not in INSTANT]
PASSED, INCONCLUSIVE, VIOLATED = RunVerdict.PASSED, RunVerdict.INCONCLUSIVE, RunVerdict.VIOLATED
SOUND = Evidence(
    checks=(Verdict("kv", Validity.VALID, "there is an order."),),
    bands=(FaultBand("1", "kill", "kill n1", ("n1",), (), 0, 15_000, {"processes": 1}),),
    acknowledged_before=1_000,
    acknowledged_after=1_000,
    deadline_ms=10_000.0,
    converged={"n1": ReplicaDigest(7, "a")},
)


class Run:
    """An injector's ledger, with scripted observations. Times are in seconds."""

    def __init__(self):
        self.attempted, self.reports = [], []
        self.ledger = FaultLedger(self.attempted)
        self.ledger.report = self.reports.append

    def begin(self, text, at=0, nodes=("n1",), ttl_s=75):
        fault = parse(text)
        links = ("n1>n2", "n2>n1") if isinstance(fault, LinkFault) else ()
        injection = Injection(f"{fault.verb}-{id(self)}-{len(self.attempted)}", fault, 0, ttl_s, nodes, at * NS_PER_S, links)
        self.attempted.append(injection)
        self.ledger.expect(injection)
        return injection

    def end(self, injection, at):
        self.ledger.release(injection)
        injection.ended_ns = at * NS_PER_S

    def see(self, at, place, *sightings, until=None):
        self.ledger.record(Observation(place, at * NS_PER_S, (until or at) * NS_PER_S, sightings))

    def band(self, injection):
        planned = FaultBand("1", injection.fault.verb, injection.text, injection.nodes, injection.links, 0, 15_000, {"effects": 1})
        return recording.as_observed(planned, injection, 0)

    def verdict(self, injection):
        cut_short = frozenset("1" * injection.was_cut_short)
        return judge(
            replace(SOUND, bands=(self.band(injection),), cut_short=cut_short, foreign=recording.foreign_bands(self.ledger.foreign, 0))
        )


def sighting_of(injection):
    match fault := injection.fault:
        case LinkFault():
            return Sighting("link", injection.id, str(fault), links=injection.links)
        case ProcessFault():
            return Sighting("pause" if isinstance(fault, Pause) else "down", "", str(fault), injection.nodes)
        case DeviceFault():
            return Sighting("clock" if isinstance(fault, Clock) else "disk", injection.id, str(fault), injection.nodes)
    return Sighting(fault.verb, injection.id, str(fault), injection.nodes)


@pytest.mark.parametrize("text", LASTING)
def test_every_kind_of_fault_counts_only_while_it_is_seen_in_force(text):
    results = []
    for lasts in (True, False):
        run = Run()
        injection = run.begin(text)
        [place] = places_of(injection)
        for at in range(1, 15):
            run.see(at, place, *[sighting_of(injection)] * (lasts or at < 3))
        run.end(injection, 15)
        run.see(16, place)
        band = run.band(injection)
        results.append((band.end_ms, band.planned_end_ms, band.ended_early, len(run.reports), run.verdict(injection)[0]))

    assert (15_000, None, "", 0, PASSED) == results[0]
    assert (2_000, 15_000, "Between 2.0 s and 3.0 s, something else ended it.", 1, INCONCLUSIVE) == results[1]


@pytest.mark.parametrize("text", LASTING)
def test_every_kind_of_fault_is_foreign_to_an_injector_that_did_not_start_it(text):
    run, theirs = Run(), Run().begin(text, nodes=("n2",))
    ours, [place], seen = run.begin("kill n1"), places_of(theirs), sighting_of(theirs)
    seen = replace(seen, kind="kill") if seen.kind == "down" else seen
    for at in range(1, 9):
        run.see(at, place, *[seen] * (3 <= at < 6))
    verdict, reasons = run.verdict(ours)

    assert (INCONCLUSIVE, 1, []) == (verdict, len(run.reports), run.ledger.active_foreign)
    assert reasons[0].startswith(f"A fault that this run did not inject was active from 3.0 s to 6.0 s: {seen.text}.")


@pytest.mark.parametrize(
    ("first", "second", "node", "is_legitimate"),
    [
        ("clock n1 +5s", "kill n1", "n1", True),
        ("clock n1 +5s", "restart n1", "n1", True),
        ("clock n1 +5s", "clock n1 -5s", "n1", True),
        ("clock n1 +5s", "full-disk n1", "n1", True),
        ("slow-disk n1 5ms", "stall-disk n1", "n1", True),
        ("pause n1", "pause n1", "n1", True),
        ("pause n1", "flip-bit n1", "n1", True),
        ("kill n1", "remove n1", "n1", True),
        ("clock n1 +5s", "kill n2", "n2", False),
        ("clock n1 +5s", "pause n1", "n1", False),
        ("clock n1 +5s", "slow-disk n1 5ms", "n1", False),
        ("kill n1", "clock n1 +5s", "n1", False),
        ("kill n1", "transfer n1", "n1", False),
        ("kill n1", "isolate n1", "n1", False),
        ("isolate n1", "kill n1", "n1", False),
        ("remove n1", "kill n1", "n1", False),
    ],
)
def test_only_an_own_fault_that_can_end_another_one_explains_its_end(first, second, node, is_legitimate):
    run = Run()
    injection = run.begin(first)
    [place] = places_of(injection)
    run.see(2, place, sighting_of(injection))
    run.end(run.begin(second, at=3, nodes=(node,)), 4)
    run.see(5, place)

    assert (2_000, PASSED if is_legitimate else INCONCLUSIVE) == (run.band(injection).end_ms, run.verdict(injection)[0])
    assert is_legitimate == (f"`{second}` ended it" in run.band(injection).ended_early)


def test_an_own_fault_that_the_first_one_has_survived_does_not_explain_its_end():
    run = Run()
    injection = run.begin("clock n1 +5s")
    run.end(run.begin("full-disk n1", at=1), 2)
    run.see(3, Place(DEVICES, "n1"), sighting_of(injection))
    run.see(4, Place(DEVICES, "n1"))

    assert injection.was_cut_short


@pytest.mark.parametrize(
    ("text", "verdict"), [("isolate n1", PASSED), ("pause n1", PASSED), ("stall-disk n1", PASSED), ("kill n1", INCONCLUSIVE)]
)
def test_a_fault_that_can_expire_may_do_so(text, verdict):
    run = Run()
    injection = run.begin(text, ttl_s=5)
    run.see(5, *places_of(injection))

    assert verdict is run.verdict(injection)[0]


def test_slow_observations_that_overlap_the_start_or_the_end_of_a_fault_show_no_interference():
    run, place = Run(), Place(PROCESSES, "n1")
    injection = run.begin("pause n1", at=2)
    run.see(1, place, until=3)
    run.see(5, place, sighting_of(injection))
    run.see(4, place, until=6)
    run.end(injection, 15)
    run.see(14, place, sighting_of(injection), until=20)
    assert ([], {}) == (run.reports, injection.early_ends)

    run.see(21, place, sighting_of(injection))
    assert ["A foreign fault is active: pause n1."] == run.reports


@pytest.mark.parametrize(
    ("links", "end_at", "verdict"),
    [(("n1>n2",), 9, INCONCLUSIVE), (("client>n2",), 9, PASSED), (("client>n1",), 9, INCONCLUSIVE), (("n2>client",), 2, INCONCLUSIVE)],
)
def test_a_silent_node_has_a_foreign_fault_unless_an_own_fault_affects_its_client_link(links, end_at, verdict):
    run = Run()
    planned, cut = run.begin("clock n1 +5s"), run.begin("cut")
    cut.links = links
    run.end(cut, end_at)
    run.see(3, Place("silence", "n2"), Sighting("silence", "", "n2 did not respond to the run", ("n2",)))

    assert verdict is run.verdict(planned)[0]


def test_the_stall_and_the_exit_of_an_own_power_failure_are_not_foreign():
    run = Run()
    run.begin("kill n1 --torn-tail")
    for name in ("n1", "n2"):
        run.see(1, Place(DEVICES, name), Sighting("disk", "", f"the disk of {name} is stalled", (name,)))

    assert ["A foreign fault is active: the disk of n2 is stalled."] == run.reports


def test_a_fault_that_ends_on_one_of_its_nodes_names_that_node():
    run = Run()
    injection = run.begin("kill n1,n2", nodes=("n1", "n2"))
    run.see(3, Place(PROCESSES, "n2"))
    band = run.band(injection)

    assert (15_000, None, "Between 0.0 s and 3.0 s, something else ended it on n2.") == (band.end_ms, band.planned_end_ms, band.ended_early)
    assert INCONCLUSIVE is run.verdict(injection)[0]


@pytest.mark.parametrize(
    ("links", "is_newer", "end_ms"), [(("n1>n2", "n2>n1"), True, 0), (("n1>n2",), True, 15_000), (("n1>n2", "n2>n1"), False, 15_000)]
)
def test_a_link_fault_is_not_in_force_below_a_newer_foreign_one(links, is_newer, end_ms):
    run = Run()
    injection = run.begin("isolate n1")
    both = sighting_of(injection), Sighting("link", "theirs", "delay 1 ms", links=links)
    run.see(3, Place(LINKS), *(both if is_newer else reversed(both)))

    assert (end_ms, INCONCLUSIVE) == (run.band(injection).end_ms, run.verdict(injection)[0])


@pytest.mark.parametrize(
    ("text", "start_ms", "end_ms"),
    [
        ("isolate leader", 2_000, 9_000),
        ("clock leader +1s", 2_000, 9_000),
        ("pause n1", 0, 9_000),
        ("transfer", 0, 9_000),
        ("kill n1", 0, 15_000),
        ("restart n1", 0, 15_000),
    ],
)
def test_a_fault_is_recorded_without_the_waits_around_it_unless_its_node_must_recover(text, start_ms, end_ms):
    run = Run()
    injection = run.begin(text, at=2)
    run.end(injection, 9)

    assert (start_ms, end_ms) == (run.band(injection).start_ms, run.band(injection).end_ms)


@pytest.mark.parametrize(
    ("finding", "near", "far"),
    [
        ({}, PASSED, PASSED),
        ({"stalls": ((30_000.0, 45_000.0),)}, INCONCLUSIVE, VIOLATED),
        ({"elections_ms": (45_000.0,)}, INCONCLUSIVE, VIOLATED),
        ({"failed_writes_ms": (29_000.0,)}, INCONCLUSIVE, VIOLATED),
        ({"unconverged": "there was no leader", "unconverged_ms": (25_000.0, 55_000.0), "converged": {}}, INCONCLUSIVE, VIOLATED),
        ({"elections_ms": (5_000.0, 35_000.0)}, VIOLATED, VIOLATED),
        ({"diverged": "the replicas differ"}, VIOLATED, VIOLATED),
        ({"checks": (Verdict("kv", Validity.INVALID, "a write was lost."),)}, VIOLATED, VIOLATED),
    ],
)
def test_a_foreign_fault_is_always_reported_and_excuses_only_the_liveness_failures_near_it(finding, near, far):
    for start_ms, expected in ((30_000, near), (100_000, far)):
        foreign = FaultBand("foreign-1", "pause", "n2 was paused", ("n2",), (), start_ms, start_ms + 10_000)
        verdict, reasons = judge(replace(SOUND, foreign=(foreign,), **finding))

        assert (expected, True) == (verdict, reasons[-1].endswith("n2 was paused."))


@pytest.mark.parametrize(
    ("was_requested", "node", "can_stop_node", "seen_at", "verdict"),
    [
        (True, "n3", False, 20, INCONCLUSIVE),
        (None, "n3", False, 20, INCONCLUSIVE),
        (False, "n2", True, 20, INCONCLUSIVE),
        (False, "n2", False, 20, VIOLATED),
        (False, "n3", True, 20, VIOLATED),
        (False, "n2", True, 40, VIOLATED),
    ],
)
def test_an_exit_is_not_a_violation_if_a_foreign_fault_can_have_caused_it(was_requested, node, can_stop_node, seen_at, verdict):
    run = Run()
    run.see(seen_at, Place(DEVICES, node), Sighting("disk", "theirs", "the disk is faulty", (node,), can_stop_node=can_stop_node))
    ending = UnexpectedExit("n2", 30 * NS_PER_S, "its process ended", (), was_requested=was_requested)

    assert verdict is judge(replace(SOUND, endings=recording.node_exits([ending], [], run.ledger.foreign, 0)))[0]


def test_one_program_learns_which_exits_another_one_requested():
    announced = set()
    ours, theirs = (ExitMonitor(lambda *_: [], lambda *key: announced.add(key), lambda *key: key in announced) for _ in range(2))
    ours.check("n1", Process("running", "a"))
    theirs.expect_exit("n1", Process("running", "a"))
    ours.check("n1", Process("running", "b"))
    theirs.expect_exit("n1", Process("down", "b"))  # It had already crashed.
    ours.check("n1", Process("down", "b"))

    assert [("a", True), ("b", False)] == [(each.identity, each.was_requested) for each in ours.unexpected]


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("kill:9 die:137", True),
        ("die:137", True),
        ("kill:15 die:0", True),
        ("oom: die:137", False),
        ("kill:1 die:1", False),
        ("die:0 start: kill:9 die:137", False),
        ("", False),
    ],
)
def test_the_events_of_a_container_tell_a_requested_exit_from_a_crash(events, expected, monkeypatch):
    pairs = [each.split(":") for each in events.split()]
    lines = [json.dumps({"Action": action, "Actor": {"Attributes": {"signal": number, "exitCode": number}}}) for action, number in pairs]
    monkeypatch.setattr(docker, "_run", lambda command: CompletedProcess(command, 0, "\n".join(lines)))

    assert expected == docker.was_exit_requested("id/2027-01-01T00:00:00Z")
