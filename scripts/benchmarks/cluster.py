"""The base class for the three-member clusters under test, and the functions that take one measurement.

A `System` is a combination of a cluster and a client, so several systems can share one cluster. For example, the etcd cluster is measured
with its Go client ("etcd") and with a Python client ("etcd-python").
"""

import json
import subprocess
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.processes import BenchError, Children, LoadGenerator, cpu_seconds
from quorate.testkit import closed_loop

READY_TIMEOUT_S = 60.0  # Long enough to start three JVMs on a busy machine.
FILL_TIMEOUT_S = 120.0
RESPONSE_TIMEOUT_S = 5.0
MEMBERS = 3
WRITERS_IN_FAILOVER = 16
# Extra time allowed for a load generator to respond. It covers connection setup, sorting a million latencies, and a busy machine.
SLACK_S = 60.0
BEFORE_KILL_S = 0.5
RECOVERY_WINDOW_S = 1.0  # The cluster counts as recovered if a write succeeded this close to the end of the load.

WRITE_OPS = ("write", "separate-write")

Row = dict[str, object]
"""One line of the --json output."""


@dataclass
class Durations:
    """The durations of the phases of a run, in seconds."""

    warm: float
    measured: float
    kill_at: float
    failover: float


@dataclass
class System:
    """A system under test, which is a cluster together with one client. Results are reported per system."""

    name: str
    cluster: Cluster
    client: LoadGenerator
    fails_over: bool
    notes: list[str] = field(default_factory=list)


