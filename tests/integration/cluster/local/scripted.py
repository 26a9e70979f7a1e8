"""Starts scripted processes in place of the nodes of a local cluster, and waits for their exit."""

import sys
import time
from collections.abc import Callable
from pathlib import Path

from quorate.cluster.local.process import identity_of

SCRIPT = Path(__file__).with_name("scripted_node.py")


def scripted(*, attached: bool = True) -> Callable[[Path], list[str]]:
    return lambda config: [sys.executable, str(SCRIPT), str(config), *(["--until-stdin-closes"] if attached else [])]


END_S = 10.0


def wait_ended(pid: int) -> None:
    deadline = time.monotonic() + END_S
    while identity_of(pid) is not None:
        assert time.monotonic() < deadline, f"{pid} still runs"
        time.sleep(0.01)
