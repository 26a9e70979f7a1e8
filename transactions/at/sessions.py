"""Sessions of a database in the AT mode: each block is a local transaction, which commits at its end."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions.at.database import AutomaticDatabase, LocalWork
from quorate.transactions.client.participation import Participation
from quorate.transactions.resources import BranchId


class AutomaticSessions:
    """The sessions of one database. A block inside another one of the same task and transaction joins it."""

    def __init__(self, database: AutomaticDatabase) -> None:
        self._database = database
        self._open: dict[tuple[str, asyncio.Task[object] | None], LocalWork] = {}

    @asynccontextmanager
    async def session(self, transaction: Participation) -> AsyncIterator[AsyncSession]:
        key = transaction.gid, asyncio.current_task()
        try:
            if (around := self._open.get(key)) is not None:
                yield around.session
                return
            await transaction.participants.open(self._database, transaction.log.id)
            transaction.check_open()  # nothing is awaited between this and at_work, for which the end of the block waits
            branch = transaction.next_branch(self._database.name)

            async with transaction.at_work():
                work = self._open[key] = await self._database.work(branch, timeout=transaction.left, check_free=transaction.check_free)
                try:
                    yield work.session
                except GeneratorExit:  # a generator that was left early has not failed, unless it has written something
                    await work.abandon()
                    if not work.has_written:
                        return
                    raise
                except BaseException:
                    await work.abandon()
                    raise
                finally:
                    del self._open[key]
                await work.commit(lambda keys: self._lock(transaction, branch, keys))
        except BaseException as error:
            transaction.fail(error)
            raise

    async def _lock(self, transaction: Participation, branch: BranchId, keys: list[bytes]) -> int:
        return await transaction.lock(branch, self._database.name, keys, wait_s=self._database.images.wait_s)
