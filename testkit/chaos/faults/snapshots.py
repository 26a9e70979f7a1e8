"""Damages a snapshot of a running node, and waits until the node has replaced it."""

import asyncio
from threading import Event

from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import Unavailable
from quorate.tasks import wait_until_done
from quorate.testkit.chaos.faults import disk_operations
from quorate.testkit.chaos.faults.disks import Disks
from quorate.testkit.chaos.faults.injection import Injection, finish_in_thread
from quorate.testkit.chaos.faults.kinds import NotAFault

TIMEOUT_S = 30.0
"""The time limit for taking the snapshot."""
SETTLE_S = 1.5
"""The delay before the damage. A node notices a change sooner in a file that it has already seen."""


async def damage_snapshot(disks: Disks, injection: Injection, name: str) -> None:
    await finish_in_thread(disks.cluster.call, name, "snapshot", DEFAULT_GROUP, timeout_s=TIMEOUT_S)
    await asyncio.sleep(SETTLE_S)
    cancelled = Event()

    def is_wanted() -> bool:
        return not cancelled.is_set() and disks.cluster.is_running(name)

    damaging = asyncio.create_task(
        asyncio.to_thread(disks.apply, disk_operations.damage_snapshot, name, injection.id, injection.seed, is_wanted)
    )
    try:
        injection.notes.append(f"{name} {await asyncio.shield(damaging)}")
        injection.add("bits flipped", 1)
    except NotAFault:
        raise Unavailable(f"the snapshot of {name} was deleted before it could be damaged") from None
    finally:
        cancelled.set()
        await wait_until_done(damaging)  # The operation restores the bit before it returns.
