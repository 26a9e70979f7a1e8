"""A real process that runs programs on request. It hosts their service and the service that they call, and injects their faults.

Invariant: an event is in the journal's file before the program goes on, so that the journal survives SIGKILL.
"""

import asyncio
import json
import logging
import os
import signal
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from sqlalchemy.event import listen
from sqlalchemy.pool import ConnectionPoolEntry, Pool

from quorate import connect, sync, transactions
from quorate.sync import transactions as sync_transactions
from tests.support.relay import Relay, relay
from tests.support.transactions.programs.application import Application, AsyncApplication
from tests.support.transactions.programs.execution import FAULT_NOTICE_S, RECONNECT_S, AsyncRun
from tests.support.transactions.programs.generator import OUTAGE_S
from tests.support.transactions.programs.journal import WORLD, Event, What
from tests.support.transactions.programs.real.django_project import DjangoApplication
from tests.support.transactions.programs.real.synchronous import SyncApplication, SyncRun
from tests.support.transactions.programs.syntax import Api, Kind, Node

THREADS_MAX = 64


class Setup(NamedTuple):
    api: Api
    endpoint: str
    urls: Mapping[str, str]
    journal: Path
    prints_logs: bool


class RealHost:
    def __init__(self, setup: Setup, link: Relay) -> None:
        self._setup, self._link = setup, link
        self._is_async = setup.api is Api.ASYNCIO
        self._loop = asyncio.get_running_loop()
        self._journal = os.open(setup.journal, os.O_WRONLY | os.O_APPEND)
        self._scheduling = threading.Lock()
        self._fault: Future | None = None
        self._fault_time = 0.0
        # The synchronous API does not expose the pools of its transactions, so all pools of the process are watched.
        self._checked_out: set[ConnectionPoolEntry] = set()
        listen(Pool, "checkout", lambda connection, entry, proxy: self._checked_out.add(entry))
        listen(Pool, "checkin", lambda connection, entry: self._checked_out.discard(entry))

    def _record(self, event: Event) -> None:
        os.write(self._journal, f"{json.dumps(event)}\n".encode())

    def _declare(self, endpoint: str, service: str) -> Application:
        if self._is_async:
            return AsyncApplication(transactions.Coordinator(endpoint, service=service), connect(endpoint), self._setup.urls, self._record)
        if self._setup.api is Api.DJANGO and service == "orders":
            return DjangoApplication(endpoint, self._setup.urls, self._record)
        return SyncApplication(
            sync_transactions.Coordinator(endpoint, service=service), sync.connect(endpoint), self._setup.urls, self._record
        )

    async def _enter(self, app: Application) -> None:
        await (app.coordinator.__aenter__() if self._is_async else asyncio.to_thread(app.coordinator.start))

    # Requests of the runner

    async def start(self) -> None:
        self.app = await asyncio.to_thread(self._declare, f"127.0.0.1:{self._link.port}", "orders")
        self.service = await asyncio.to_thread(self._declare, self._setup.endpoint, "warehouse")
        for app in self.app, self.service:
            await self._enter(app)

    async def run(self, programs: Mapping[int, Node]) -> None:
        self._fault = None
        if self._is_async:
            start = asyncio.Barrier(len(programs))
            await asyncio.gather(*(AsyncRun(self, program, base).execute(start) for base, program in programs.items()))
        else:
            start = threading.Barrier(len(programs))
            await asyncio.gather(*(asyncio.to_thread(SyncRun(self, program, base).execute, start) for base, program in programs.items()))
        if self._fault is not None and await asyncio.wrap_future(self._fault) == Kind.LEAVE:
            await self._enter(self.app)

    async def checked_out(self) -> list[str]:
        return [repr(each.dbapi_connection) for each in list(self._checked_out)]

    async def outcome(self, gid: str) -> str:
        ask = self.app.coordinator.outcome
        return (await (ask(gid) if self._is_async else asyncio.to_thread(ask, gid))).value

    # Host

    def schedule_fault(self, kind: str, *, after_s: float) -> float:
        with self._scheduling:
            if self._fault is None:
                self._fault_time = time.monotonic() + FAULT_NOTICE_S
                self._fault = Context().run(asyncio.run_coroutine_threadsafe, self._inject(kind), self._loop)
        return max(0, self._fault_time - after_s - time.monotonic())

    async def _inject(self, kind: str) -> str:
        await asyncio.sleep(self._fault_time - time.monotonic())
        self._record(Event(WORLD, What.FAULT, kind))
        coordinator = self.app.coordinator
        if kind == Kind.CRASH:
            signal.raise_signal(signal.SIGKILL)
        elif kind == Kind.LEAVE:
            await (coordinator.__aexit__(None, None, None) if self._is_async else asyncio.to_thread(coordinator.close))
        else:
            with self._link.stalled(new=True):
                await asyncio.sleep(OUTAGE_S)
            await asyncio.sleep(RECONNECT_S)
        return kind

    def spawn_in_service(self, work) -> asyncio.Task:
        return asyncio.create_task(work, context=Context())

    async def in_thread(self, function: Callable) -> None:
        await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(function(), self._loop).result())


def serve(setup: Setup, pipe: Connection) -> None:
    """Answers requests, each of which names a method of `RealHost`, until the process is killed or the runner has gone."""

    async def answer() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS_MAX))
        async with relay(int(setup.endpoint.rpartition(":")[2])) as link:
            host = RealHost(setup, link)
            try:
                while True:
                    name, *arguments = await asyncio.to_thread(pipe.recv)
                    pipe.send(await getattr(host, name)(*arguments))
            except Exception:
                traceback.print_exc()
                os._exit(1)  # An orderly exit would wait for the threads of programs that hang.

    logging.disable(logging.NOTSET if setup.prints_logs else logging.CRITICAL)
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    asyncio.run(answer())
