"""`quorate sim`: what it prints, what it exits with, and that no worker is left behind however it ends."""

import json
import re
import time
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from quorate.cli.testkit import seed_summary, simulation
from quorate.cli.testkit.seeds import SeedJob
from quorate.testkit.engine_simulator.ablations import rows_of
from quorate.testkit.engine_simulator.campaign import EVENTS
from quorate.testkit.engine_simulator.case import Case
from quorate.testkit.engine_simulator.coverage import PHASES, ROLES
from quorate.testkit.fault_names import ENGINE_FAULTS, recorded
from quorate.testkit.seed_runner.command import until
from quorate.testkit.worker_pool import WorkerDied, WorkerPool
from tests.support.cli.command import Command

SHORT = SeedJob("raft", Case(0, 200))


# --- many seeds ---


def test_passing_seeds_are_summarized(quorate: Command) -> None:
    ran = quorate("sim", "--seeds", "3", "--first-seed", "7", "--steps", "200", "--workers", "1")

    assert (0, "") == (ran.code, ran.err)
    assert re.search(r"^raft: 3 seeds from 7: all passed; [\d,]+ events in [\d.]+ s, [\d,]+ per second$", ran.out, re.MULTILINE)
    assert re.search(r"^fault +hits +leader ", ran.out, re.MULTILINE)
    assert "Never reached: " in ran.out


@pytest.mark.full
def test_the_number_of_workers_changes_nothing_but_the_speed(quorate: Command) -> None:
    def reported(workers: str) -> dict[str, object]:
        ran = quorate("sim", "--seeds", "7", "--steps", "300", "--workers", workers, "--json")
        assert (0, "") == (ran.code, ran.err)
        document = json.loads(ran.out)
        return {key: value for key, value in document.items() if key not in ("workers", "seconds", "events_per_s")}

    one = reported("1")
    assert one == reported("2") == reported("3")
    assert (7, 0, []) == (one["seeds"], one["first_seed"], one["failures"])


@pytest.mark.full
def test_the_coverage_names_every_combination_and_how_often_it_was_reached(quorate: Command) -> None:
    document = json.loads(quorate("sim", "--seeds", "4", "--workers", "1", "--json").out)

    places = {(one["fault"], one["role"], one["phase"]): one["count"] for one in document["coverage"]}
    assert {(recorded(fault), role, phase) for fault in ENGINE_FAULTS for role in ROLES for phase in PHASES} == set(places)
    assert 0 < sum(places.values())
    assert document["counts"]["write done"] > 0


def test_a_cell_shows_the_phases_that_were_reached() -> None:
    letters = seed_summary.phase_letters()
    [_, head, *rows] = seed_summary.coverage_lines({("kill", "leader", PHASES[0]): 2, ("kill", "leader", PHASES[-1]): 3})

    assert len(PHASES) == len(set(letters.values()))
    assert head.split() == ["fault", "hits", *ROLES]
    dots = "." * len(PHASES)
    assert rows[0].split() == ["kill", "5", f"{letters[PHASES[0]]}{dots[2:]}{letters[PHASES[-1]]}", *[dots] * (len(ROLES) - 1)]


def test_a_fresh_run_takes_its_first_seed_from_the_clock_and_reports_it(quorate: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: 1_700_000_000_123_000_000)

    ran = quorate("sim", "--fresh", "--seeds", "1", "--steps", "50", "--json")

    assert 1_700_000_000_123 == json.loads(ran.out)["first_seed"]
    assert "first seed: 1700000000123" in ran.err


