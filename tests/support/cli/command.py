"""Runs the `quorate` command in the process of the test, optionally against a fake cluster in a thread."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate.cli.invocation import Invocation
from quorate.cli.main import main
from tests.support.cluster.client.fake import FakeCluster


class Ran(NamedTuple):
    """The result of one run of the command."""

    code: int
    out: str
    err: str


Command = Callable[..., Ran]


class Served:
    """The cluster and the thread whose event loop serves it."""

    def __init__(self) -> None:
        self.cluster = FakeCluster("n1", "n2", "n3")
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="served cluster")

    def start(self) -> None:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.cluster.__aenter__(), self._loop).result()

    def stop(self) -> None:
        asyncio.run_coroutine_threadsafe(self.cluster.__aexit__(None, None, None), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def do[T](self, act: Callable[[], T]) -> T:
        """Run something in the cluster's thread."""
        done: Future[T] = Future()

        def work() -> None:
            done.set_result(act())

        self._loop.call_soon_threadsafe(work)
        return done.result()


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served()
    served.start()
    yield served
    served.stop()


@pytest.fixture
def quorate(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Command:
    """Run the command without any cluster: an empty environment and home."""

    def run(*words: str, environment: dict[str, str] | None = None) -> Ran:
        invocation = Invocation(environment={"HOME": str(tmp_path), **(environment or {})})
        code = main(words, invocation=invocation)
        out, err = capsys.readouterr()
        return Ran(int(code), out, err)

    return run


@pytest.fixture
def typed(served: Served, quorate: Command) -> Command:
    """Run the command against the cluster in the thread."""

    def run(*words: str) -> Ran:
        return quorate(*words, environment={"QUORATE_ENDPOINTS": served.cluster.endpoints})

    return run
