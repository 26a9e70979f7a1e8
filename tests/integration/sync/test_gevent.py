"""The synchronous API in a process that gevent has patched. Each test runs a program, because patching cannot be undone."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster.processes import running_cluster
from tests.support.databases import mariadb, postgresql
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.sync.programs import PYTHON, SQL_KINDS, sql_source
from tests.support.waiting import PATIENCE_S

__all__ = ["mariadb", "postgresql", "redis_server", "zookeeper_server"]

PATCH = "from gevent import monkey; monkey.patch_all()\n"
LOCKS = """
import asyncio, os, sys, uuid, gevent, gevent.event
name = uuid.uuid4().hex
lock, inside, tokens = sync.Lock(name, on=on), [], []

def hold():
    with lock as grant:
        inside.append(grant)
        gevent.sleep(0.001)  # The waiting greenlets must let this one continue.
        assert [grant] == inside
        tokens.append(inside.pop().token)

gevent.joinall([gevent.spawn(hold) for _ in range(50)], raise_error=True)
print(len(tokens), tokens == sorted(set(tokens)))

with lock as grant:
    with gevent.Timeout(0.05, False), lock:
        print("acquired twice")
    if os.fork() == 0:
        print("lost in the child:", grant.lost.is_set(), flush=True)
        os._exit(0)
    os.wait()
with sync.Lock(name, on=on, timeout=30):
    print("no waiter was left")

is_leading = gevent.event.Event()

def lead(term):
    print("in the application's hub:", gevent.get_hub() is hub, asyncio._get_running_loop())
    is_leading.set()
    term.lost.wait()

hub = gevent.get_hub()
with sync.Election(name, on=on).leading(lead):
    is_leading.wait(30)
"""


def run(program: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*PYTHON, "-u", "-c", program], cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S)


@pytest.fixture(
    params=["embedded", *(pytest.param(name, marks=pytest.mark.full) for name in ("cluster", "redis", "zookeeper", *SQL_KINDS))]
)
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The expression that creates the backend. A host name makes the client start a thread for the lookup."""
    if request.param == "embedded":
        yield f"sync.embedded({str(tmp_path / 'data')!r})"
    elif request.param == "redis":
        yield f"sync.RedisBackend(__import__('redis').Redis('localhost', {request.getfixturevalue('redis_server').port}))"
    elif request.param in SQL_KINDS:
        yield sql_source(request, request.param).replace("127.0.0.1", "localhost")
    elif request.param == "zookeeper":
        yield f"sync.ZooKeeperBackend({request.getfixturevalue('zookeeper_server').url()!r})"
    else:
        with running_cluster(tmp_path / "cluster") as cluster:
            yield f"sync.connect({cluster.endpoints.replace('127.0.0.1', 'localhost')!r})"


def test_greenlets_wait_cooperatively_and_time_out_cleanly(backend: str, tmp_path: Path) -> None:
    done = run(f"{PATCH}from quorate import sync\non = {backend}\n{LOCKS}", tmp_path)

    expected = ["50 True", "lost in the child: True", "no waiter was left", "in the application's hub: True None"]
    assert (0, expected, "") == (done.returncode, done.stdout.splitlines(), done.stderr)


def test_a_directory_is_closed_at_once_instead_of_in_the_hub(tmp_path: Path) -> None:
    """gevent's table of deferred descriptors is shared by all threads, and refuses a number that another thread has just closed."""
    program = """
import os, gevent
from quorate.cluster.storage.system_calls import sync_directory
gevent.sleep(0)
before = len(os.listdir("/proc/self/fd"))
sync_directory(".")
print(len(os.listdir("/proc/self/fd")) - before)
"""
    assert "0\n" == run(PATCH + program, tmp_path).stdout


def test_a_fork_does_not_switch_greenlets_while_it_waits_for_the_loop(tmp_path: Path) -> None:
    """Other greenlets would keep the loop paused, and a timeout that they raise in a fork hook would be lost."""
    program = """
import os, gevent
from quorate import sync
sync.Counter("used", on=sync.InMemoryBackend()).add()
other = gevent.spawn(int)
if not os.fork():
    os._exit(0)
print(other.ready())
"""
    done = run(PATCH + program, tmp_path)

    assert ("False\n", "") == (done.stdout, done.stderr)


@pytest.mark.full
def test_a_worker_can_patch_after_its_parent_has_used_threads(tmp_path: Path) -> None:
    """This is what `gunicorn --preload -k gevent` does."""
    parent = """
import os
from quorate import sync
on = sync.InMemoryBackend()
sync.Counter("used", on=on).add()
if os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    done = run(f"{parent}{PATCH}{LOCKS}", tmp_path)

    assert (0, "50 True", "") == (done.returncode, done.stdout.partition("\n")[0], done.stderr)


def test_patching_after_the_first_call_is_explained(tmp_path: Path) -> None:
    program = f"from quorate import sync\ncounter = sync.Counter('a', on=sync.InMemoryBackend())\ncounter.add()\n{PATCH}counter.add()"

    assert "call gevent.monkey.patch_all() before the first Quorate call" in run(program, tmp_path).stderr


@pytest.mark.full
def test_a_shutdown_signal_does_not_use_up_an_attempt_of_a_job_in_a_greenlet(tmp_path: Path) -> None:
    program = """
import contextlib, signal, sys, gevent
from quorate import sync
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
queue = sync.Queue("a", on=sync.InMemoryBackend(), max_attempts=1)
queue.put("job")

def work():
    with contextlib.suppress(SystemExit), queue.get():
        signal.raise_signal(signal.SIGTERM)

gevent.spawn(work).join()
print(queue.stats().dead)
"""
    assert "0\n" == run(PATCH + program, tmp_path).stdout
