"""Collects information about a chaos run: the source commit, the command that repeats the run, and the resource usage of its processes."""

import os
import shlex
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from quorate.cluster.targets import Target
from quorate.testkit.chaos.record import CLIENTS, Ms, ResourceSample
from quorate.testkit.machine import commit

KIB_PER_MIB = 1024


def source() -> str:
    """Returns the Git commit of the source checkout, with "+changes" appended if it has local changes. Outside a checkout, returns the
    package version.
    """
    return commit("+changes") or f"version {version('quorate')}"


def command(scenario: str, engine: str, seed: int, duration_s: float, target: Sequence[str] = (), workload: str = "") -> str:
    """Returns the command that repeats a run. The repeated run has the same fault plan, but its processes can interleave differently.

    `scenario` is a name or a file path, or is empty to select the workload's default scenario. `target` holds the options that select a
    running cluster.
    """
    arguments = ["quorate", "chaos", "run", *filter(None, [scenario]), "--engine", engine, "--seed", str(seed)]
    arguments += ["--duration", f"{duration_s:g}s"] + (["--workload", workload] if workload else [])
    return shlex.join([*arguments, *target])


def sample_resources(cluster: Target, now_ms: Ms = 0.0) -> dict[str, ResourceSample]:
    """Samples the resource usage of this process, and of the nodes and the proxy if they run directly on this machine."""
    pids = {**cluster.pids, CLIENTS: os.getpid()}
    found = {name: sample_process(pid, now_ms) for name, pid in pids.items() if pid}
    return {name: each for name, each in found.items() if each is not None}


def sample_process(pid: int, now_ms: Ms = 0.0) -> ResourceSample | None:
    try:
        status = Path(f"/proc/{pid}/status").read_text("utf-8")
        count = len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return None
    kib = next((int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS:")), 0)
    return ResourceSample(now_ms, round(kib / KIB_PER_MIB, 1), count, pid) if kib else None  # A process that has just exited has no memory.
