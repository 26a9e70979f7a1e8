"""The program of docs/guides/leader-election.md in eight processes, and the script that measures how soon a lock passes on."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import running_cluster
from tests.support.documentation.pages import blocks, page
from tests.support.paths import ROOT

WORKER_COUNT = 8
SERVE = """
import asyncio, worker

async def serve():
    async with worker.app.router.lifespan_context(worker.app):
        await asyncio.Event().wait()

asyncio.run(serve())
"""
"""Runs the program as a web server would."""
RUNS = re.compile(r"process (\d+) runs the jobs, token (\d+)\n")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster") as cluster:
        yield cluster


def test_one_of_eight_workers_runs_the_jobs_and_another_takes_over_when_it_dies(cluster: LocalCluster, tmp_path: Path) -> None:
    [program] = [block.body for block in blocks(page("docs/guides/leader-election.md"), "python") if block.body.startswith("# worker.py")]
    assert 'Election("scheduler", on=client)' in program
    faster = program.replace("on=client)", "on=client, ttl=5)").replace("asyncio.sleep(1)", "asyncio.sleep(0.02)")
    (tmp_path / "worker.py").write_text(faster)
    environment = os.environ | {"QUORATE_ENDPOINTS": cluster.endpoints}
    reading, writing = os.pipe()
    workers = {}
    for _ in range(WORKER_COUNT):
        worker = subprocess.Popen([sys.executable, "-c", SERVE], cwd=tmp_path, env=environment, stdout=writing)
        workers[worker.pid] = worker
    os.close(writing)
    leaders: dict[int, int] = {}
    """Keyed by fencing token."""
    with open(reading) as output:

        def read() -> tuple[int, int]:
            """The next worker that runs the jobs, and its token."""
            while not (found := RUNS.fullmatch(output.readline())):
                pass
            pid, token = map(int, found.groups())
            assert pid == leaders.setdefault(token, pid)
            return pid, token

        try:
            for _ in range(20):
                first, token = read()
            workers[first].send_signal(signal.SIGKILL)
            while (then := read())[0] == first:
                pass  # skips its earlier output

            assert then[1] > token
            assert len(leaders) < WORKER_COUNT, "the others wait"
        finally:
            for worker in workers.values():
                worker.kill()
                worker.wait()


def test_the_next_waiter_acquires_after_a_holder_and_a_leader_die() -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "primitives" / "next_grant.py"), "1"], capture_output=True, text=True, timeout=120
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert 3 == len(re.findall(r"\d+\.\d\d s ", done.stdout))
