"""A pytest plugin that makes the time limit in a test's `timeout` marker behave like the default limit in pyproject.toml."""

import faulthandler
import os
import sys

import pytest

GRACE_S = 60
"""A test that is still running this long after its limit ends its process."""
STDERR = pytest.StashKey[int]()
"""A copy of standard error that pytest does not capture. Captured output is lost when the process exits during a test."""


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(sys.__stderr__.fileno())
    config.add_cleanup(lambda: os.close(config.stash[STDERR]))


def pytest_itemcollected(item: pytest.Item) -> None:
    """Scales a test's own limit by the same factor by which `--timeout` changes the default limit."""
    if (limit := item.get_closest_marker("timeout")) and (chosen_s := item.config.getoption("timeout")):
        item.add_marker(pytest.mark.timeout(limit.args[0] * chosen_s / float(item.config.getini("timeout"))), append=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Replaces `faulthandler_timeout`, which would end the test soon after the default limit."""
    if limit := item.get_closest_marker("timeout"):
        faulthandler.dump_traceback_later(limit.args[0] + GRACE_S, exit=True, file=item.config.stash[STDERR])
