"""The tasks of the Celery guide behave as the guide says, on a real worker with each pool."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery

from quorate import sync
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server
from tests.support.documentation.examples import CELERY
from tests.support.documentation.pages import blocks, page
from tests.support.lock_servers import own_redis
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["own_redis"]

WORK = """
import os, time
from pathlib import Path

def record(name, value):
    with open(name, "a") as file:
        print(value, file=file)

def write_report():
    record("reports", os.getpid())
    while not Path("finish").exists():
        time.sleep(0.01)

def synchronize(account, fence):
    record("tokens", fence)
    while account == "slow" and not Path("finish").exists():
        record("pid", os.getpid())
        time.sleep(0.05)

def send_sms(number):
    record("messages", number)
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        yield cluster


@pytest.fixture
def app(request: pytest.FixtureRequest, cluster: LocalCluster, own_redis: Server, tmp_path: Path) -> Iterator[Celery]:
    """A producer whose tasks go to a worker with the pool that the test's parameter names."""
    [block] = blocks(page(CELERY), "python")
    (tmp_path / "tasks.py").write_text(block.body)
    (tmp_path / "work.py").write_text(WORK)
    broker = f"redis://{own_redis.url()}/0"
    command = [sys.executable, "-m", "celery", "--app", "tasks", "worker", "--pool", request.param, "--concurrency", "3"]
    environment = os.environ | {"BROKER_URL": broker, "QUORATE_ENDPOINTS": cluster.endpoints}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True) as worker:
        try:
            with Celery(broker=broker, backend=broker, set_as_current=False) as app:
                yield app
            worker.terminate()
            assert 0 == worker.wait(PATIENCE_S)
        finally:
            if worker.poll() is None:
                os.killpg(worker.pid, signal.SIGKILL)


def lines(path: Path) -> list[str]:
    return path.read_text().split() if path.exists() else []


def outcome(app: Celery, task: str, *args: object, **options: object) -> str:
    """Runs a task, and returns the name of its result's class."""
    return type(app.send_task(f"tasks.{task}", args, **options).get(PATIENCE_S, propagate=False)).__name__


@pytest.mark.parametrize("app", ["prefork", "threads", "gevent"], indirect=True)
def test_tasks_exclude_each_other_and_share_a_rate_limit(app: Celery, tmp_path: Path) -> None:
    first = app.send_task("tasks.nightly_report")
    wait_until(lambda: lines(tmp_path / "reports"), "the first report has begun")
    assert "Busy" == outcome(app, "nightly_report")
    (tmp_path / "finish").touch()
    first.get(PATIENCE_S)
    assert "NoneType" == outcome(app, "nightly_report")

    for result in [app.send_task("tasks.synchronize", ["a"]) for _ in range(20)]:
        result.get(PATIENCE_S)
    tokens = list(map(int, lines(tmp_path / "tokens")))
    assert (20, sorted(set(tokens))) == (len(tokens), tokens)

    results = [app.send_task("tasks.send_sms", [str(number)]) for number in range(8)]
    wait_until(lambda: any(result.state == "RETRY" for result in results), "the limit postpones a message")
    for result in results:
        result.get(PATIENCE_S)
    assert list("01234567") == sorted(lines(tmp_path / "messages"))


@pytest.mark.parametrize("app", ["solo"], indirect=True)
def test_the_solo_pool_works(app: Celery) -> None:
    assert "NoneType" == outcome(app, "synchronize", "a")


@pytest.mark.parametrize("app", ["prefork"], indirect=True)
def test_a_time_limit_or_a_kill_frees_the_lock(app: Celery, cluster: LocalCluster, tmp_path: Path) -> None:
    with sync.connect(cluster.endpoints) as client:
        assert "SoftTimeLimitExceeded" == outcome(app, "nightly_report", soft_time_limit=2)
        assert () == client.range(prefix="_quorate/lock/nightly-report").items

    killed = app.send_task("tasks.synchronize", ["slow"])
    os.kill(int(wait_until(lambda: lines(tmp_path / "pid"), "the task holds the lock")[0]), signal.SIGKILL)
    (tmp_path / "finish").touch()

    killed.get(PATIENCE_S)
    first, second = map(int, lines(tmp_path / "tokens"))
    assert first < second
