"""The work that a service does only where this node leads: a task for each group, started and cancelled with the leadership.

The rule: one at a time. A task that still ends (it may clean up) delays the next one of the same service and group on this node.
"""

import asyncio

from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.replica.replica import Replica
from quorate.logs import logger

BARRIER_S = 5.0
"""For a new leader to apply what was committed before; a group that takes longer is tried again."""
RESTART_S = 1.0
"""Between an error and the next attempt: what fails at once must not keep the node busy."""
FAILED = "a service failed where this node leads; it starts again"


class LeaderTask:
    """`service.lead` for one group."""

    def __init__(self, node: HostingNode, service: Service, replica: Replica) -> None:
        self._node = node
        self._service = service
        self._replica = replica
        self._alone = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._log = logger().bind(service=service.name, group=replica.group)

    def begin(self) -> None:
        """Follow the leadership until the replica stops."""
        self._replica.on_leadership.append(self._on_leadership)
        self._on_leadership()

    def _on_leadership(self) -> None:
        """Also for a new term of the same leader: another one may have led in between."""
        if self._task is not None:
            self._task.cancel()
        self._task = self._node.start(self._lead()) if self._replica.is_leader else None

    async def _lead(self) -> None:
        async with self._alone:
            while True:
                try:
                    await self._replica.barrier(timeout=BARRIER_S)
                    return await self._service.lead(self._replica)
                except asyncio.CancelledError:
                    task = asyncio.current_task()
                    if task is None or task.cancelling():
                        raise
                    self._log.error(FAILED, reason="something that it awaited was cancelled")
                except Exception as error:
                    self._log.error(FAILED, reason=f"{type(error).__name__}: {error}", exc_info=error)
                await asyncio.sleep(RESTART_S)
