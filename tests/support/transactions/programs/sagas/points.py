"""Numbers the points at which a fault can strike: before and after each log entry and local commit, and before each external effect.

Invariant: two executions of a scenario pass the same points until their faults differ. A fault before an entry strikes before the command
has left its sender, and a fault after it strikes before the response has left the node.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from quorate.cluster.replica.replica import Replica
from quorate.transactions.model.commands import Command
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.support.transactions.programs.simulated.database import Connection


class Points:
    def __init__(self, on_point: Callable[[str], None]) -> None:
        self._on_point = on_point

    async def stop_at(self, name: str) -> None:
        self._on_point(name)
        await asyncio.sleep(0)  # A process that has been killed or paused gets no further.

    @contextmanager
    def installed(self) -> Iterator[None]:
        write, propose, apply, execute = CoordinatorLog.write, Replica.propose, CoordinatorMachine._execute, Connection.execute
        applied: set[tuple[int, str]] = set()

        async def writing(log, command, *arguments, **options):
            await self.stop_at(f"before {type(command).__name__}")
            return await write(log, command, *arguments, **options)

        async def proposing(replica, command, **options):
            if replica.group == GROUP:
                await self.stop_at("before an entry of the leader")
            return await propose(replica, command, **options)

        def applying(machine, now_ms, row):
            result = yield from apply(machine, now_ms, row)
            if (entry := (now_ms, repr(row))) not in applied:
                applied.add(entry)
                self._on_point(f"after {Command(row[0]).name}")
            return result

        async def executing(connection, sql, parameters=()):
            if sql != "COMMIT":
                return await execute(connection, sql, parameters)
            await self.stop_at("before a local commit")
            result = await execute(connection, sql)
            await self.stop_at("after a local commit")
            assert not connection.in_transaction  # This raises the driver's error if the connection has been lost.
            return result

        with (
            patch.object(CoordinatorLog, "write", writing),
            patch.object(Replica, "propose", proposing),
            patch.object(CoordinatorMachine, "_execute", applying),
            patch.object(Connection, "execute", executing),
        ):
            yield
