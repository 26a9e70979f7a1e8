"""Starts what runs while a `Coordinator` is entered. Each function leaves on `running` what stops it again, in reverse order."""

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress

from quorate.cluster.client import Client, connect
from quorate.errors import QuorateError, Unavailable
from quorate.transactions.client.answering import Answering
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.worker import Worker
from quorate.transactions.log import CALL_S, CoordinatorLog
from quorate.transactions.records import GROUP
from quorate.transactions.topics.client.branch import TopicsResource
from quorate.transactions.topics.client.topics import Topics


async def open_client(running: AsyncExitStack, endpoints: str | Iterable[str] | Client | None, data: str | os.PathLike[str]) -> Client:
    """Returns a client of the cluster, or without `endpoints` of a node that it starts in this process."""
    if isinstance(endpoints, Client):
        return endpoints
    if endpoints is not None:
        return await running.enter_async_context(connect(endpoints))
    from quorate.cluster.embedded import embedded  # The server is imported only by programs that run it.
    from quorate.cluster.storage.errors import DirectoryInUse

    try:
        return await running.enter_async_context(embedded(data))
    except DirectoryInUse as error:
        # The node's advice, another directory, is wrong here: a database accepts only one coordinator.
        raise DirectoryInUse(
            f"{error.details['path']!s} is in use by process {error.details['pid']!s}, and an embedded coordinator serves only "
            "one process. Several worker processes need a cluster: start one with `quorate up`, and pass its endpoints to Coordinator",
            **error.details,
        ) from None


async def start(
    running: AsyncExitStack, client: Client, participants: Participants, messages: TopicsResource, make_id: Callable[[int], str]
) -> CoordinatorLog:
    """Opens the log and the declared resources, and returns once this process offers to finish branches that others have left."""
    log = CoordinatorLog(client, make_id)
    await log.open()
    topics = messages.topics = Topics(client, log.worker, make_id)
    running.push_async_callback(topics.close)
    running.push_async_callback(participants.close)
    await participants.open_all(log.id)
    running.push_async_callback(log.close)
    worker = Worker(log, participants)
    working = asyncio.create_task(worker.run())
    running.push_async_callback(_cancelled, working)
    answering = asyncio.create_task(Answering(topics, participants, log.id).run())
    running.push_async_callback(_cancelled, answering)
    try:
        async with asyncio.timeout(CALL_S):
            await worker.is_offering.wait()
    except TimeoutError:
        raise Unavailable(f"no node leads the coordinator, the group {GROUP}; `quorate status` shows which are down") from None
    return log


async def _cancelled(task: "asyncio.Task[None]") -> None:
    task.cancel()
    with suppress(asyncio.CancelledError, QuorateError):
        await task
