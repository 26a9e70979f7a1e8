"""scripts/test on a small suite of its own: its stages, its summary, the rerun of timeouts, and the rules that it enforces."""

import csv
import os
import shutil
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.paths import ROOT

COPIED = ("scripts/run_tests.py", "tests/conftest.py", "tests/deterministic/conftest.py", "pyproject.toml")
PASSES = "def test_passes(): pass"
FAILS_ONCE = """
    from pathlib import Path

    def test_once():
        if not Path("ran").exists():
            Path("ran").touch()
            raise {error}
"""


@pytest.fixture
def run(tmp_path):
    """Writes test files, given by their path below tests/, and runs scripts/test on them."""
    for name in COPIED:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/support").symlink_to(ROOT / "tests/support")
    for stage in ("integration", "smoke", "full"):
        (tmp_path / "tests" / stage).mkdir()

    def run(files, *arguments, **environment):
        for name, text in files.items():
            (tmp_path / "tests" / name).parent.mkdir(exist_ok=True)
            (tmp_path / "tests" / name).write_text(dedent(text))
        command = [sys.executable, tmp_path / "scripts/run_tests.py", "--numprocesses=0", *arguments]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "REQUIRE_SERVERS": ""} | environment
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        return done.returncode, done.stdout.partition("=== Summary")[2] or done.stderr

    return run


def stages_in(summary):
    return [line.split()[0] for line in summary.splitlines() if line.endswith(("  passed", "  FAILED"))]


@pytest.mark.full
def test_the_gate_runs_three_stages_and_records_each_test(run, tmp_path):
    code, summary = run({f"{stage}/test_a.py": PASSES for stage in ("deterministic", "integration", "smoke", "full")})

    assert (0, ["deterministic", "integration", "smoke"]) == (code, stages_in(summary))
    assert summary.endswith("3 passed, 0 failed, 0 skipped\n")
    [row] = csv.DictReader((tmp_path / "build/test-results/smoke.csv").read_text().splitlines())
    assert ("tests/smoke/test_a.py::test_passes", "passed") == (row["test"], row["outcome"])
    assert float(row["seconds"]) >= 0


@pytest.mark.full
def test_the_full_suite_of_an_area_includes_marked_tests_and_no_other_area(run):
    marked = f"import pytest\n@pytest.mark.full\n{PASSES}"
    files = {"deterministic/locks/test_a.py": marked, "full/locks/test_a.py": PASSES, "full/queues/test_a.py": PASSES}

    code, summary = run(files, "--all", "--area", "locks")

    assert (0, ["deterministic", "full"]) == (code, stages_in(summary))
    assert summary.endswith("2 passed, 0 failed, 0 skipped\n")


@pytest.mark.full
def test_a_path_selects_its_stage_unless_it_is_ignored(run, tmp_path):
    files = {"full/test_a.py": PASSES, "full/test_b.py": PASSES}

    code, summary = run(files, str(tmp_path / "tests/full"), "--ignore", "tests/full/test_b.py")

    assert (0, ["full"]) == (code, stages_in(summary))
    assert summary.endswith("1 passed, 0 failed, 0 skipped\n")


def test_a_failure_of_the_stage_in_the_background_fails_the_run(run, tmp_path):
    code, summary = run({"deterministic/a/test_a.py": "def test_fails(): assert 1 == 2", "smoke/a/test_a.py": PASSES}, "--area", "a")

    assert 1 == code
    assert summary.endswith("1 passed, 1 failed, 0 skipped\n")
    assert "assert 1 == 2" in (tmp_path / "build/test-results/deterministic.log").read_text()


@pytest.mark.full
def test_a_selection_without_tests_does_not_pass(run):
    files = {"smoke/locks/test_a.py": PASSES}

    assert 5 == run(files, "--area", "locks", "-k", "nothing")[0]
    code, error = run(files, "--area", "lokcs")
    assert 2 == code and "the areas are locks" in error


@pytest.mark.full
def test_a_timeout_of_real_processes_is_rerun_once_and_named(run):
    code, summary = run({"smoke/test_a.py": FAILS_ONCE.format(error="TimeoutError")}, "tests/smoke")

    assert 0 == code
    assert "TIMED OUT, then passed when run alone: tests/smoke/test_a.py::test_once" in summary


@pytest.mark.full
def test_a_second_timeout_fails(run):
    code, summary = run({"smoke/test_a.py": "def test_hangs(): raise TimeoutError"}, "tests/smoke")

    assert 1 == code
    assert summary.endswith("0 passed, 1 failed, 0 skipped\n")


