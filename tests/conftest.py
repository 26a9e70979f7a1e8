"""What every test stands on: default signals, and where nothing may be skipped, a skip is a failure."""

import faulthandler
import os
import signal
import sys
from collections.abc import Generator

import pytest

SKIPS_FORBIDDEN = os.environ.get("REQUIRE_SERVERS", "") not in ("", "0")
"""Set by .ci/run: a machine that should have every server must not pass by skipping the tests that need one."""


def _restore_default_signals() -> None:
    """A shell starts background jobs with SIGINT ignored, `nohup` ignores SIGHUP, and every process started from here inherits both."""
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


_restore_default_signals()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--engine", help="what the nodes of process tests run: an engine, or all; raft if not given")
    parser.addoption("--all", action="store_true", help="also long campaigns, and on a second engine what matters most")
    parser.addoption("--exhaustive", action="store_true", help="with --all: every seed of the campaigns, and every engine")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for option, marker in (("--all", "campaign"), ("--exhaustive", "exhaustive")):
        if not config.getoption(option):
            config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker(marker)])
            items[:] = [item for item in items if not item.get_closest_marker(marker)]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """A test with a time limit of its own is not ended at `faulthandler_timeout`, which follows the usual one."""
    if limit := item.get_closest_marker("timeout"):
        faulthandler.dump_traceback_later(limit.args[0] + 60, exit=True, file=sys.__stderr__)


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
