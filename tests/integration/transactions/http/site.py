"""One node in the test's process with dtm's port, and a participant whose responses are scripted."""

import asyncio
import json
import shlex
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from quorate.transactions.model.records import GROUP
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import PATIENCE_S, until


class Call(NamedTuple):
    name: str
    method: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes


class Participant:
    """Responds with 200, unless `replies` lists other responses, or functions that return one, for the next calls of a name."""

    url = ""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.replies = defaultdict(list)

    @property
    def names(self) -> str:
        return " ".join(call.name for call in self.calls)

    async def serve(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        self.calls.append(Call(name, request.method, dict(request.query), dict(request.headers), await request.read()))
        reply = self.replies[name].pop(0) if self.replies[name] else (200, "")
        status, text = await reply() if callable(reply) else reply
        return web.Response(status=status, text=text, headers={"Location": "/elsewhere"})


@asynccontextmanager
async def participating() -> AsyncIterator[Participant]:
    participant, application = Participant(), web.Application()
    application.router.add_route("*", "/{name:.*}", participant.serve)
    async with Server(application) as server:
        participant.url = str(server.make_url("")).rstrip("/")
        yield participant


class Site:
    def __init__(self, node, session: aiohttp.ClientSession, participant: Participant, quorate) -> None:
        self.node, self.session, self.participant, self._quorate = node, session, participant, quorate
        self.endpoints = node.config.client_address
        self.http = f"http://{node.status()['http_address']}"
        self.dtm = f"http://{node.ports.service_addresses['dtm']}/api/dtmsvr"

    async def request(self, method: str, url: str, body: object = None) -> tuple[int, dict]:
        async with self.session.request(method, url, json=body) as response:
            return response.status, json.loads(await response.text())

    async def command(self, line: str, code: int = 0) -> str:
        ran = await asyncio.to_thread(self._quorate, *shlex.split(line), "--endpoints", self.endpoints, "--timeout", str(PATIENCE_S))
        assert code == ran.code, ran
        return ran.out + ran.err


@pytest.fixture
async def site(tmp_path, quorate) -> AsyncIterator[Site]:
    async with participating() as participant, aiohttp.ClientSession() as session:
        services = {"dtm": {"listen": "127.0.0.1:0"}, "transactions": {"services": {"stock": f"{participant.url}/stock"}}}
        async with running(alone(tmp_path, services=services)) as one:
            await until(lambda: GROUP in one.node.groups and one.node.replica(GROUP).machine.version and one.node.service_of(GROUP).driver)
            yield Site(one.node, session, participant, quorate)
