"""Determines how much memory this process may use, from its cgroup limits, its resource limits and the machine's RAM.

Sources: cgroups(7), the kernel's Documentation/admin-guide/cgroup-v2.rst, proc_pid_mountinfo(5) and getrlimit(2).
"""

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple
lazy import ctypes
lazy import resource

LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}
"""The names of the files that hold memory limits, by cgroup file system type.

`memory.high` counts as a limit, because a process that exceeds it is throttled heavily, and its peers then consider the node down.
"""
M_ARENA_MAX = -8
"""The parameter of mallopt(3) that limits the number of arenas."""
THREAD_STACK_BYTES = 2 << 20


class MemoryLimit(NamedTuple):
    """One limit on the memory of this process."""

    size_bytes: int
    source: str
    is_shared: bool = False
    """True if the limit applies to the combined memory use of all nodes on this machine."""


def memory_limits(root: Path = Path("/")) -> list[MemoryLimit]:
    """Returns all limits that apply to this process. `root` is the directory that contains /proc and /sys."""
    ram = MemoryLimit(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), "RAM", is_shared=True)
    return [ram, *_resource_limits(), *_cgroup_limits(root)]


def conserve_thread_memory() -> None:
    """Configures new threads to share one malloc arena, and to use small stacks if the process has an address space limit.

    Otherwise glibc gives each thread its own arena, which keeps the memory that the thread has freed, so that a node grows for hours as its
    disk threads take turns. An arena and a stack also reserve 72 MiB of address space, which the storage quota would count on.
    """
    if "MALLOC_ARENA_MAX" not in os.environ and "glibc.malloc.arena_max" not in os.environ.get("GLIBC_TUNABLES", ""):
        with suppress(ImportError, AttributeError):  # Python can be built without ctypes, and other C libraries have no mallopt.
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        threading.stack_size(THREAD_STACK_BYTES)


def _resource_limits() -> Iterator[MemoryLimit]:
    for kind, source in (resource.RLIMIT_AS, "address-space limit"), (resource.RLIMIT_DATA, "data segment limit"):
        if (size := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            yield MemoryLimit(size, source)


def _cgroup_limits(root: Path) -> Iterator[MemoryLimit]:
    """Yields the limits of this process's cgroup and of all its visible ancestors, such as a systemd slice or a pod."""
    own = {}
    for line in _lines(root / "proc/self/cgroup"):
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in _lines(root / "proc/self/mountinfo"):
        mount, _, file_system = line.partition(" - ")
        mounted, mount_point = mount.split()[3:5]
        kind = file_system.split()[0]
        if kind not in own:
            continue
        # A container sees only its own part of the hierarchy, even if /proc/self/cgroup shows the full path.
        below = own[kind].relative_to(mounted) if own[kind].is_relative_to(mounted) else PurePosixPath()
        for group in (below, *below.parents):
            for name in LIMIT_FILES[kind]:
                for value in filter(str.isdigit, _lines(root / mount_point.lstrip("/") / group / name)):
                    yield MemoryLimit(int(value), "cgroup limit")


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text(errors="surrogateescape").splitlines()
    except OSError:
        return []
