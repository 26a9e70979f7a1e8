"""What a run sees from outside: timelines, links, convergence; and checkers that come back without a verdict."""

from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.checks.checking import run_checkers
from quorate.testkit.chaos.cluster_under_test import unconverged
from quorate.testkit.chaos.observe import ClusterMonitor, NodeTimeline, link_state
from quorate.testkit.chaos.record import FaultImpact, LinkState, Progress, RoleSpan
from quorate.testkit.chaos.recording import PROGRESS_MAX, progress, unavailability, violation_ms
from quorate.testkit.chaos.workloads.load import KeysWorkload
from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.verdict import Budget, Finding, Validity, Verdict
from quorate.testkit.proxy.api.payloads import FaultPayload
from quorate.testkit.proxy.api.views import fault_view
from quorate.testkit.proxy.fault import Fault, Mode

MEMBERS = tuple(MemberStatus(name) for name in ("n1", "n2", "n3"))


def group(role: str = "follower", *, leader: str = "n1", applied: int = 7, commit: int = 7) -> GroupStatus:
    return GroupStatus(role=role, leader=leader, applied=applied, commit=commit, members=MEMBERS)


WHOLE = {"n1": group("leader"), "n2": group(), "n3": group()}


def test_a_healthy_cluster_has_converged() -> None:
    assert "" == unconverged(WHOLE)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"n2": None}, "n2 did not respond"),
        ({"n1": group()}, "there was no leader"),
        ({"n2": group("leader", leader="n2")}, "the leaders were n1, n2"),
        ({"n3": group(leader="n2")}, "n3 did not follow n1"),
        ({"n3": group(applied=6)}, "some nodes had not applied all entries: n1 at 7, n2 at 7, n3 at 6"),
        ({"n3": group(applied=6, commit=6)}, "some nodes had not applied all entries: n1 at 7, n2 at 7, n3 at 6"),
        ({"n4": group()}, "n4 could not vote"),
    ],
)
def test_the_reason_for_missing_convergence_is_reported(change: dict[str, GroupStatus | None], why: str) -> None:
    assert why == unconverged({**WHOLE, **change})


class ScriptedMonitor(ClusterMonitor):
    """n1 leads at index 100. n2 has just restarted and reports a different status each time."""

    applied = [0, 7, 7, 60, 100, 200]

    async def status(self, name: str) -> NodeStatus | None:
        index = self.applied.pop(0) if name == "n2" else 100
        return NodeStatus(ready=True, groups={"default": group(applied=index, commit=index)})


async def test_a_node_is_ready_only_when_it_has_caught_up_with_the_others(tmp_path: Path) -> None:
    """Found by a run in which a follower lost its disk while a leader still sent it the snapshot that it lacked since the fault before."""
    observer = ScriptedMonitor(LocalCluster.create(tmp_path / "c", nodes=2), lambda: 0.0)
    await observer.wait_ready("n2", 30.0)

    assert [200] == observer.applied


async def test_a_node_does_not_wait_for_what_only_a_replaced_primary_has(tmp_path: Path) -> None:
    """Log shipping: n1 was isolated at index 100, and n2 was promoted manually at 7. No other node will ever get n1's tail."""

    class ReplacedPrimaryMonitor(ScriptedMonitor):
        applied = [7, 7, 8]

        async def status(self, name: str) -> NodeStatus | None:
            replies = await super().status(name)
            assert replies is not None
            return replace(replies, groups={"default": replace(replies.groups["default"], term=2 if name == "n2" else 1)})

    observer = ReplacedPrimaryMonitor(LocalCluster.create(tmp_path / "c", nodes=2), lambda: 0.0)
    await observer.wait_ready("n2", 30.0)

    assert [8] == observer.applied


def test_a_timeline_merges_equal_states_and_keeps_the_term_of_a_dead_node() -> None:
    timeline = NodeTimeline()
    for at, state, term in ((0, "follower", 3), (100, "follower", 3), (200, "leader", 4), (300, "down", 0), (400, "down", 0)):
        timeline.see(at, state, term)  # type: ignore[arg-type]

    assert [RoleSpan(0, 200, "follower", 3), RoleSpan(200, 300, "leader", 4), RoleSpan(300, 400, "down", 4)] == timeline.spans


@pytest.mark.parametrize(
    ("fault", "state"),
    [
        ({"delay_ms": 5}, "slow"),
        ({"bytes_per_s": 1000}, "slow"),
        ({"drop": 0.1}, "lossy"),
        ({"corrupt": 0.1}, "lossy"),
        ({"duplicate": 0.1, "delay_ms": 1}, "duplicating"),
        ({"reorder": 0.1, "reorder_ms": 5, "jitter_ms": 1}, "reordering"),
        ({"reorder": 0.1, "reorder_ms": 5, "drop": 0.1}, "lossy"),
        ({"cut": True}, "cut"),
        ({"refuse": True}, "cut"),
        ({"half_open": True}, "cut"),
        ({"drop": 1, "only": ["Append"]}, "lossy"),
        ({"reset_after_ms": 0}, "lossy"),
    ],
)
def test_the_link_state_comes_from_the_proxys_fault(fault: dict[str, object], state: LinkState) -> None:
    made = FaultPayload.model_validate({"links": ["n1>n2"], **fault}).fault(Mode.MESSAGE)

    assert state == link_state({"state": "faulty", "fault": fault_view(made)})
    assert "open" == link_state({"state": "open", "fault": fault_view(Fault())})


def test_a_long_curve_is_downsampled_with_a_note() -> None:
    class FakeObserver:  # stands in for an observer
        timelines = {"n1": NodeTimeline(progress=[Progress(at, at, at) for at in range(3 * PROGRESS_MAX)])}

    curves, replies = progress(FakeObserver())  # type: ignore[arg-type]

    assert PROGRESS_MAX == len(curves["n1"])
    assert ("Node progress was downsampled to one point in 3.",) == replies


def operation(called_ns: int, returned_ns: int | None) -> Operation:
    return Operation(0, "get", "k", None, None, Outcome.OK, called_ns, returned_ns, called_ns, returned_ns)


def test_a_violation_is_located_at_the_reply_that_no_order_explains() -> None:
    operations = (operation(1_000_000, 2_000_000), operation(3_000_000, 9_000_000), operation(4_000_000, None))
    stuck = Verdict("kv", Validity.INVALID, "", (Finding("x", "y", operations=operations, stuck=(1,)),))
    listed = Verdict("session", Validity.INVALID, "", (Finding("x", "y", operations=operations),))

    assert (9.0, 4.0, None) == (violation_ms([stuck, listed]), violation_ms([listed]), violation_ms([Verdict("kv", Validity.VALID, "")]))


async def test_a_checker_without_a_verdict_is_unknown_with_the_reason(tmp_path: Path) -> None:
    history = tmp_path / "history"
    history.write_text("nonsense\n")
    verdicts = await run_checkers(history, KeysWorkload.models, Budget(5.0, 1_000))

    assert [(model, Validity.UNKNOWN) for model in KeysWorkload.models] == [(verdict.model, verdict.answer) for verdict in verdicts]
    assert "unrecognized format" in verdicts[0].reason


def test_a_fault_that_lasted_until_healing_has_no_recovery_time() -> None:
    costs = [
        FaultImpact("1", None, 20.0, None, 300.0),
        FaultImpact("2", None, None, None, 100.0),
        FaultImpact("3", None, 20.0, None, 200.0),
    ]

    assert [0.2, 0.3] == unavailability(costs, {"1", "2", "3"}, 1_000)
    assert [0.2] == unavailability(costs, {"2", "3"}, 1_000)
