"""The seed runner reports whatever goes wrong in a seed as the failure of that seed, and every generator has the same options."""

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Callable

import pytest

from quorate.testkit.seed_runner.command import main, make_parser, seeds_of
from quorate.testkit.seed_runner.search import CRASH, FAILED, HANG, PASSED, UNDECIDED
from tests.support.generators import GENERATORS, parser_of
from tests.support.paths import ROOT
from tests.support.testkit import faulty_generator as faulty

Simulate = Callable[[str], tuple[int, str]]


@pytest.fixture
def simulate(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path) -> Simulate:
    monkeypatch.syspath_prepend(ROOT)
    monkeypatch.chdir(tmp_path)  # A worker may dump core.

    def run(words: str) -> tuple[int, str]:
        parser = make_parser(faulty.Faulty, "faulty")
        return main(parser, parser.parse_args(["--workers=1", *shlex.split(words)])), capsys.readouterr().out

    return run


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("seed", "kind", "evidence"),
    [
        (faulty.IS_KILLED, CRASH, "exit code -9"),
        (faulty.RAISES, CRASH, "ZeroDivisionError"),
        (faulty.SEGFAULTS, CRASH, "faulty_generator.py"),
        (faulty.HANGS, HANG, "faulty_generator.py"),
    ],
)
def test_a_seed_that_breaks_its_worker_fails_and_the_others_still_run(simulate: Simulate, seed: int, kind: str, evidence: str) -> None:
    code, output = simulate(f"--seed 10 --seed {seed} --seed 11 --json --shrink" + " --seed-timeout 3" * (kind == HANG))

    *runs, summary = map(json.loads, output.splitlines())
    assert [(10, ""), (seed, kind), (11, "")] == [(run["seed"], run["failure"]) for run in runs]
    assert evidence in runs[1]["text"] and f"faulty --seed {seed}" == runs[1]["replay"]
    assert (FAILED, 3, {kind: [seed]}, {"sizes": 18}) == (code, summary["seeds"], summary["failures"], summary["counts"])


@pytest.mark.full
def test_the_seeds_of_a_broken_batch_run_alone(simulate: Simulate) -> None:
    _, output = simulate("--seeds 4 --batch 4 --json")

    batch, *runs, summary = map(json.loads, output.splitlines())
    assert "faulty --first-seed 0 --seeds 4 --batch 4" == batch["replay"]
    assert ["", "it is wrong", "it is wrong", CRASH] == [run["failure"] for run in runs]
    assert 4 == summary["seeds"]


@pytest.mark.full
def test_the_first_failures_of_a_kind_are_shrunk_and_their_commands_replay_them(simulate: Simulate) -> None:
    code, output = simulate("--seeds 3 --shrink --examples 1")

    assert ["faulty --seed 1 --size 1", "faulty --seed 2"] == re.findall("Replay: (.*)", output)
    assert (FAILED, ["its size is 1"]) == (code, re.findall("its size.*", output))
    assert "its size is 1" in simulate("--seed 1 --size 1")[1]


@pytest.mark.full
def test_a_failure_is_reported_although_shrinking_breaks(simulate: Simulate) -> None:
    code, output = simulate(f"--seed {faulty.BREAKS_THE_SHRINKER} --shrink")

    assert FAILED == code and "its size is 9\n  Not shrunk: Traceback" in output


@pytest.mark.full
@pytest.mark.parametrize(("words", "code"), [("--first-seed 10", PASSED), ("--fresh --for 0.1", PASSED), ("--seed 7", UNDECIDED)])
def test_the_exit_code_without_a_failure(simulate: Simulate, words: str, code: int) -> None:
    assert code == simulate(words)[0]


@pytest.mark.full
@pytest.mark.parametrize("name", GENERATORS)
def test_every_generator_counts_seeds_in_the_same_way_and_gets_new_ones_every_night(name: str) -> None:
    assert [7, 8, 9] == list(seeds_of(parser_of(name).parse_args(["--first-seed", "7", "--seeds", "3"])))
    assert name in re.search(r"\.ci/seeds %s\\n' (.*)", (ROOT / ".github/workflows/full.yml").read_text())[1].split()


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "field", "expected"),
    [
        ("quorate.testkit.node_simulator --first-seed 5 --seeds 1 --engine zab", "seeds", 1),
        ("quorate.testkit.node_simulator.operations --seed 3 --nodes 1 --actions stop --jobs 1", "violation", ""),
        ("tests.support.transactions.programs simulator --first 5 --count 3 --shrink --journal", "seeds", 3),
        ("tests.support.transactions.programs.sagas --first 5 --count 1", "seeds", 1),
        ("tests.support.transactions.at.differential sqlite --seeds 17,20-21 --brief", "seeds", 3),
    ],
)
def test_the_commands_of_the_packages_keep_their_options(command: str, field: str, expected: object) -> None:
    output = subprocess.check_output([sys.executable, "-m", *command.split(), "--json"], cwd=ROOT, text=True)

    assert expected == json.loads(output.splitlines()[-1])[field]
