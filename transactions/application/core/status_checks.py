"""Responds to status checks: reports whether a local transaction has committed, even if the process that ran it has died.

A message that waits for a local commit is published or dropped according to the state of the database. No application code is needed. The
responder looks for the database row that proves the commit. If the row is missing, it inserts a tombstone that makes the commit impossible.
"""

import asyncio
from contextlib import suppress

from quorate.cluster.client import Subscription
from quorate.errors import QuorateError
from quorate.logs import application_logger
from quorate.tasks import cancel_all
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.topics.topics import HEARTBEAT_INTERVAL_S, RETRY_DELAY_S, Topics
from quorate.transactions.model.resources import BranchId, DecidingResource
from quorate.transactions.model.topics.operations import Decide
from quorate.transactions.model.topics.records import gid_of

REOPEN_DELAY_S = 10.0
"""The delay before another attempt to open an unreachable database."""


class StatusCheckResponder:
    """Responds to the broker's status checks for this process's databases. `run` continues until it is cancelled."""

    def __init__(self, topics: Topics, participants: Participants, coordinator: str) -> None:
        self._topics = topics
        self._participants = participants
        self._coordinator = coordinator
        self._declared = [each for each in participants.resources.values() if isinstance(each, DecidingResource) and each.settles]
        self._databases: dict[str, DecidingResource] = {}
        """The databases that have been opened, by each of their `deciders`."""
        self._responding: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        if not self._declared:
            return
        opening = [asyncio.create_task(self._open(database)) for database in self._declared]
        try:
            await asyncio.wait(opening, return_when=asyncio.FIRST_COMPLETED)
            while True:
                offered = dict(self._databases)
                with suppress(QuorateError, TimeoutError):  # The leader has changed, or there is none.
                    async with self._topics.status_checks(offered) as checks:
                        await self._serve(checks, len(offered))
                await asyncio.sleep(RETRY_DELAY_S)
        finally:
            await cancel_all(*opening, *self._responding.values())

    async def _open(self, database: DecidingResource) -> None:
        """Opens a database, retrying until it succeeds.

        Each database is opened in its own task, so that an unreachable database does not delay the status checks for other databases.
        """
        while True:
            with suppress(QuorateError):
                await self._participants.open(database, self._coordinator)
                self._databases |= dict.fromkeys(database.deciders, database)
                return
            await asyncio.sleep(REOPEN_DELAY_S)

    async def _serve(self, checks: Subscription, offered_count: int) -> None:
        """Responds to status checks until this process needs to subscribe again.

        A new subscription is needed when the leader has dropped the subscription, or when another database has been opened and must be
        announced to the leader.
        """
        taking = asyncio.create_task(self._respond_to_all(checks))
        try:
            while not taking.done():
                await asyncio.wait([taking], timeout=HEARTBEAT_INTERVAL_S)
                if not taking.done() and (len(self._databases) > offered_count or not await self._topics.is_known()):
                    return
            taking.result()
        finally:
            await cancel_all(taking)

    async def _respond_to_all(self, checks: Subscription) -> None:
        async for check in checks:
            match check:
                case []:  # The leader has dropped the subscription. A heartbeat does not reveal that once a consumer has resubscribed.
                    return
                case [str(id), str(identity)] if identity in self._databases and id not in self._responding:
                    task = self._responding[id] = asyncio.create_task(self._respond(id, identity))
                    task.add_done_callback(lambda _, id=id: self._responding.pop(id, None))  # type: ignore[misc]

    async def _respond(self, id: str, decider: str) -> None:
        database = self._databases[decider]
        try:
            await self._participants.verify(database, self._coordinator)
            has_committed = await database.settle(BranchId(self._coordinator, gid_of(id), database.name))
            await self._topics.write(Decide(id, has_committed))
        except Exception as error:
            application_logger().warning(
                "cannot check the outcome of a transaction yet; its messages remain held", gid=gid_of(id), reason=str(error)
            )
