"""The worker of this process: finishes the branches that other processes have left unfinished, and sends heartbeats to the coordinator."""

import asyncio
from collections import defaultdict
from contextlib import suppress

from msgpack import unpackb

from quorate.cluster.client import Subscription
from quorate.errors import QuorateError
from quorate.logs import application_logger
from quorate.transactions.client.participants import Participants
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.records import Branch, Mode, capability
from quorate.transactions.resources import BranchId
from quorate.transactions.tasks import cancel_all

HEARTBEAT_INTERVAL_S = 1.0
"""The interval between heartbeats. It is a small fraction of the leader's timeout, `driver.HEARTBEAT_TIMEOUT_MS`."""
RESUBSCRIBE_DELAY_S = 0.2
"""The delay before the worker subscribes to the leader again after its subscription has ended."""
ORDERS_MAX = 32
"""The maximum number of branches of one database or action that are finished concurrently.

The limit protects a recovering database from being flooded. Each participant has its own limit, because a single hanging participant could
use up a shared limit.
"""


class Worker:
    """Commits or rolls back branches when the coordinator's leader orders it. `run` continues until it is cancelled."""

    def __init__(self, log: CoordinatorLog, participants: Participants) -> None:
        self._log = log
        self._participants = participants
        self._running: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._limits: defaultdict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(ORDERS_MAX))
        self.is_registered = asyncio.Event()
        """An event that is set once the worker has registered with the leader."""

    async def run(self) -> None:
        try:
            while True:
                with suppress(QuorateError):  # The leader has changed, or there is none, so the worker subscribes again.
                    await self._subscribe()
                self.is_registered.clear()
                await asyncio.sleep(RESUBSCRIBE_DELAY_S)
        finally:
            await cancel_all(*self._running.values())

    async def _subscribe(self) -> None:
        async with self._log.work(self._participants.capabilities()) as orders:
            self.is_registered.set()
            taking = asyncio.create_task(self._receive_orders(orders))
            alive = asyncio.create_task(self._send_heartbeats())
            try:
                done, _ = await asyncio.wait([taking, alive], return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                await cancel_all(taking, alive)

    async def _receive_orders(self, orders: Subscription) -> None:
        async for order in orders:
            match order:
                case [str(gid), bool(commit), bytes(branch)]:
                    self._begin(gid, commit, branch)

    async def _send_heartbeats(self) -> None:
        """Sends heartbeats until the leader reports that this process is not registered."""
        is_known = True
        while is_known:
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            is_known = await self._log.alive()

    def _begin(self, gid: str, commit: bool, packed: bytes) -> None:
        """Starts committing or rolling back a branch, unless this process is already doing so."""
        branch = Branch(*unpackb(packed))
        key = gid, branch.id
        id = BranchId(self._log.id, gid, branch.id)
        if (interrupt := self._participants.running_steps.get(id)) is not None:
            interrupt()  # A compensation must not run before its step has ended. The leader will resend the order.
        elif key not in self._running and id not in self._participants.finishing:
            task = self._running[key] = asyncio.create_task(self._execute(gid, branch, commit=commit))
            task.add_done_callback(lambda _: self._running.pop(key, None))

    async def _execute(self, gid: str, branch: Branch, *, commit: bool) -> None:
        async with self._limits[capability(branch)]:
            try:
                state, note = await self._participants.finish(self._log.id, gid, branch, commit=commit)
            except Exception as error:
                application_logger().warning("could not finish a branch yet", gid=gid, branch=branch.id, reason=str(error))
                await self._log.failed(gid, branch.id, f"{type(error).__name__}: {error}")
            else:
                if branch.mode == Mode.AT and not commit:
                    await self._log.undone(gid, branch.id, state, note)
                else:
                    self._log.finished(gid, branch.id, state, note)
