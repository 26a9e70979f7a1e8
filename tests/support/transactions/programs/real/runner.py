"""Runs programs on a real node and a real database server, in a process that has a peer and can be killed."""

import asyncio
import json
import multiprocessing
import signal
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory

from sqlalchemy.ext.asyncio import AsyncConnection, create_async_engine

from quorate import connect
from quorate.testkit.databases.servers import Server
from quorate.transactions import Coordinator
from tests.support.cluster.processes import running_cluster
from tests.support.transactions.programs.application import SCHEMA, AsyncApplication
from tests.support.transactions.programs.campaign import Campaign
from tests.support.transactions.programs.inspection import PATIENCE_S, Inspector
from tests.support.transactions.programs.journal import Event, Evidence, What
from tests.support.transactions.programs.real.process import Setup, serve
from tests.support.transactions.programs.syntax import IDS_MAX, MODES, Api, Kind, Node

BATCH_COUNTS = {None: 6, Kind.LEAVE: 2, Kind.CRASH: 3, Kind.OUTAGE: 16}
"""The programs that run together share the wait for the recovery from their fault."""
TIME_SCALE = 4
PREPARED = {"postgresql": "SELECT gid FROM pg_prepared_xacts", "mariadb": "XA RECOVER"}
OPEN = {
    "postgresql": "SELECT datname, query FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'",
    "mariadb": "SELECT db, trx_query FROM information_schema.innodb_trx JOIN information_schema.processlist ON id = trx_mysql_thread_id",
}


class Child:
    def __init__(self, setup: Setup) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([serve.__module__])
        self._pipe, theirs = context.Pipe()
        self.process = context.Process(target=serve, args=(setup, theirs))
        self.process.start()
        theirs.close()

    async def ask(self, *request: object):
        """Calls a method of `RealHost`. Raises EOFError if the process has ended."""
        self._pipe.send(request)
        if not await asyncio.to_thread(self._pipe.poll, 2 * PATIENCE_S):
            raise TimeoutError
        return self._pipe.recv()

    def kill(self) -> None:
        self.process.kill()
        self.process.join()
        self._pipe.close()


class RealWorld(AsyncExitStack):
    """Implements `World` for the campaign and for the inspector. Other tests can share the server."""

    def __init__(self, server: Server, runner: asyncio.Runner) -> None:
        super().__init__()
        self._server, self._runner = server, runner
        self._bases = count(IDS_MAX, IDS_MAX)
        self._connections: dict[str, AsyncConnection] = {}

    async def open(self, api: Api, endpoint: str, journal: Path, prints_logs: bool) -> None:
        server = self._server
        urls = {name: server.url(await server.new_database(), server.drivers[0]) for name in MODES}
        for name, url in urls.items():
            engine = create_async_engine(url, isolation_level="AUTOCOMMIT")
            self.push_async_callback(engine.dispose)
            self._connections[name] = await self.enter_async_context(engine.connect())
            for statement in SCHEMA:
                await self.sql(name, statement)
        self._setup = Setup(api, endpoint, urls, journal, prints_logs)
        self._main, self._peer = await self._start(), await self._start()
        client = await self.enter_async_context(connect(endpoint))
        installer = AsyncApplication(Coordinator(endpoint, service="installer"), client, urls, print)
        async with installer.coordinator:
            await installer.create_inboxes()
        self._inspector = Inspector(self, client, await self.enter_async_context(Coordinator(client, service="judge")), token_hex)

    async def _start(self) -> Child:
        child = Child(self._setup)
        self.callback(child.kill)
        await child.ask("start")
        return child

    def run(self, programs: Sequence[Node]) -> list[Evidence]:
        self._setup.journal.write_text("")
        return self._runner.run(self._run({next(self._bases): program for program in programs}))

    async def _run(self, programs: dict[int, Node]) -> list[Evidence]:
        problems = []
        try:
            await self._main.ask("run", programs)
        except (EOFError, TimeoutError) as error:
            self._main.kill()
            assert self._main.process.exitcode == -signal.SIGKILL, "the process has failed; its traceback is above"
            problems += ["the program does not end"] * isinstance(error, TimeoutError)
            self._main = await self._start()
        found = await self._inspector.collect(programs, self._events)
        for evidence in found:
            evidence.leftovers += problems
        return found

    def _events(self) -> list[Event]:
        lines = self._setup.journal.read_text().split("\n")[:-1]
        return [Event(id, What(what), detail) for id, what, detail in map(json.loads, lines)]

    async def sql(self, database: str, statement: str) -> list[tuple]:
        result = await self._connections[database].exec_driver_sql(statement)
        return list(map(tuple, result)) if result.returns_rows else []

    async def leftovers(self) -> list[str]:
        gids = {each.detail for each in self._events() if each.what is What.GID}
        databases = {each.engine.url.database for each in self._connections.values()}
        prepared, opened = [await self.sql("shop", queries[self._server.kind]) for queries in (PREPARED, OPEN)]
        return [
            *[f"a branch is prepared: {each}" for each in prepared if any(gid in str(each) for gid in gids)],
            *[f"a database transaction is open: {query}" for database, query in opened if database in databases],
            *[f"a connection is checked out: {name}" for child in (self._main, self._peer) for name in await child.ask("checked_out")],
        ]

    async def outcomes(self, gids: list[str]) -> list[str]:
        return [await self._peer.ask("outcome", gid) for gid in gids]


@contextmanager
def _real_world(server: Server, api: Api, prints_logs: bool) -> Iterator[RealWorld]:
    with TemporaryDirectory() as folder, running_cluster(Path(folder, "cluster"), nodes=1) as cluster, asyncio.Runner() as runner:
        world, journal = RealWorld(server, runner), Path(folder, "journal")
        journal.touch()
        try:
            runner.run(world.open(api, cluster.endpoints, journal, prints_logs))
            yield world
        finally:
            runner.run(world.aclose())


def real_campaign(server: Server, api: Api, *, prints_logs: bool = False) -> Campaign:
    return Campaign(partial(_real_world, server, api, prints_logs), api, batch_counts=BATCH_COUNTS, time_scale=TIME_SCALE)
