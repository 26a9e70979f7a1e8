"""Describes the benchmark machine: date, processor, kernel, Python version, file system and fdatasync latency."""

import os
import platform
import time
from pathlib import Path

from quorate.quantiles import quantile
from quorate.testkit.machine import processor, timestamp

SYNCS = 200
BLOCK = b"\0" * 4096


def file_system(path: Path) -> str:
    """Returns the type of the file system that contains `path`."""
    best, found = "", "unknown"
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind = line.split()[:3]
        inside = str(path.resolve()) == mount or str(path.resolve()).startswith(mount.rstrip("/") + "/")
        if inside and len(mount) >= len(best):
            best, found = mount, kind
    return found


def sync_times_ms(folder: Path) -> tuple[float, float]:
    """Returns the p50 and p99 latency of writing 4 KiB to a preallocated file and syncing it."""
    path = folder / "sync-test"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, SYNCS * len(BLOCK))
        os.fsync(descriptor)
        took = []
        for number in range(SYNCS):
            begun = time.perf_counter()
            os.pwrite(descriptor, BLOCK, number * len(BLOCK))
            os.fdatasync(descriptor)
            took.append((time.perf_counter() - begun) * 1000)
    finally:
        os.close(descriptor)
        path.unlink()
    return quantile(took, 0.5), quantile(took, 0.99)


def describe(folder: Path) -> dict[str, object]:
    """Describes the environment of a run that stores its data in `folder`."""
    p50, p99 = sync_times_ms(folder)
    return {
        "date": timestamp(),
        "cpu": processor(),
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "file_system": file_system(folder),
        "fdatasync_p50_ms": round(p50, 3),
        "fdatasync_p99_ms": round(p99, 3),
        "load_average": round(os.getloadavg()[0], 2),
    }
