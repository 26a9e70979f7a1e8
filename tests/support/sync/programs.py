"""Programs that use the synchronous API in processes of their own, and the servers that they share with the test."""

import asyncio
import os
import select
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from quorate import sync
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import running_cluster
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.paths import ROOT
from tests.support.sync.threads import contenders, name
from tests.support.waiting import PATIENCE_S, TimedOut

__all__ = ["cluster", "name", "redis_server", "site", "start", "zookeeper_server"]

PYTHON = (sys.executable, "-W", "ignore:This process (pid=:DeprecationWarning")
"""Python warns when a process with threads forks."""
PRELUDE = """\
import atexit, gc, os, signal, sys, threading, time
from quorate.sync import Barrier, Busy, Counter, DistributedRateLimiter, Election, Latch, Lock, LockLost, QuorateError, Queue, RateLimiter
from quorate import sync
def say(*words): os.write(1, (" ".join(map(str, words)) + "\\n").encode())
def pause(): os.read(0, 1)
def forever(): threading.Event().wait()
def in_daemon(function): threading.Thread(target=function, daemon=True).start()
def wait_for_child(): assert 0 == os.waitstatus_to_exitcode(os.wait()[1])
name, LONG_S = sys.argv[1], 300
"""
SQL_KINDS = ("postgresql", "mariadb", "sqlite")
EVERY_SERVER = pytest.mark.parametrize("site", ["cluster", "redis", "zookeeper", *SQL_KINDS], indirect=True)


@dataclass
class Site:
    """A backend. `source` is the expression that creates it in a program, and `on` is the test's own connection to it."""

    source: str
    on: sync.Client | sync.Backend

    def tokens(self, name: str, kind: str = "lock") -> list[int]:
        return [contender.token for contender in contenders(self.on, name, kind)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("sync") / "cluster", nodes=1) as cluster:
        yield cluster


def sql_source(request: pytest.FixtureRequest, kind: str) -> str:
    """Returns the expression for a SQL backend on a new database. The test's module must import the server's fixture."""
    if kind == "sqlite":
        url = f"sqlite:///{request.getfixturevalue('tmp_path')}/locks.db"
    else:
        server = request.getfixturevalue(kind)
        url = server.url(asyncio.run(server.new_database()), "psycopg2" if kind == "postgresql" else "pymysql")
    return f"sync.SqlBackend(__import__('sqlalchemy').create_engine({url!r}))"


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    kind = getattr(request, "param", "cluster")
    if kind == "cluster":
        source = f"sync.connect({request.getfixturevalue('cluster').endpoints!r}, timeout={PATIENCE_S})"
    elif kind in SQL_KINDS:
        source = sql_source(request, kind)
    elif kind == "zookeeper":
        source = f"sync.ZooKeeperBackend({request.getfixturevalue('zookeeper_server').url()!r})"
    else:
        package = {"redis": "__import__('redis')", "redis.asyncio": "__import__('redis.asyncio').asyncio"}[kind]
        source = f"sync.RedisBackend({package}.Redis(host='127.0.0.1', port={request.getfixturevalue('redis_server').port}))"
    with eval(source) as on:
        yield Site(source, on)


class Program:
    """A Python program in a process group of its own. It calls `say` to report to the test, and `pause` to wait for `resume`."""

    def __init__(self, path: Path, name: str) -> None:
        self._errors = path.with_suffix(".stderr")
        with self._errors.open("wb") as errors:
            self.process = subprocess.Popen(
                [*PYTHON, path, name],
                stdin=-1,
                stdout=-1,
                stderr=errors,
                bufsize=0,
                cwd=path.parent,
                start_new_session=True,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
            )

    @property
    def stderr(self) -> str:
        return self._errors.read_text()

    def hear(self) -> str:
        """Returns the next line that the program or one of its children says."""
        if not select.select([self.process.stdout], [], [], PATIENCE_S)[0]:
            raise TimedOut(f"the program said nothing for {PATIENCE_S:g} s: {self.stderr}")
        line = self.process.stdout.readline().decode()
        assert line, f"the program has ended: {self.stderr}"
        return line.strip()

    def resume(self) -> None:
        self.process.stdin.write(b"\n")

    def end(self) -> tuple[int, str]:
        """Waits for the program to exit, and returns its exit code and its standard error."""
        return self.process.wait(PATIENCE_S), self.stderr

    def kill_group(self) -> None:
        with self.process, suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


Start = Callable[..., Program]


@pytest.fixture
def start(tmp_path: Path, name: str) -> Iterator[Start]:
    """Returns a function that starts a program, given the expression for its `on` variable and its source."""
    with ExitStack() as running:

        def start(on: str, source: str, *, first: str = "") -> Program:
            (path := tmp_path / "program.py").write_text(f"{first}\n{PRELUDE}on = {on}\n{textwrap.dedent(source)}")
            running.callback((program := Program(path, name)).kill_group)
            return program

        yield start
