"""Generated operator actions pass, and each of their checks finds a fault that is put into the product."""

from dataclasses import asdict, replace

import pytest

from quorate.cluster.backup.rescue import rescue
from quorate.cluster.client import affiliation, change_checks
from quorate.cluster.node.disk.stalls import StallDetector
from quorate.cluster.peers import peers
from quorate.protocols.shared import election_timer
from quorate.testkit.engine_simulator.swarm import Slowness
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.operations import actions, checks
from quorate.testkit.node_simulator.operations.deployment import LAST_COPY, ONE_CLUSTER, RECOVERY, SAME_CLUSTER, SERVICE, TOLERANCE
from quorate.testkit.node_simulator.operations.files import LOG
from quorate.testkit.node_simulator.operations.generator import Operators
from quorate.testkit.node_simulator.operations.run import PROGRAM, Plan, generate, run, shrink
from quorate.testkit.seed_runner.command import generator_of, make_parser

PLANS = {
    "copied in two passes": Plan(165, "raft", 3, ("copy-twice",)),
    "reverted twice": Plan(5, "raft", 3, ("revert",)),
    "an old copy at another address": Plan(4, "raft", 3, ("start-old-copy",)),
    "followers cannot reach each other": Plan(365, "raft", 3, ("cut",)),
    "a slow node is needed after another has frozen": Plan(0, "raft", 3, ("slow-one",)),
    "a single node is damaged": Plan(0, "zab", 1, ("damage",)),
    "members change": Plan(0, "kraft", 2, ("add", "move", "transfer", "remove", "restore")),
    "the first node of a grown cluster is wiped": Plan(0, "raft", 1, ("wipe",)),
    "a tunnel drops beside another cluster": Plan(0, "raft", 3, ("drop-tunnel",)),
}


@pytest.mark.parametrize("name", PLANS)
def test_a_known_sequence_passes(name: str) -> None:
    result = run(PLANS[name])
    assert not result.violation, str(result)


@pytest.mark.exhaustive(keep=6)
@pytest.mark.full
@pytest.mark.parametrize("seed", range(20))
def test_a_generated_sequence_passes(seed: int) -> None:
    result = run(generate(seed))
    assert not result.violation, str(result)


@pytest.mark.full
def test_a_plan_repeats_the_same_steps_at_the_same_times() -> None:
    plan = Plan(0, "raft", 2, ("restore", "damage"))
    assert run(plan) == run(plan)


def test_a_node_that_deletes_its_damaged_log_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    start = Host.start

    def start_without_log(host: Host) -> None:
        host.disk.durable.remove_tree(LOG)
        start(host)

    monkeypatch.setattr(Host, "start", start_without_log)
    assert LAST_COPY == run(Plan(0, "raft", 1, ("damage",))).rule


def test_a_cluster_that_has_outgrown_its_founder_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_checks, "founding_problem", lambda *_: "")
    assert ONE_CLUSTER == run(Plan(0, "raft", 1, ("wipe",))).rule


def test_a_client_that_follows_any_cluster_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def object_while_ours_responds(self, name: str, id: str, *, has_alternative: bool, **_: object) -> str:
        return "another cluster" if has_alternative and id != self.id else ""

    monkeypatch.setattr(affiliation.Affiliation, "objection_to", object_while_ours_responds)
    assert SAME_CLUSTER == run(Plan(0, "raft", 3, ("drop-tunnel",))).rule


def test_a_client_that_does_not_follow_a_restore_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(affiliation, "origin_of", lambda id: id)
    assert RECOVERY == run(Plan(0, "raft", 1, ("restore",))).rule


def test_a_loss_that_recover_conceals_is_found_and_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "rescue", lambda *arguments, **options: replace(rescue(*arguments, **options), losses=[]))
    result = shrink(run(Plan(0, "raft", 1, ("damage", "copy"))))
    assert (RECOVERY, ("damage",)) == (result.rule, result.plan.actions)


@pytest.mark.full
def test_elections_that_never_finish_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election_timer.ElectionBackoff, "ticks", 0)
    monkeypatch.setattr(actions, "SLOWNESSES", [Slowness(disks=5)] * len(actions.SLOWNESSES))
    assert SERVICE == run(Plan(0, "zab", 3, ("slow",))).rule


@pytest.mark.full
@pytest.mark.parametrize(("seed", "ablation"), [(0, (peers, "UNANSWERED_MAX", 10**9)), (1, (StallDetector, "_on_report", lambda *_: None))])
def test_a_slow_node_that_stays_away_when_it_is_needed_is_found(seed: int, ablation: tuple, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*ablation)
    assert SERVICE == run(Plan(seed, "raft", 3, ("slow-one",))).rule


def test_the_report_describes_an_overstated_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan(0, "raft", 1, ("trust-status",))
    options = make_parser(Operators, PROGRAM).parse_args(plan.command.removeprefix(PROGRAM).split())
    monkeypatch.setattr(checks, "spare", lambda _: 1)
    generator = generator_of(options)
    [report] = map(generator.describe, generator.run(options.seed))
    assert (TOLERANCE, asdict(plan)) == (report.failure, report.options)
    assert [] == [part for part in ("kill n1", "n1 (intact): down") if part not in report.text]
