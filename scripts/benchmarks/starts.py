"""Measures the CPU time needed to start `quorate get`, a node, and a program that imports `Coordinator`.

    python -m scripts.benchmarks.starts [--baseline CHECKOUT] [--rounds 15]

Each result is the median of user plus system time, which depends less on the machine's load than elapsed time does. Every program runs once
in each round. An extra first round fills the bytecode cache and is not counted. The measured node is the only member of a new cluster, and
is killed as soon as it is ready. `--baseline` also measures another checkout, with the same interpreter and libraries.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from quorate import QuorateError
from quorate.cluster.local import LocalCluster
from scripts.benchmarks.checkouts import ROOT, Checkout, checkout_path
from scripts.benchmarks.processes import BenchError

REFERENCE = 'python -c "import asyncio"'
POLL_S = 0.05
"""The interval between readiness checks. It is long enough that the node spends negligible CPU time on responding to the checks."""
READY_TIMEOUT_S = 60.0


def spawn(command: list[str], checkout: Checkout, directory: Path) -> "subprocess.Popen[bytes]":
    with (directory / "output").open("wb") as output:
        return subprocess.Popen(command, cwd=directory, env=checkout.environment, stdout=output, stderr=output)


def wait_for_cpu_s(process: "subprocess.Popen[bytes]") -> float:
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


def measure(serving: LocalCluster, stopped: LocalCluster, checkout: Checkout, directory: Path) -> Iterator[tuple[str, float]]:
    """Runs each measured program once from the given checkout, and yields the program's name and CPU time in seconds."""
    commands = {
        REFERENCE: [sys.executable, "-c", "import asyncio"],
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


def report(samples: dict[str, dict[Path, list[float]]], baseline: Path | None) -> None:
    reference_s = median(samples[REFERENCE][ROOT])
    print(f"{'':46}{'CPU ms':>8}{'/ asyncio':>11}" + (f"{'baseline ms':>13}{'/ baseline':>12}" if baseline else ""))
    for name, by_checkout in samples.items():
        cpu_s = median(by_checkout[ROOT])
        row = f"{name:46}{cpu_s * 1000:8.0f}{cpu_s / reference_s:11.2f}"
        if baseline:
            baseline_s = median(by_checkout[baseline])
            row += f"{baseline_s * 1000:13.0f}{cpu_s / baseline_s:12.2f}"
        print(row)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=checkout_path, metavar="CHECKOUT", help="another checkout to compare with")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    samples: dict[str, dict[Path, list[float]]] = defaultdict(lambda: defaultdict(list))
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster.create(Path(folder, "serving")) as serving,
        LocalCluster.create(Path(folder, "stopped"), nodes=1) as stopped,
    ):
        checkouts = {root: Checkout(root, Path(folder)) for root in (ROOT, options.baseline) if root}
        stopped.start()  # This writes the node's configuration file.
        stopped.kill()
        serving.start()
        serving.wait_ready()
        put = [*checkouts[ROOT].quorate, "put", "key", "value", "--data", str(serving.directory.path)]
        command_cpu_s(put, checkouts[ROOT], Path(folder))
        for round_index in range(1 + options.rounds):
            for root, checkout in checkouts.items():
                for name, cpu_s in measure(serving, stopped, checkout, Path(folder)):
                    if round_index > 0:
                        samples[name][root].append(cpu_s)
    report(samples, options.baseline)


if __name__ == "__main__":
    main()