class Cluster(ABC):
    """A three-member cluster on the loopback interface. Subclasses define how to start a member and how to find the leader."""

    name: str

    def __init__(self, children: Children, data: Path) -> None:
        self.children = children
        self.data = data
        data.mkdir(parents=True)
        self.log = data / "log"
        self.members: list[subprocess.Popen[bytes]] = []

    @property
    @abstractmethod
    def endpoints(self) -> list[str]:
        """The addresses that clients connect to."""

    @abstractmethod
    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]: ...

    @abstractmethod
    def leader(self) -> int | None:
        """Returns the index of the leader, or None if there is no leader. May raise OSError while members are starting."""

    @abstractmethod
    def all_up(self) -> bool:
        """Returns True if all members respond and agree on the leader. May raise OSError while members are starting."""

    def fsync_counts(self) -> list[float] | None:
        """Returns each member's cumulative number of fdatasync calls, or None if the system does not count them."""
        return None

    def start(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        self.members = [self.start_member(number, restart=False) for number in range(MEMBERS)]
        self.wait_ready(timeout_s)

    def wait_ready(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            for number, member in enumerate(self.members):
                if member.poll() is not None:
                    raise BenchError(f"{self.name}: member {number} exited with code {member.returncode}; {self._log_tail()}")
            try:
                if self.all_up() and self.leader() is not None:
                    return
            except OSError, ValueError, subprocess.SubprocessError:
                pass  # The member is not listening yet, or its response was incomplete.
            time.sleep(0.1)
        raise BenchError(f"{self.name}: the cluster was not ready after {timeout_s:.0f} s; {self._log_tail()}")

    def end(self) -> None:
        self.children.end(*self.members)

    def _log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-5:] if self.log.exists() else []
        return "last log lines: " + (" | ".join(lines) if lines else "none")

    def wait_leader(self) -> int:
        """Waits for a leader and returns its index. Raises BenchError if none is elected in time."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline:
            number = self.leader()
            if number is not None:
                return number
            time.sleep(0.05)
        raise BenchError(f"{self.name}: no leader was elected within {READY_TIMEOUT_S:.0f} s; {self._log_tail()}")

    def roles(self) -> dict[str, int]:
        """Returns the member index for each role: leader, follower1 and follower2."""
        leader = self.wait_leader()
        followers = [number for number in range(MEMBERS) if number != leader]
        return {"leader": leader, "follower1": followers[0], "follower2": followers[1]}


def call(url: str, body: object = None) -> str:
    """Sends a GET request, or a POST request if there is a JSON body. Raises OSError, such as URLError, if the request fails."""
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data), timeout=RESPONSE_TIMEOUT_S) as response:
        text: str = response.read().decode()
    return text


def samples(page: str, names: Iterable[str], label: str = "") -> float:
    """Sums the Prometheus samples with the given names. A `label` such as `group="default"` restricts the sum to matching samples."""
    wanted = set(names)
    total = 0.0
    for line in page.splitlines():
        name, _, rest = line.partition("{") if "{" in line else line.partition(" ")
        if name in wanted and label in rest:
            total += float(rest.rsplit("}", 1)[-1].split()[0])
    return total


def fill(system: System) -> None:
    """Writes every key once, so that reads find a value and the first measurement is not slower than later ones."""
    for _ in system.client.request("fill", timeout_s=FILL_TIMEOUT_S):
        pass


def cell(system: System, op: str, in_flight: int, durations: Durations) -> Row:
    """Measures one operation at one concurrency level, using a closed loop after a warm-up. `in_flight` is the number of concurrent
    requests or, for the operation "watch", the number of watches.
    """
    cluster = system.cluster
    roles = cluster.roles()
    pids = {role: cluster.members[number].pid for role, number in roles.items()} | {"client": system.client.pid}
    started_at = 0.0
    at_start: dict[str, float] = {}
    cores: dict[str, float] = {}
    syncs: list[float] | None = None
    synced_at = 0.0
    response: dict[str, float] = {}
    row: Row = {"system": system.name, "op": op, "in_flight": in_flight}
    for line in system.client.request(
        op, in_flight, durations.warm, durations.measured, timeout_s=durations.warm + durations.measured + SLACK_S
    ):
        if line == "@start":
            # The counters are read outside the measured period, so that reading them does not add to the reported CPU time.
            synced_at, syncs = time.monotonic(), cluster.fsync_counts()
            started_at, at_start = time.monotonic(), {role: cpu_seconds(pid) for role, pid in pids.items()}
        elif line == "@end":
            took = time.monotonic() - started_at
            cores = {role: round((cpu_seconds(pid) - at_start[role]) / took, 3) for role, pid in pids.items()}
            if syncs:
                took = time.monotonic() - synced_at
                after = cluster.fsync_counts() or syncs
                row["fsyncs_per_s"] = {role: round((after[number] - syncs[number]) / took, 1) for role, number in roles.items()}
        elif line.startswith("{"):
            response = json.loads(line)
    row |= {
        "ops_per_s": round(response["ops_per_s"], 1),
        "p50_ms": round(response.get("p50_ms", float("inf")), 4),
        "p99_ms": round(response.get("p99_ms", float("inf")), 4),
        "max_ms": round(response.get("max_ms", float("inf")), 4),
        "errors": int(response["errors"]),
        "cpu_cores": cores,
        "cpu_us_per_op": round(sum(cores.values()) / response["ops_per_s"] * 1e6, 1) if response["ops_per_s"] else float("inf"),
    }
    if op in WRITE_OPS and response["ops_per_s"] > 0:
        row["cpu_us_per_write"] = {role: round(used / response["ops_per_s"] * 1e6, 1) for role, used in cores.items()}
    return row


def failover(system: System, durations: Durations, trial: int) -> Row:
    """Kills the leader with SIGKILL under load, and measures the longest interval without a successful write."""
    cluster = system.cluster
    timeline = cluster.data / f"timeline-{system.name}-{trial}"
    killed_at = 0.0
    victim = cluster.wait_leader()
    row: Row = {"system": system.name, "op": "failover"}
    words = ("failover", WRITERS_IN_FAILOVER, durations.kill_at, durations.failover, timeline)
    for line in system.client.request(*words, timeout_s=durations.failover + SLACK_S):
        if line == "@kill":
            victim = cluster.wait_leader()
            killed_at = time.time()
            cluster.members[victim].kill()
            cluster.members[victim].wait()
        elif line.startswith("{"):
            row["errors"] = int(json.loads(line)["errors"])
    successes = sorted(int(line) / 1e6 for line in timeline.read_text().split())
    ended_at = killed_at + durations.failover - durations.kill_at
    row["gap_ms"] = longest_gap_ms(successes, killed_at, ended_at)
    row["recovered"] = successes[-1] > ended_at - RECOVERY_WINDOW_S
    timeline.unlink()
    cluster.children.end(cluster.members[victim])
    cluster.members[victim] = cluster.start_member(victim, restart=True)
    cluster.wait_ready()
    return row


def longest_gap_ms(successes: list[float], killed_at: float, ended_at: float) -> float:
    """Returns the longest interval between successful writes, from half a second before the kill to the end of the load.

    If writes never recover, the interval lasts until the end of the load and is only a lower bound. Raises BenchError if no write succeeded
    before the kill.
    """
    if not successes or successes[0] > killed_at:
        raise BenchError("no write succeeded before the leader was killed")
    return round(closed_loop.longest_gap_ms(successes, killed_at - BEFORE_KILL_S, max(ended_at, successes[-1])), 1)
