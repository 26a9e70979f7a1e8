"""Enforces the rule of this stage: a test starts no process, uses no network socket and never waits for the wall clock."""

import selectors
import sys
import time
from collections.abc import Iterator

import pytest

FORBIDDEN_EVENTS = {
    "os.fork": "forks",
    "os.forkpty": "forks",
    "os.posix_spawn": "starts a process",
    "os.system": "starts a process",
    "subprocess.Popen": "starts a process",
    "socket.bind": "binds a socket",
    "socket.connect": "connects a socket",
    "socket.sendto": "sends a datagram",
}
"""Python's audit events, and what each says about the test."""

_violations: set[str] = set()


def _audit(event: str, arguments: tuple[object, ...]) -> None:
    if event in FORBIDDEN_EVENTS:
        _violations.add(FORBIDDEN_EVENTS[event])


sys.addaudithook(_audit)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _violations.clear()


@pytest.fixture(autouse=True)
def only_virtual_time() -> Iterator[None]:
    """Reports violations after the test, because the code under test might catch an exception that is raised on the spot."""
    sleep, select = time.sleep, selectors.DefaultSelector.select

    def checked_sleep(seconds):
        if seconds:
            _violations.add("sleeps")
        sleep(seconds)

    def checked_select(selector, timeout=None):
        # Without a timeout the event loop waits for a thread, and the outcome does not depend on how long that takes.
        if timeout:
            _violations.add("lets the event loop wait with a real timer running")
        return select(selector, timeout)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "sleep", checked_sleep)
        patch.setattr(selectors.DefaultSelector, "select", checked_select)
        yield
    if _violations:
        pytest.fail(f"this test {' and '.join(sorted(_violations))}: use virtual time, or move it to tests/integration", pytrace=False)
