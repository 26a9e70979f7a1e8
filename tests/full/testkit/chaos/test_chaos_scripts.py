"""The programs of scripts/chaos against real nodes: each breaks something, prints its table and ends with the checker's verdict."""

import ast
import json
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import sync
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.record import RunVerdict
from quorate.testkit.chaos.schedule import schedule
from tests.full.testkit.chaos.scripts import FOLDER, RUN_S, play
from tests.support.cluster.processes import running_cluster
from tests.support.paths import ROOT
from tests.support.runs import CONCLUSIVE_S, require_passed
from tests.support.waiting import wait_until

PROGRAMS = sorted(path.stem for path in FOLDER.glob("*.py") if path.stem not in ("gossip_replicas", "laboratory", "matrix"))
"""`laboratory` is what they share; `gossip_replicas` is half of `cap`; `matrix` does whole runs."""
SOAK = (ROOT / "scripts" / "soak", "--preset=keys", "--round-seconds=15", "--seed=2")


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Path]:
    """The directory of a cluster that the program must leave healthy."""
    directory = tmp_path / "cluster"
    with running_cluster(directory, proxied=True) as cluster:
        yield directory
        cluster.wait_ready()


def rows(output: str, heading: str) -> list[list[str]]:
    """The cells below the line of headings."""
    lines = output[output.index(heading) :].split("\n\n")[0].splitlines()[1:]
    return [re.split(r" {2,}", line.strip()) for line in lines]


def test_a_minority_gives_no_answer_and_a_majority_gives_all(running: Path) -> None:
    done = play("cap", "--data", str(running))

    assert 0 == done.returncode, done.stdout + done.stderr
    answers = {row[0]: row[1:] for row in rows(done.stdout, "REQUEST") if len(row) == 3}
    assert ["done", '"new"', '"new"'] == [inside for inside, _ in answers.values()]
    assert answers["write"][1].startswith("failed: ")
    assert answers["linearizable read"][1].startswith("failed: ")
    assert '"old" (stale)' == answers["local read"][1]
    assert re.search(r'a linearizable read on n\d returns "new"\.', " ".join(done.stdout.split()))


def test_gossip_answers_on_both_sides_of_a_partition_and_then_converges(running: Path) -> None:
    done = play("cap", "--data", str(running))

    write, read, after = rows(done.stdout, "GOSSIP")
    assert ["write", "done", "done", "basically available"] == write
    assert ["read", '"majority", visits: 1', '"minority", visits: 1', "soft state"] == read
    assert (True, True) == (after[1] == after[2], after[1].endswith("visits: 2"))


@pytest.mark.parametrize(
    ("name", "words", "heading", "count"),
    [
        ("jitter", ("--seconds", "0.5"), "PHASE", 4),
        ("reordering", ("--seconds", "1"), "PHASE", 5),
        ("leader_kill", ("--rounds", "1"), "ROUND", 1),
    ],
)
def test_faults_are_counted_and_the_client_history_is_linearizable(
    name: str, words: tuple[str, ...], heading: str, count: int, running: Path
) -> None:
    done = play(name, "--data", str(running), *words)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert count == len(rows(done.stdout, heading)), done.stdout
    assert "\nVALID: " in done.stdout
    if heading == "PHASE":
        baseline, *faulty, recovery = rows(done.stdout, heading)
        assert ["no fault", "100%", "no fault"] == [baseline[0], baseline[2], recovery[0]]
        assert "none" not in [row[-1] for row in faulty]
        assert "The slowest fault was `" in " ".join(done.stdout.split())


def test_a_soak_run_passes_on_a_running_cluster_and_leaves_only_its_owners_keys(running: Path, tmp_path: Path) -> None:
    with sync.connect(LocalCluster.open(running, attached=False).endpoints, timeout=60) as client:
        revision = client.put("mine", "1").revision
        client.put("mine", "2")
        words = [*SOAK, "--data", running, "--minutes", "0.001", "--out", tmp_path / "soak"]
        done = subprocess.run(words, capture_output=True, text=True, timeout=RUN_S)

        assert 0 == done.returncode, done.stdout + done.stderr
        assert "Rounds: 1 passed" in done.stdout
        assert ["2"] == [item.text for item in client.range().items]
        assert ["1"] == [item.text for item in client.range(revision=revision).items]


