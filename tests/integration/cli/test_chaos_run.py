"""`quorate chaos run` and `scenarios` without a cluster: usage errors exit with 64 before anything starts, because 2 is a verdict."""

import json
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON
from tests.support.cli.command import Command

BAD = "name: mine\ndoc: x.\nschedule:\n  - {at: 0s, fault: kill n9}\n"


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ([], "SCENARIO is required: specify a name from `quorate chaos scenarios`, or a .yaml file"),
        (["nothing"], "unknown scenario 'nothing'; give the path of a .yaml file or one of these names: all-crash-restart"),
        (["leader-kill-loop", "--engine", "rafft"], "--engine must be one of raft, zab"),
        (["control-log-shipping", "--engine", "raft"], "control-log-shipping requires the logship engine"),
        (["leader-kill-loop", "--duration", "long"], "--duration: expected a duration such as 250us"),
        (["leader-kill-loop", "--duration", "25h"], "from 1s to 24h"),
        (
            ["full-disk", "--duration", "10s"],
            "--duration: the duration of full-disk must be at least 16s to run all of its faults, got 10s",
        ),
        (["leader-kill-loop", "--sed", "3"], "No such option"),
        (["bad.yaml"], "bad.yaml:4: schedule[0].fault: kill: unknown node 'n9'; the nodes are n1, n2, n3"),
        (["leader-kill-loop", "--out", "used"], "contains the history of another run; specify a new directory with --out"),
    ],
)
def test_a_usage_error_exits_with_64_and_nothing_is_started(
    quorate: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: list[str], complaint: str
) -> None:
    (tmp_path / "bad.yaml").write_text(BAD)
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "history.jsonl").write_text("")
    monkeypatch.chdir(tmp_path)
    ran = quorate("chaos", "run", *words)

    assert 64 == ran.code
    assert complaint in " ".join(ran.err.split())
    assert {"bad.yaml", "used"} == {path.name for path in tmp_path.iterdir()}


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"proxied": True, "nodes": 2, "settings": FAULTS_ON}, "has 2 nodes instead of 3;"),
        ({"proxied": True, "engine": "zab", "settings": FAULTS_ON}, "runs zab instead of raft;"),
    ],
)
def test_an_unsuitable_local_cluster_is_refused_with_the_command_that_starts_a_suitable_one(
    quorate: Command, tmp_path: Path, options: dict[str, object], complaint: str
) -> None:
    LocalCluster.create(tmp_path / "cluster", **options)  # type: ignore[arg-type]
    words = ["--data", str(tmp_path / "cluster"), "--engine", "raft", "--out", str(tmp_path / "out")]
    ran = quorate("chaos", "run", "leader-kill-loop", *words)

    assert 5 == ran.code
    assert complaint in ran.err
    assert "with `quorate up --proxy --faults --nodes 3 --engine raft --data DIR`, or omit --data" in ran.err


@pytest.mark.parametrize(
    ("scenario", "complaint"),
    [("one-way", "needs a fault proxy"), ("slow-disk", "needs the settings faults.files"), ("leader-kill-loop", "needs control of the")],
)
def test_a_fault_that_the_target_cannot_have_is_refused_before_the_run(quorate, served, tmp_path, scenario, complaint):
    ran = quorate("--endpoints", served.cluster.endpoints, "chaos", "run", scenario, "--out", str(tmp_path / "out"))

    assert (5, True) == (ran.code, complaint in ran.err), ran
    assert [] == list((tmp_path / "out").iterdir())


def test_a_run_on_stopped_endpoints_fails_instead_of_starting_a_cluster(quorate, tmp_path):
    endpoints = LocalCluster.create(tmp_path / "stopped").endpoints
    ran = quorate("--endpoints", endpoints, "chaos", "run", "one-way", "--out", str(tmp_path / "out"))

    assert (3, True) == (ran.code, f"no node of the cluster at {endpoints} is responding" in ran.err), ran


def test_the_scenarios_are_listed_with_their_purpose(quorate: Command) -> None:
    shown, reported = quorate("chaos", "scenarios"), quorate("chaos", "scenarios", "--json")
    listed = {each["name"]: each for each in json.loads(reported.out)}

    assert set(scenario_files.names()) == set(listed)
    assert {name for name in listed if name.startswith("control-")} == {name for name, each in listed.items() if each["control"]}
    assert all(name in shown.out for name in listed)
