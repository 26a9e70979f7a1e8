"""Threads and a background-loop probe for tests of the synchronous API."""

import asyncio
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from threading import Thread

import pytest

from quorate import sync
from quorate.sync.backends import asyncio_backend
from quorate.sync.bridge.runtime import current_runtime
from tests.support.waiting import PATIENCE_S

LONG_S = 300.0
"""A TTL that no test outlives, so a lock that becomes free has been released."""


def started(function: Callable[[], object]) -> Future:
    """Calls the function in a daemon thread, which cannot keep a failed test run from ending."""
    outcome: Future[object] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    Thread(target=run, daemon=True).start()
    return outcome


def in_threads(count: int, function: Callable[[], object]) -> list:
    return [outcome.result(PATIENCE_S) for outcome in [started(function) for _ in range(count)]]


def contenders(on: sync.Client | sync.Backend, name: str, kind: str = "lock") -> list[sync.Contender]:
    return list(sync.Backend(lambda: asyncio_backend(on)).contenders(kind, name))


def background_tasks() -> set[asyncio.Task]:
    """Returns the tasks that are working for a thread."""
    return {task for task in asyncio.all_tasks(current_runtime().loop) if task.get_name().startswith(("Thread-", "cleanup"))}


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sync.Client]:
    with sync.embedded(tmp_path_factory.mktemp("embedded"), timeout=PATIENCE_S) as client:
        yield client
