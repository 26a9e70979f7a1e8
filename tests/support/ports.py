"""Loopback ports that belong to the process of the test, whether or not anything listens on them.

A server that stops and starts again needs one, and so does an address that must refuse connections. A port that the kernel chose is free
once its server has stopped, and a test in another worker may get it."""

import os
from pathlib import Path

from quorate.cluster.local.ports import free_ports


def reserved_port() -> int:
    return free_ports(1, Path(f"/proc/{os.getpid()}"))[0]


def reserved_address() -> str:
    return f"127.0.0.1:{reserved_port()}"
