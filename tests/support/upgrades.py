"""Observes a cluster during a rolling upgrade, and runs programs with an older release."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from tests.support.paths import ROOT
from tests.support.terminal import Terminal


def states(quorate: Terminal) -> list[str]:
    return [member["state"] for member in quorate.json("upgrade", "status")["members"]]


def hosts(cluster: LocalCluster, *groups: str) -> bool:
    """Whether exactly these groups run on every node."""
    working = [
        status and {name for name, group in status.groups.items() if group.leader and group.role != "failed"}
        for status in cluster.statuses().values()
    ]
    return all({DEFAULT_GROUP, *groups} == each for each in working)


@asynccontextmanager
async def older_program(source: str, older: dict[str, str], *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Runs a program with the older release. The block begins when the program has printed the path of its package."""
    environment = os.environ | older | {"PYTHONPATH": f"{older['PYTHONPATH']}{os.pathsep}{ROOT}"}
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", source, *arguments, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert (await program.stdout.readline()).decode().startswith(older["PYTHONPATH"])
        yield program
    finally:
        if program.returncode is None:
            program.kill()
        await program.wait()
