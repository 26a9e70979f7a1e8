"""A pytest plugin that writes the outcome and duration of each test to a CSV file, and distinguishes timeouts from other failures."""

import csv
import subprocess
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

from quorate.cluster.local import NotReady
from quorate.errors import Unavailable, Uncertain
from tests.support.waiting import TimedOut

TIMEOUTS = (TimedOut, TimeoutError, subprocess.TimeoutExpired, NotReady, Unavailable, Uncertain)
"""The errors that an expired deadline raises in a test, in a client and in a local cluster."""
OUTCOMES = ("passed", "skipped", "timed out", "failed")
"""From best to worst. A test has the worst outcome of its set-up, call and teardown."""


def is_timeout(error: BaseException) -> bool:
    """Whether the error says only that a deadline expired. A timeout during the clean-up after a failed check does not count."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_timeout(each) for each in error.exceptions)
    return (isinstance(error, TIMEOUTS) or _is_from_pytest_timeout(error)) and not _involves_failed_check(error)


def _is_from_pytest_timeout(error: BaseException) -> bool:
    return isinstance(error, pytest.fail.Exception) and str(error).startswith("Timeout")


def _involves_failed_check(error: BaseException | None) -> bool:
    if error is None:
        return False
    if isinstance(error, AssertionError | pytest.fail.Exception) and not _is_from_pytest_timeout(error):
        return True
    return any(map(_involves_failed_check, (error.__cause__ or error.__context__, *getattr(error, "exceptions", ()))))


class Results:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._outcomes: dict[str, str] = {}
        self._seconds: dict[str, float] = defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        outcome = "timed out" if report.failed and getattr(report, "timed_out", False) else report.outcome
        self._outcomes[report.nodeid] = max(outcome, self._outcomes.get(report.nodeid, outcome), key=OUTCOMES.index)
        self._seconds[report.nodeid] += report.duration
        if report.failed:  # pytest shows the details only when the stage has ended, which can be an hour later.
            with self._path.with_suffix(".failures").open("a", encoding="utf-8", errors="backslashreplace") as file:
                print(f"=== {outcome}: {report.nodeid}", report.longreprtext, sep="\n", file=file)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._outcomes[report.nodeid] = report.outcome

    def pytest_sessionfinish(self) -> None:
        with self._path.open("w", newline="", encoding="utf-8") as file:
            rows = csv.writer(file)
            rows.writerow(("seconds", "outcome", "test"))
            for test in sorted(self._outcomes, key=lambda test: -self._seconds[test]):
                rows.writerow((f"{self._seconds[test]:.3f}", self._outcomes[test], test))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="write the duration and outcome of each test to this CSV file")


def pytest_configure(config: pytest.Config) -> None:
    is_xdist_worker = hasattr(config, "workerinput")
    if (path := config.getoption("--results")) and not is_xdist_worker:
        config.pluginmanager.register(Results(path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.timed_out = call.excinfo is not None and is_timeout(call.excinfo.value)  # xdist sends the attribute to the controller
    return report