def test_a_run_may_be_bounded_by_time(quorate: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.testkit.seed_runner.command.monotonic", count().__next__)  # A second passes at each reading.

    ran = quorate("sim", "--for", "3.5", "--workers", "1", "--steps", "50", "--json")

    assert 0 == ran.code
    assert 3 == json.loads(ran.out)["seeds"]
    assert [5] == list(until(60, [5]))
    assert [] == list(until(-1, [5]))


# --- workers ---


def test_a_worker_that_dies_is_an_error_that_names_its_seed() -> None:
    with WorkerPool(SHORT, 2) as pool:
        found = pool.run(range(100_000))
        next(found)
        victim = pool.processes[0]
        victim.kill()

        with pytest.raises(WorkerDied, match=r"the worker process that ran seed \d+ died \(exit code -9\)"):
            list(found)
    assert [] == [process for process in pool.processes if process.is_alive()]


def test_an_exception_in_a_worker_is_reported_with_its_seed() -> None:
    with WorkerPool(SeedJob("raft", Case(0, None)), 1) as pool, pytest.raises(RuntimeError, match=r"crashed on seed 4:\nTraceback"):
        list(pool.run([4]))


# --- one seed ---


def test_a_single_seed_is_traced_line_by_line(quorate: Command, tmp_path: Path) -> None:
    file = tmp_path / "trace.txt"
    words = ("sim", "--seed", "7", "--steps", "800", "--nodes", "3", "--clients", "2")
    end = quorate(*words, "--trace", "--trace-file", str(file))
    whole = quorate(*words, "--whole-trace")

    assert (0, 0) == (end.code, whole.code)
    assert end.out.startswith("3 nodes, 2 clients, ")
    assert re.search(r"^\.\.\. [\d,]+ earlier lines; --whole-trace shows them$", end.out, re.MULTILINE)
    assert len(file.read_text().splitlines()) > 400
    assert file.read_text() in whole.out
    assert end.out.splitlines()[-1] == whole.out.splitlines()[-1]
    assert re.match(
        r"raft: seed 7 passed: [\d,]+ events, \d+ faults?, 3 nodes, 2 clients; fingerprint [0-9a-f]{16}$", whole.out.splitlines()[-1]
    )


def test_a_single_seed_is_reported_as_json(quorate: Command) -> None:
    document = json.loads(quorate("sim", "--seed", "3", "--nodes", "3", "--clients", "2", "--json", "--trace").out)

    assert ("raft", 3, 3, 2, None) == tuple(document[key] for key in ("engine", "seed", "nodes", "clients", "violation"))
    assert {"number", "at_ms", "fault", "hit"} == set(document["strikes"][0])
    assert "quorate sim --engine raft --seed 3 --nodes 3 --clients 2 --trace" == document["replay"]
    assert len(document["trace"]) > 1_000


def test_only_the_chosen_strikes_happen(quorate: Command) -> None:
    def strikes(*words: str) -> list[int]:
        return [strike["number"] for strike in json.loads(quorate("sim", "--seed", "3", "--json", *words).out)["strikes"]]

    every = strikes()
    assert len(every) > 3
    assert [] == strikes("--only", "none")
    assert every[1:3] == strikes("--only", f"{every[1]},{every[2]}")


def test_shrinking_a_passing_seed_is_not_a_failure(quorate: Command) -> None:
    ran = quorate("sim", "--seed", "3", "--steps", "100", "--shrink")

    assert 0 == ran.code
    assert "seed 3 passed:" in ran.out
    assert "seed 3 passed, so there is nothing to shrink" == ran.out.splitlines()[-1]


# --- ablations ---

LACKING = ("sim", "--ablation", "AcksBeforeSync", "--steps", "3000")
"""Almost every other seed detects this ablation."""


def broken(quorate: Command, *words: str) -> dict[str, Any]:
    """Returns the JSON output of a run that found a violation."""
    ran = quorate(*LACKING, *words, "--json")
    assert (1, "") == (ran.code, ran.err)
    document: dict[str, Any] = json.loads(ran.out.splitlines()[-1])
    return document


def test_a_failure_is_replayed_by_the_command_that_it_prints(quorate: Command) -> None:
    found = broken(quorate, "--seeds", "8", "--workers", "1")["failures"]
    ran = quorate(*found[0]["replay"].split()[1:])

    assert 1 == ran.code
    assert (
        f"raft without AcksBeforeSync: seed {found[0]['seed']} failed after {found[0]['events']:,} events: {found[0]['invariant']}"
        in ran.out
    )
    assert f"  {found[0]['detail']}" in ran.out
    assert f"  replay: {found[0]['replay']}" in ran.out


def test_failures_are_sorted_by_seed_regardless_of_the_worker(quorate: Command) -> None:
    one, two = (broken(quorate, "--seeds", "8", "--workers", workers)["failures"] for workers in ("1", "2"))

    assert one == two
    assert len(one) > 1
    assert [failure["seed"] for failure in one] == sorted(failure["seed"] for failure in one)


@pytest.mark.full
def test_failures_are_reported_with_their_replay_command_and_count(quorate: Command) -> None:
    ran = quorate(*LACKING, "--seeds", "60", "--workers", "2")

    assert 1 == ran.code
    assert seed_summary.FAILURES_SHOWN == len(re.findall(r"^seed \d+ failed after [\d,]+ events: ", ran.out, re.MULTILINE))
    assert re.search(r"^\.\.\. and \d+ more seeds?; --json lists all of them$", ran.out, re.MULTILINE)
    assert re.search(r"^raft without AcksBeforeSync: 60 seeds from 0: \d+ failed; ", ran.out, re.MULTILINE)


def test_the_shrunk_case_is_replayed_exactly_by_its_command(quorate: Command) -> None:
    found = broken(quorate, "--seeds", "8", "--workers", "1")["failures"]
    small = broken(quorate, "--seed", str(found[0]["seed"]), "--shrink")
    again = json.loads(quorate(*small["replay"].split()[1:], "--json").out)

    assert found[0]["invariant"] == small["violation"]["invariant"]
    assert small["events"] < small["shrunk_from"]["events"]
    assert len(small["strikes"]) <= len(small["shrunk_from"]["strikes"])
    assert [small[key] for key in ("fingerprint", "violation", "strikes")] == [
        again[key] for key in ("fingerprint", "violation", "strikes")
    ]


def test_shrink_with_many_seeds_shrinks_the_first_failure(quorate: Command) -> None:
    ran = quorate(*LACKING, "--seeds", "8", "--workers", "2", "--shrink")
    first = re.search(r"^seed (\d+) failed", ran.out, re.MULTILINE)

    assert 1 == ran.code
    assert first
    assert re.search(rf"^seed {first[1]}: [\d,]+ events, \d+ faults?, ", ran.out, re.MULTILINE)
    assert re.search(r"^shrunk in \d+ runs: .*; nothing more can be removed$", ran.out, re.MULTILINE)


@pytest.mark.full
def test_the_ablation_table_shows_what_detected_each_ablation(quorate: Command) -> None:
    """Each ablation gets one seed. Undetected ablations are listed too, and make the command fail."""
    ran = quorate("sim", "--ablations", "--seeds", "1", "--json")
    rows = json.loads(ran.out)["rows"]

    assert [row.name for row in rows_of("raft")] == [row["name"] for row in rows]
    assert [1] * len(rows) == [row["seeds_tried"] for row in rows]
    missed = [row for row in rows if row["seed"] is not None]
    assert missed
    assert all(row["invariant"] and row["events"] for row in missed)
    assert (0 if len(missed) == len(rows) else 1) == ran.code


# --- usage ---


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (("--engine", "zeus"), "unknown engine 'zeus'; the engines are "),
        (("--seed", "1", "--seeds", "2"), "--seeds applies to many seeds and cannot be combined with --seed"),
        (("--seed", "1", "--first-seed", "2"), "--first-seed applies to many seeds"),
        (("--seed", "1", "--fresh"), "--fresh applies to many seeds"),
        (("--seed", "1", "--for", "2"), "--for applies to many seeds"),
        (("--seed", "1", "--workers", "2"), "--workers applies to many seeds"),
        (("--trace",), "--trace applies to a single seed and requires --seed"),
        (("--trace-file", "x"), "--trace-file applies to a single seed"),
        (("--only", "3"), "--only applies to a single seed"),
        (("--seed", "1", "--only", "0-999999999"), "a fault number must be at most 1000000, got 999999999"),
        (("--seed", "1", "--only", "3-x"), "--only: expected numbers and ranges such as '3,5-9', or the word 'none', got '3-x'"),
        (("--ablation", "Luck"), "raft has no ablation 'Luck'; available ablations: "),
        (("--ablations", "--trace"), "--trace cannot be combined with --ablations"),
        (("--ablations", "--seed", "3"), "--seed cannot be combined with --ablations"),
        (("--fresh", "--first-seed", "3"), "--fresh chooses the first seed"),
        (("--seeds", "0"), "--seeds"),
        (
            ("--seed", "1", "--trace-file", "/no/such/folder/t", "--steps", "10"),
            "cannot write the trace to /no/such/folder/t: No such file",
        ),
    ],
)
def test_invalid_options_are_refused_with_the_reason(quorate: Command, words: tuple[str, ...], output: str) -> None:
    ran = quorate("sim", *words)

    assert 2 == ran.code
    assert output in ran.err


def test_the_default_number_of_steps_matches_the_simulator() -> None:
    """The default is defined twice, because the command's help must not import the simulator."""
    assert EVENTS == simulation.STEPS


def test_help_says_what_the_exit_codes_mean(quorate: Command) -> None:
    shown = " ".join(quorate("sim", "--help").out.split())
    assert "0 if all invariants held, 1 if an invariant was violated, 2 for a usage error" in shown
