"""Set-up for every test: options, signal handlers, a private state directory, the Hypothesis profile, and the ban on skips in CI."""

import gc
import os
import signal
import tempfile
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["tests.support.interpreted_only", "tests.support.results", "tests.support.selection", "tests.support.time_limits"]

SKIPS_FORBIDDEN = os.environ.get("REQUIRE_SERVERS", "") not in ("", "0")
"""Set in CI, so that a machine without a server cannot pass by skipping the tests that need it."""

# Every run tries the same examples, and the speed of the machine cannot fail a test.
settings.register_profile("seeded", derandomize=True, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")


def _restore_default_signals() -> None:
    """A shell starts background jobs with SIGINT ignored, `nohup` ignores SIGHUP, and every process started from here inherits both."""
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


_restore_default_signals()


def pytest_configure(config: pytest.Config) -> None:
    """Nodes note their relative data paths in the user's state directory, and `quorate up` keeps its cluster there."""
    state = tempfile.TemporaryDirectory(prefix="quorate-state-", ignore_cleanup_errors=True)
    config.add_cleanup(state.cleanup)
    os.environ["XDG_STATE_HOME"] = state.name


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--engine", help="the engine of the nodes in tests with real processes, or `all`; the default is raft")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """The collected tests live until the run ends, so the garbage collector scans them only once."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def _forbid(report: pytest.TestReport | pytest.CollectReport) -> None:
    if SKIPS_FORBIDDEN and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"skipped where REQUIRE_SERVERS forbids it: {reason}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _forbid(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _forbid(report)
    return report