@pytest.mark.full
@pytest.mark.parametrize(
    ("stage", "error", "option"),
    [("smoke", "AssertionError", "-q"), ("deterministic", "TimeoutError", "-q"), ("smoke", "TimeoutError", "-x")],
    ids=["a failed assertion", "a deterministic test", "a run that stopped early"],
)
def test_an_ineligible_failure_is_not_rerun(run, stage, error, option):
    code, summary = run({f"{stage}/test_a.py": FAILS_ONCE.format(error=error)}, f"tests/{stage}", option)

    assert 1 == code
    assert "run alone" not in summary
    assert summary.endswith("0 passed, 1 failed, 0 skipped\n")


@pytest.mark.full
def test_ci_counts_a_skip_as_a_failure(run):
    code, summary = run({"smoke/test_a.py": "import pytest\ndef test_skips(): pytest.skip()"}, "tests/smoke", REQUIRE_SERVERS="1")

    assert 1 == code
    assert "FAILED: tests/smoke/test_a.py::test_skips" in summary


@pytest.mark.full
def test_a_deterministic_test_may_not_use_processes_sockets_or_real_time(run):
    tests = """
        import asyncio, socket, subprocess, time

        def test_process(): subprocess.run(["true"])
        def test_socket(): socket.create_server(("127.0.0.1", 0)).close()
        def test_sleep(): time.sleep(0.001)
        async def test_timer():
            await asyncio.to_thread(int)
            await asyncio.sleep(0.001)
        async def test_virtual_time(): await asyncio.sleep(3600)
    """

    code, summary = run({"deterministic/test_a.py": tests}, "tests/deterministic")

    assert 1 == code
    assert {"test_process", "test_socket", "test_sleep", "test_timer"} == {
        line.rpartition("::")[2] for line in summary.splitlines() if line.startswith("FAILED:")
    }


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("options", "cases"), [("--all", "a-x a-y b-y"), ("", "a-x b-y"), ("--all --exhaustive", "a-x a-y b-x b-y")])
def test_a_marker_keeps_the_most_varied_cases(run, tmp_path, options, cases):
    test = """
        import pytest

        @pytest.mark.full(keep=2)
        @pytest.mark.exhaustive(keep=3)
        @pytest.mark.parametrize("second", ["x", "y"])
        @pytest.mark.parametrize("first", ["a", "b"])
        def test_grid(first, second): pass
    """

    run({"smoke/test_a.py": test}, "tests/smoke", *options.split())

    rows = csv.DictReader((tmp_path / "build/test-results/smoke.csv").read_text().splitlines())
    assert cases.split() == sorted(row["test"].partition("[")[2].rstrip("]") for row in rows)


@pytest.mark.full
@pytest.mark.parametrize("options", [[], ["--compiled"]])
def test_a_run_with_its_own_results_folder_keeps_the_results_of_others(run, tmp_path, options):
    (tmp_path / "tests/support").unlink()
    python = tmp_path / "tree/environment/bin/python"
    earlier = tmp_path / "build/test-results/full.failures"
    for path, text in {python: f'#!/bin/sh\nexec "{sys.executable}" "$@"', earlier: "a failure"}.items():
        path.parent.mkdir(parents=True)
        path.write_text(text)
    python.chmod(0o755)
    build = {"__init__.py": "", "support/__init__.py": "", "support/builds.py": f"print({str(tmp_path / 'tree')!r})"}

    _, summary = run(build, *options, "tests/smoke", TEST_RESULTS="build/test-results/own")

    assert "is in build/test-results/own." in summary
    assert "a failure" == earlier.read_text()


@pytest.mark.full
def test_a_failure_can_be_read_before_its_stage_ends(run):
    tests = """
        from pathlib import Path

        def test_first():
            raise ValueError("the reason")

        def test_second():
            assert "ValueError: the reason" in Path("build/test-results/smoke.failures").read_text()
    """
    assert run({"smoke/test_a.py": tests})[1].endswith("1 passed, 1 failed, 0 skipped\n")


@pytest.mark.full
def test_the_time_limit_of_a_marker_grows_in_the_background_like_the_default(run):
    test = """
        import pytest, signal

        @pytest.mark.timeout(10_000)
        def test_limit():
            assert {is_longer} == (signal.getitimer(signal.ITIMER_REAL)[0] > 10_000)
    """
    files = {"deterministic/a/test_a.py": test.format(is_longer=True), "smoke/a/test_a.py": test.format(is_longer=False)}

    assert run(files, "--area", "a")[1].endswith("2 passed, 0 failed, 0 skipped\n")


@pytest.mark.full
def test_a_test_that_ignores_its_own_time_limit_is_ended_and_its_stack_is_printed(run, tmp_path):
    test = """
        import pytest, signal
        from tests.support import time_limits

        time_limits.GRACE_S = 1
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])

        @pytest.mark.timeout(0.01)
        def test_hangs(): signal.pause()
    """

    code, _ = run({"deterministic/a/test_a.py": test, "smoke/a/test_a.py": PASSES}, "--area", "a")

    assert 1 == code
    assert "(most recent call first)" in (tmp_path / "build/test-results/deterministic.log").read_text()
