"""Starts scripted processes in place of the nodes of a local cluster, and waits for their exit."""

import sys
from collections.abc import Callable
from pathlib import Path

from quorate.cluster.local.process import identity_of
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("scripted_node.py")


def scripted(*, attached: bool = True) -> Callable[[Path], list[str]]:
    return lambda config: [sys.executable, str(SCRIPT), str(config), *(["--until-stdin-closes"] if attached else [])]


def wait_ended(pid: int) -> None:
    wait_until(lambda: identity_of(pid) is None, f"process {pid} has ended")
