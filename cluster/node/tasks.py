"""The tasks of a node. Invariant: only a task that was started as fatal can stop the node, so no request and no service can."""

import asyncio
from collections.abc import Coroutine

from quorate.cluster.wire.dispatch import unexpected_failure
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import QuorateError, Unavailable
from quorate.logs import logger


class NodeTasks:
    """Owns the background tasks of one node."""

    def __init__(self) -> None:
        self._group = asyncio.TaskGroup()
        self._logged: dict[asyncio.Task[None], None] = {}
        self._log = logger()

    async def run(self, main: Coroutine[object, object, None]) -> None:
        """Runs the node's main coroutine and waits for all tasks. Raises an `ExceptionGroup` if it or a fatal task fails."""
        async with self._group:
            await main

    def start_fatal(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Starts work whose failure stops the node. A graceful stop waits for it."""
        return self._group.create_task(work)

    def start_logged(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Starts work whose failure is only logged. It is cancelled when the node has drained its ports."""
        task = self._group.create_task(self._log_failure(work))
        self._logged[task] = None
        task.add_done_callback(self._logged.pop)
        task.add_done_callback(lambda _: work.close())  # A task that is cancelled before its first step never awaits `work`.
        return task

    def cancel_logged(self) -> None:
        for task in self._logged:
            task.cancel()

    async def _log_failure(self, work: Coroutine[object, object, None]) -> None:
        try:
            await work
        except Exception as error:
            self._log.error(
                "a service's background task failed", work=repr(work), reason=f"{type(error).__name__}: {error}", exc_info=error
            )


async def respond_with(connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
    """Responds to a request with the result of `work`, or with the error that it raises."""
    try:
        connection.reply(id, await work)
    except QuorateError as error:
        connection.fail(id, error)
    except OSError as error:
        connection.fail(id, Unavailable(f"disk error: {error}"))
    except Exception as error:
        connection.fail(id, unexpected_failure(error))
