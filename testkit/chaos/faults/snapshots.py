"""Damages a snapshot of a running node, and waits until the node has replaced it."""

import asyncio
import os
from random import Random

from quorate.clock import monotonic
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.snapshots import SNAPSHOT
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults.injection import Injection, finish_in_thread

TIMEOUT_S = 30.0
"""The time limit for taking the snapshot, and for replacing it."""
POLL_S = 0.1
SETTLE_S = 1.5
"""The delay before the damage. A node notices a change sooner in a file that it has already seen."""


async def damage_snapshot(cluster: LocalCluster, injection: Injection, name: str) -> None:
    await finish_in_thread(cluster.call, name, "snapshot", DEFAULT_GROUP, timeout_s=TIMEOUT_S)
    await asyncio.sleep(SETTLE_S)
    paths = (cluster.data_path(name) / "snapshots" / DEFAULT_GROUP).glob(f"*{SNAPSHOT}")
    try:
        path = max(paths, key=lambda path: int(path.name.partition("-")[0], 16))  # A name starts with the snapshot's index.
        file = path.open("r+b", buffering=0)
    except (ValueError, FileNotFoundError):
        raise Unavailable(f"the snapshot of {name} was deleted before it could be damaged") from None
    with file:
        position = file.seek(Random(injection.seed).randrange(file.seek(0, os.SEEK_END)))
        original = file.read(1)
        try:
            file.seek(position)
            file.write(bytes([original[0] ^ 1]))
            injection.add("bits flipped", 1)
            deadline = monotonic() + TIMEOUT_S
            while (exists := os.fstat(file.fileno()).st_nlink) and monotonic() < deadline:
                if not cluster.is_running(name):
                    break
                await asyncio.sleep(POLL_S)
            injection.notes.append(f"{name} {'has not replaced' if exists else 'replaced'} {path}, which was damaged at byte {position}")
        finally:
            file.seek(position)
            file.write(original)