def test_a_soak_run_ends_when_a_node_dies_and_names_it(running: Path, tmp_path: Path) -> None:
    words = [*SOAK, "--data", running, "--out", tmp_path / "soak"]
    cluster = LocalCluster.open(running, attached=False)
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as soaking:
        try:
            with sync.connect(cluster.endpoints, timeout=60) as client:
                wait_until(lambda: client.range().items, "the load has begun")
            cluster.signal("n2", signal.SIGABRT)
            output, _ = soaking.communicate(timeout=RUN_S)
        finally:
            soaking.kill()

    assert 1 == soaking.returncode, output
    assert "n2 stopped unexpectedly" in output


def test_two_primaries_lose_what_one_of_them_acknowledged_and_the_checker_sees_it() -> None:
    done = play("split_brain", "--seconds", "1")

    assert 1 == done.returncode, done.stdout + done.stderr
    (former, acknowledged, gone), (promoted, kept, none) = rows(done.stdout, "PRIMARY")
    assert (former.endswith(", isolated"), promoted.endswith(", promoted manually")) == (True, True)
    assert acknowledged == gone
    assert acknowledged != "0" != kept
    assert "0" == none
    key, by, _, read = rows(done.stdout, "LOST WRITE")[0]
    assert (f"{former[:2]}/1", former[:2], "not found") == (key, by, read)
    assert f"success for {gone} writes, from {key} to " in " ".join(done.stdout.split())
    assert "\nINVALID: " in done.stdout


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize(("algorithm", "scenario"), [("fastpaxos", "minority-partition"), ("zab", "leader-kill-loop")])
def test_the_matrix_runs_what_is_asked_for_and_ends_with_its_verdict(algorithm: str, scenario: str, tmp_path: Path) -> None:
    words = ["--engines", algorithm, "--scenarios", scenario, "--duration", f"{CONCLUSIVE_S}s", "--first-seed", "5"]
    done = play("matrix", *words, "--out", str(tmp_path / "matrix"), "--json")
    [made] = json.loads(done.stdout)

    require_passed(RunVerdict(made["verdict"]), made["reasons"])
    assert (0, algorithm, scenario, 5) == (done.returncode, made["engine"], made["scenario"], made["seed"])
    assert 1 <= made["faults"] <= len(schedule(scenario_files.named(scenario), 5, CONCLUSIVE_S))
    assert made["operations"] > 0
    assert {"run.json", "report.html"} == {path.name for path in Path(made["directory"]).iterdir()}


@pytest.mark.parametrize("name", PROGRAMS)
def test_every_program_has_a_description_and_is_short(name: str) -> None:
    text = (FOLDER / f"{name}.py").read_text("utf-8")

    assert "Exit code: " in (ast.get_docstring(ast.parse(text)) or "")
    assert "run(__doc__, " in text
    assert len(text.splitlines()) < 120


def test_help_describes_each_program_and_its_options() -> None:
    done = play("leader_kill", "--help")

    assert 0 == done.returncode, done.stderr
    assert all(words in done.stdout for words in ("Kills the leader repeatedly", "--rounds ROUNDS", "default: 3", "--data DIR"))


def test_a_directory_without_a_cluster_is_named(tmp_path: Path) -> None:
    done = play("cap", "--data", str(tmp_path))

    assert 64 == done.returncode
    assert str(tmp_path) in done.stderr


def test_a_cluster_without_a_fault_proxy_is_refused_with_the_remedy(tmp_path: Path) -> None:
    LocalCluster.create(tmp_path / "cluster")
    done = play("jitter", "--data", str(tmp_path / "cluster"))

    assert 64 == done.returncode, done.stdout
    assert "quorate up --proxy" in done.stderr
