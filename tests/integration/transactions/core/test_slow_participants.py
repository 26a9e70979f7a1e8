"""Participants that hang do not delay a healthy one through a limit that they share."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from quorate.tasks import BackgroundTasks
from quorate.transactions import Coordinator
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.status_checks import StatusCheckResponder
from quorate.transactions.application.core.worker import ORDERS_MAX, Worker
from quorate.transactions.model.records import Branch, Mode, pack
from quorate.transactions.model.resources import DecidingResource
from quorate.transactions.model.responses import ResponseKind
from quorate.transactions.node.allowed_services import AllowedServices
from quorate.transactions.node.callbacks import Callbacks
from quorate.transactions.node.http_client import CALLS_MAX, HttpClient
from tests.support.transactions.memory_database import MemoryDatabase, Server as MemoryServer
from tests.support.waiting import PATIENCE_S, until

GID = "0" * 32


async def test_two_hanging_services_do_not_delay_the_calls_to_a_third() -> None:
    release, hanging, tasks = asyncio.Event(), [], BackgroundTasks()

    async def answer(request: web.Request) -> web.Response:
        if request.match_info["service"] != "healthy":
            hanging.append(request)
            await release.wait()
        return web.Response()

    app = web.Application()
    app.router.add_post("/{service}/reserve", answer)
    async with Server(app) as server:
        allowed = AllowedServices({name: str(server.make_url(f"/{name}")) for name in ("a", "b", "healthy")}, dict, None)
        calls = Callbacks(allowed, HttpClient(tasks.start, lambda: None))

        def call(service: str):
            return calls.call(GID, Branch("1", Mode.SERVICE, service, "reserve"), "", 10 * PATIENCE_S)

        slow = asyncio.gather(*(call(service) for service in "ab" for _ in range(CALLS_MAX + 1)))
        try:
            await until(lambda: len(hanging) >= 2 * CALLS_MAX, "both slow services have all their connections")
            assert ResponseKind.DONE == (await call("healthy")).kind
            assert 2 * CALLS_MAX == len(hanging)
        finally:
            release.set()
            await slow
            await tasks.close()


async def test_hanging_compensations_do_not_delay_those_of_another_action(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.application.actions.actions.HANDLER_TIMEOUT_S", 10 * PATIENCE_S)
    tx, release, refunded = Coordinator(data=tmp_path, service="shop"), asyncio.Event(), asyncio.Event()

    async def book() -> None: ...

    async def charge() -> None: ...

    async def refund() -> None:
        refunded.set()

    tx.action(book).cancel(release.wait)
    tx.action(charge).cancel(refund)
    async with tx:
        worker = Worker(tx._opened(), tx._participants)
        for index, action in enumerate(["book"] * ORDERS_MAX + ["charge"]):
            worker._begin(GID, False, pack(Branch(f"{action}.{index}", Mode.ACTION, "", action, pack(((), {})))))
        try:
            await until(refunded.is_set, "the healthy action is compensated")
        finally:
            release.set()
            await asyncio.gather(*worker._running.values())


async def test_a_database_that_hangs_while_it_is_opened_does_not_delay_another() -> None:
    class Hanging(MemoryDatabase):
        async def open(self, coordinator: str) -> None:
            await asyncio.Event().wait()

    participants = Participants()
    hanging = asyncio.create_task(participants.open(Hanging("slow", MemoryServer({})), "c"))
    healthy = asyncio.create_task(participants.open(MemoryDatabase("healthy", MemoryServer({})), "c"))
    try:
        await until(healthy.done, "the healthy database is opened")
    finally:
        hanging.cancel()


async def test_a_database_that_hangs_does_not_delay_the_check_backs_to_another() -> None:
    offers = []

    class Topics:
        @asynccontextmanager
        async def status_checks(self, databases):
            offers.append(set(databases))
            yield await asyncio.Event().wait()

    participants = Participants()
    for name, open in ("slow", lambda _: asyncio.Event().wait()), ("healthy", lambda _: asyncio.sleep(0)):
        database = Mock(DecidingResource, settles=True, deciders=(name,), open=open)
        database.name = name
        participants.add_resource(database)
    answering = asyncio.create_task(StatusCheckResponder(Topics(), participants, "c").run())
    try:
        await until(lambda: offers == [{"healthy"}], "the healthy database is offered")
    finally:
        answering.cancel()
        await asyncio.wait([answering])
