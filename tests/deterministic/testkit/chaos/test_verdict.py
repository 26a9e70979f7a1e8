"""The verdict of a run: any single reason prevents a pass, and the most severe reason wins."""

from dataclasses import replace
from typing import Any

import pytest

from quorate.testkit.chaos.checks.verdict import Evidence, judge
from quorate.testkit.chaos.record import FaultBand, NodeExit, ReplicaDigest, RunVerdict
from quorate.testkit.checkers.verdict import Validity, Verdict

VALID = Verdict("kv", Validity.VALID, "there is an order.")
INVALID = Verdict("session", Validity.INVALID, "a write was applied twice.")
OPEN = Verdict("kv", Validity.UNKNOWN, "the time limit of 60 s ran out.")
KILLED = FaultBand("1", "kill", "kill leader (n1)", ("n1",), (), 0, 10, {"processes": 1})
SOUND = Evidence(
    checks=(VALID,),
    bands=(KILLED,),
    acknowledged_before=1_000,
    acknowledged_during=1_000,
    majority_ms=10.0,
    acknowledged_after=1_000,
    deadline_ms=10_000.0,
    converged={"n1": ReplicaDigest(7, "a"), "n2": ReplicaDigest(7, "a")},
)
V, U, I = RunVerdict.VIOLATED, RunVerdict.UNKNOWN, RunVerdict.INCONCLUSIVE  # noqa: E741


def test_a_correct_run_passes() -> None:
    assert RunVerdict.PASSED is judge(SOUND)[0]


@pytest.mark.parametrize(
    ("change", "output"),
    [
        ({"left_out": 2, "planned": 9}, "Skipped 2 of 9 planned faults. The run record lists them with the reasons."),
        ({"growth": "Resource usage grew: n1 (memory)."}, "Resource usage grew: n1 (memory)."),
    ],
    ids=["planned and not done", "growth"],
)
def test_notes_accompany_every_verdict_without_changing_it(change: dict[str, Any], output: str) -> None:
    for evidence in (SOUND, replace(SOUND, checks=()), replace(SOUND, checks=(INVALID,))):
        verdict, reasons = judge(replace(evidence, **change))

        assert judge(evidence) == (verdict, reasons[:-1])
        assert output == reasons[-1]


@pytest.mark.parametrize(
    ("change", "verdict", "reason"),
    [
        ({"checks": (VALID, INVALID)}, V, "session: a write was applied twice."),
        (
            {"converged": {"n1": ReplicaDigest(7, "a"), "n2": ReplicaDigest(7, "b")}},
            V,
            "The replica states differ at index 7, between n1 and n2.",
        ),
        (
            {"endings": (NodeExit("n2", 12_340.0, "its process ended", "", ("line", "AssertionError: two leaders")),)},
            V,
            "n2 stopped unexpectedly at 12.3 s, and no fault explains it: its process ended. Last log line: AssertionError: two leaders",
        ),
        (
            {"converged": {}, "unconverged": "there was no leader after 30 s"},
            V,
            "The cluster did not converge: there was no leader after 30 s.",
        ),
        (
            {"stalls": ((2_000.0, 14_500.0),)},
            V,
            "No write was acknowledged for 12.5 s starting at 2.0 s, although the known faults left a majority healthy and connected. "
            "The limit is 10.0 s.",
        ),
        ({"elections_ms": (3_000.0, 4_000.0)}, V, "The scenario expects a stable leader. Elections: 2, starting at 3.0 s."),
        (
            {"failed_writes_ms": (5_000.0, 2_500.0)},
            V,
            "The scenario expects every write to succeed. Failed or timed-out writes: 2, starting at 2.5 s.",
        ),
        ({"checks": (OPEN,)}, U, "kv: the time limit of 60 s ran out."),
        ({"checks": ()}, U, "No history was checked."),
        ({"converged": {}}, U, "The final states were not compared."),
        ({"troubles": ("The run was interrupted.",)}, I, "The run was interrupted."),
        ({"unhealed": "n1 is still faulty"}, I, "The cluster was not fully healed: n1 is still faulty."),
        ({"bands": ()}, I, "No fault was injected."),
        ({"bands": (replace(KILLED, touched={"processes": 0}),)}, I, "No fault is known to have affected any frame or process."),
        (
            {"bands": (replace(KILLED, touched={}),), "drawn": frozenset({"1"})},
            I,
            "No fault is known to have affected any frame or process.",
        ),
        (
            {"bands": (KILLED, replace(KILLED, touched={}))},
            I,
            "The effects of a fault were not counted, for example because another program restarted its node: kill leader (n1).",
        ),
        (
            {"bands": (KILLED, replace(KILLED, touched={"processes": 0}))},
            I,
            "A fault, or a part of it, affected no frame or process: kill leader (n1).",
        ),
        ({"idle": frozenset({"1"})}, I, "No fault is known to have affected any frame or process."),
        (
            {"bands": (KILLED, replace(KILLED, id="2", text="delay 5ms + drop 1%")), "idle": frozenset({"2"})},
            I,
            "A fault, or a part of it, affected no frame or process: delay 5ms + drop 1%.",
        ),
        ({"acknowledged_before": 999}, I, "Only 999 operations were acknowledged before the faults, but at least 1,000 are required."),
        (
            {"acknowledged_during": 999},
            I,
            "Only 999 operations were acknowledged during the faults, but at least 1,000 are required. Use a longer --duration.",
        ),
        ({"acknowledged_after": 0}, I, "Only 0 operations were acknowledged after the faults, but at least 1,000 are required."),
        ({"hot_key": False}, I, "The load had no hot key, and clients that never contend cannot reveal an inconsistency."),
    ],
)
def test_each_reason_alone_prevents_a_pass(change: dict[str, object], verdict: RunVerdict, reason: str) -> None:
    assert (verdict, (reason,)) == judge(replace(SOUND, **change))  # type: ignore[arg-type]


def test_one_of_many_random_faults_may_have_no_effect() -> None:
    bands = (KILLED, replace(KILLED, id="2", touched={"frames torn": 0}))

    assert RunVerdict.PASSED is judge(replace(SOUND, bands=bands, drawn=frozenset({"2"})))[0]


def test_a_node_that_a_fault_stopped_is_not_a_violation() -> None:
    ending = NodeExit("n2", 12_340.0, "its replica stopped: OSError: no space", "full-disk n2", ())

    assert RunVerdict.PASSED is judge(replace(SOUND, endings=(ending,)))[0]


def test_no_progress_is_required_without_a_majority() -> None:
    assert RunVerdict.PASSED is judge(replace(SOUND, acknowledged_during=0, majority_ms=0.0))[0]


def test_states_at_different_indexes_may_differ() -> None:
    assert RunVerdict.PASSED is judge(replace(SOUND, converged={"n1": ReplicaDigest(7, "a"), "n2": ReplicaDigest(8, "b")}))[0]


def test_a_violation_takes_precedence_and_is_reported_first() -> None:
    verdict, reasons = judge(replace(SOUND, checks=(OPEN, INVALID), acknowledged_after=0))

    assert V is verdict
    assert ("session", "kv", "Only 0") == (reasons[0][:7], reasons[1][:2], reasons[2][:6])
