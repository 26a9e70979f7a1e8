"""Describes the environment of a benchmark, comparison or chaos run: the machine, the package versions and the commit."""

import os
import platform
import subprocess
from datetime import datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

PACKAGES = ("quorate", "msgpack", "uvloop")
GIT_S = 10.0


def facts() -> dict[str, str]:
    """Returns the description of the environment that is included in the results of a comparison."""
    return {
        "date": timestamp(),
        "machine": f"{os.cpu_count()} x {processor()}, kernel {platform.release()}",
        "load average": f"{os.getloadavg()[0]:.2f} at the start",
        "Python": platform.python_version(),
        "packages": ", ".join(f"{name} {_version(name)}" for name in PACKAGES),
        "commit": commit() or "not a checkout",
    }


def timestamp() -> str:
    return datetime.now().astimezone().isoformat(timespec="seconds")


def processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text("utf-8").splitlines()
    except OSError:
        return platform.machine()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())


def _version(name: str) -> str:
    try:
        return version(name)
    except PackageNotFoundError:
        return "(not installed)"


def commit(dirty_suffix: str = "-dirty") -> str | None:
    """Returns the Git commit that this code runs from, or None outside a checkout. `dirty_suffix` is appended if there are
    local changes.
    """
    command = ["git", "describe", "--always", "--exclude=*", f"--dirty={dirty_suffix}", "--abbrev=12"]
    try:
        done = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True, timeout=GIT_S, check=True)
    except OSError, subprocess.SubprocessError:
        return None
    return done.stdout.strip()
