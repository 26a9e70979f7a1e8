"""Enforces the rule of this stage: a test starts no process, uses no network socket and never waits for the wall clock.

While a test runs, asyncio's clock is virtual: it does not advance while there is work, and jumps to the next timer when there is none.
"""

import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Generator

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
"""What the current test has done wrong since its set-up began."""


def _audit(event: str, arguments: tuple[object, ...]) -> None:
    if event in FORBIDDEN_EVENTS:
        _violations.add(FORBIDDEN_EVENTS[event])


sys.addaudithook(_audit)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _violations.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Reports violations after the test, because the code under test might catch an exception that is raised on the spot."""
    threads_before = set(threading.enumerate())
    now, select = time.monotonic(), selectors.DefaultSelector.select

    def jump(selector, timeout=None):
        nonlocal now
        # Without a timer, the loop may wait for a thread: the outcome does not depend on how long the thread takes.
        is_race = timeout and not threads_before.issuperset(threading.enumerate())
        if is_race:
            _violations.add("races a timer against a thread")
        ready = select(selector, timeout if is_race or timeout is None else 0)
        if timeout and not ready:
            now += timeout
        return ready

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "sleep", lambda seconds: _violations.add("sleeps"))
        patch.setattr(asyncio.BaseEventLoop, "time", lambda loop: now)
        patch.setattr(selectors.DefaultSelector, "select", jump)
        yield
    if _violations:
        pytest.fail(f"this test {' and '.join(sorted(_violations))}: use virtual time, or move it to tests/integration", pytrace=False)
