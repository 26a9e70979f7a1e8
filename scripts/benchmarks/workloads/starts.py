"""Measures the CPU time needed to start `quorate get`, a node, and a program that imports `Coordinator`.

Each result is the median of user plus system time, which depends less on the machine's load than elapsed time does. Every program runs once
in each round. An extra first round fills the bytecode cache and is not counted. The measured node is the only member of a new cluster, and
is killed as soon as it is ready. `--baseline` also measures another checkout, with the same interpreter and libraries.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path

from benchmarks.checkouts import Checkout
from benchmarks.processes import BenchError
from benchmarks.rounds import turns
from benchmarks.run import Run
from quorate import QuorateError
from quorate.cluster.local import LocalCluster

POLL_S = 0.05
"""The interval between readiness checks. It is long enough that the node spends negligible CPU time on responding to the checks."""
READY_TIMEOUT_S = 60.0


def spawn(command: list[str], checkout: Checkout, directory: Path) -> subprocess.Popen[bytes]:
    with (directory / "output").open("wb") as output:
        return subprocess.Popen(command, cwd=directory, env=checkout.environment, stdout=output, stderr=output)


def wait_for_cpu_s(process: subprocess.Popen[bytes]) -> float:
    """Waits for the process to exit and returns its user plus system time."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return usage.ru_utime + usage.ru_stime


def command_cpu_s(command: list[str], checkout: Checkout, directory: Path) -> float:
    process = spawn(command, checkout, directory)
    cpu_s = wait_for_cpu_s(process)
    if process.returncode:
        raise BenchError(f"{' '.join(command)} exited with code {process.returncode}: {(directory / 'output').read_text()}")
    return cpu_s


def node_cpu_s(cluster: LocalCluster, is_ready: Callable[[LocalCluster], bool], checkout: Checkout, directory: Path) -> float:
    cluster.wipe("n1")
    process = spawn([*checkout.quorate, "node", "--config", str(cluster.directory.config_path("n1"))], checkout, directory)
    deadline = time.monotonic() + READY_TIMEOUT_S
    try:
        while not is_ready(cluster):
            if time.monotonic() > deadline:
                raise BenchError(f"the node was not ready after {READY_TIMEOUT_S:g} s: {(directory / 'output').read_text()}")
            time.sleep(POLL_S)
    finally:
        os.kill(process.pid, signal.SIGKILL)
        cpu_s = wait_for_cpu_s(process)
    return cpu_s


def is_ready_for_clients(cluster: LocalCluster) -> bool:
    try:
        return cluster.status("n1").ready
    except QuorateError:
        return False


def is_ready_by_http(cluster: LocalCluster) -> bool:
    connection = HTTPConnection(cluster.http_address("n1"), timeout=READY_TIMEOUT_S)
    try:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def start_each(serving: LocalCluster, stopped: LocalCluster, checkout: Checkout, directory: Path) -> Iterator[tuple[str, float]]:
    """Runs each measured program once from the given checkout, and yields the program's name and CPU time in seconds."""
    commands = {
        'python -c "import asyncio"': [sys.executable, "-c", "import asyncio"],
        "quorate --version": [*checkout.quorate, "--version"],
        "quorate get": [*checkout.quorate, "get", "key", "--data", str(serving.directory.path)],
        "quorate lock": [*checkout.quorate, "lock", "name", "--data", str(serving.directory.path), "--", "true"],
        "from quorate import connect": [sys.executable, "-c", "from quorate import connect"],
        "from quorate.transactions import Coordinator": [sys.executable, "-c", "from quorate.transactions import Coordinator"],
    }
    for name, command in commands.items():
        yield name, command_cpu_s(command, checkout, directory)
    yield "quorate node, until its status is ready", node_cpu_s(stopped, is_ready_for_clients, checkout, directory)
    yield "quorate node, until GET /ready succeeds", node_cpu_s(stopped, is_ready_by_http, checkout, directory)


def measure(run: Run) -> None:
    serving, stopped = run.cluster("serving"), run.cluster("stopped", nodes=1)
    stopped.kill()
    checkouts = {name: Checkout(root, run.data) for name, root in run.checkouts.items()}
    ours = checkouts["quorate"]
    command_cpu_s([*ours.quorate, "put", "key", "value", "--data", str(serving.directory.path)], ours, run.data)
    for round_, _, system in turns(run.options.rounds, ["all programs"], checkouts, warm_up=1):
        for program, cpu_s in start_each(serving, stopped, checkouts[system], run.data):
            run.record(round_, f"{program}: CPU time (ms)", system, cpu_s * 1000)
