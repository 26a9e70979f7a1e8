"""Runs a service's leader-only work as one task per group. The task is started and cancelled as leadership changes.

On each node, only one task per service and group runs at a time. A new task waits until the cancelled task has finished cleaning up.
"""

import asyncio

from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.replica.replica import Replica
from quorate.logs import logger

BARRIER_S = 5.0
"""The timeout of a new leader's read barrier. The barrier waits until previously committed entries have been applied, and is retried if it
times out.
"""
RESTART_S = 1.0
"""The delay before a failed task is restarted, so that a task that fails immediately does not keep the node busy."""
FAILED = "a service's leader task failed and will be restarted"


class LeaderTask:
    """Runs `service.lead` for one group while this node is its leader."""

    def __init__(self, node: HostingNode, service: Service, replica: Replica) -> None:
        self._node = node
        self._service = service
        self._replica = replica
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._log = logger().bind(service=service.name, group=replica.group)

    def begin(self) -> None:
        """Starts and cancels the task as leadership changes, from now until the replica stops."""
        self._replica.on_leadership.append(self._on_leadership)
        self._on_leadership()

    def _on_leadership(self) -> None:
        """Cancels the running task, and starts a new task if this node is the leader.

        The task is also restarted when this node is re-elected in a new term, because another node might have been the leader in between.
        """
        if self._task is not None:
            self._task.cancel()
        self._task = self._node.start(self._lead()) if self._replica.is_leader else None

    async def _lead(self) -> None:
        async with self._lock:
            while True:
                try:
                    await self._replica.barrier(timeout=BARRIER_S)
                    return await self._service.lead(self._replica)
                except asyncio.CancelledError:
                    if _is_cancelling():
                        raise
                    self._log.error(FAILED, reason="something that it awaited was cancelled")
                except Exception as error:
                    self._log.error(FAILED, reason=f"{type(error).__name__}: {error}", exc_info=error)
                await asyncio.sleep(RESTART_S)


def _is_cancelling() -> bool:
    """Returns True if the current task was cancelled. If the caller's frame held the task, the traceback would form a reference cycle."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
