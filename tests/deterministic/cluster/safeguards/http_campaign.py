"""Users, anonymous callers and the pages of other sites make random requests of the HTTP ports, while permissions change.

They are checked against the section "HTTP" of docs/operations/security.md. The server is the real one, on simulated connections.
"""

import asyncio
import json
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

from aiohttp import web

from quorate.cluster.config.settings import HttpConfig
from quorate.cluster.http import server as http
from quorate.cluster.security.access.changes import Change
from quorate.testkit.node_simulator.connection import SimulatedSocket, StreamEnd
from quorate.transactions.node.http_api import HttpApi
from tests.deterministic.cluster.safeguards.administrator import CERTIFIED, NAME, ROLES, USERS
from tests.deterministic.cluster.safeguards.rights_model import OPERATE, of_range
from tests.deterministic.cluster.safeguards.users_campaign import ANSWER_S, Caller, UsersCampaign

PORT = 7201
STRANGER, WITHOUT_TLS = "stranger", "plain"
"""The calling machines. The second has a user's token."""
BALANCER, OTHER_SITE = "balancer.example", "other.example"
PROBES = ("GET /health", "GET /ready")
NEEDS = {"GET /transactions": OPERATE, "POST /transactions": of_range("write", "_transactions")}
JSON = "application/json"
REFUSALS = ("NotAllowed", "Forbidden")


class HttpRequest(NamedTuple):
    route: str
    host: str
    origin: str
    content_type: str


class HttpCampaign(UsersCampaign):
    def prepare(self, patch):
        for host in self.cluster.hosts.values():
            host.config = host.config.model_copy(update={"http": HttpConfig(listen=f"127.0.0.1:{PORT}", hosts=(BALANCER,))})
        extra_info = StreamEnd.get_extra_info
        patch.setattr(
            StreamEnd,
            "get_extra_info",
            lambda end, name, default=None: (end.remote != WITHOUT_TLS or None) if name == "sslcontext" else extra_info(end, name, default),
        )
        patch.setattr(StreamEnd, "set_protocol", lambda end, protocol: setattr(end, "protocol", protocol))
        patch.setattr(SimulatedSocket, "family", None, raising=False)
        patch.setattr(http, "listen", _listen)
        for handler in ("_list", "_begin"):
            patch.setattr(HttpApi, handler, _answer)

    async def set_up(self):
        await super().set_up()
        await self.administrator.change(Change.ALLOW, ROLES[0], [("write", "_transactions", b"", b"")])

    def actions(self):
        yield NAME, self.administrator.change_something
        yield from ((machine, partial(self._visit, machine)) for machine in (*USERS, STRANGER, WITHOUT_TLS))

    async def _visit(self, machine):
        rng = self.rng
        await asyncio.sleep(rng.uniform(0, 0.05))
        node, user = rng.choice(list(self.cluster.hosts)), rng.choice(USERS[:-1]) if machine == WITHOUT_TLS else machine
        caller = Caller(user, "" if user in (CERTIFIED, STRANGER) else rng.choice(self.administrator.secrets[user][-2:]), node)
        host = rng.choice((node, node, "localhost", BALANCER, OTHER_SITE))
        asked = HttpRequest(
            rng.choices((*PROBES, "GET /metrics", *NEEDS), (2, 2, 0.3, 4, 6))[0],
            host,
            rng.choice(("", "", f"https://{host}", f"https://{BALANCER}", f"https://{OTHER_SITE}", "null")),
            rng.choice((JSON, JSON, JSON, "text/plain", "application/x-www-form-urlencoded")),
        )
        confirmed = self.administrator.confirmed
        with suppress(OSError):
            self._judge(machine, caller, confirmed, asked, *await asyncio.wait_for(self._exchange(caller, asked), ANSWER_S))

    async def _exchange(self, caller, asked):
        """Sends a request and returns the status and the body."""
        body = "{}" * asked.route.startswith("POST")
        headers = {
            "Host": asked.host,
            "Origin": asked.origin,
            "Authorization": caller.secret and f"Bearer {caller.secret}",
            "Content-Type": asked.content_type,
            "Content-Length": str(len(body)),
            "Connection": "close",
        }
        lines = [f"{asked.route} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items() if value), "", body]
        reader = asyncio.StreamReader()
        transport, _ = await self.cluster.loop.create_connection(lambda: asyncio.StreamReaderProtocol(reader), caller.node, PORT)
        transport.write("\r\n".join(lines).encode())
        head, found, answer = (await reader.read()).decode().partition("\r\n\r\n")
        if not found:
            raise ConnectionResetError
        return int(head.split()[1]), answer

    def _judge(self, machine, caller, confirmed, asked, status, body):
        fields = json.loads(body) if body.startswith("{") else {}
        obstacle = _obstacle(machine, asked)
        verdicts = list(self.verdicts(caller, confirmed, NEEDS[asked.route])) if asked.route in NEEDS else [True]
        if fields.get("error", {}).get("code") in REFUSALS:
            self.refused[obstacle or asked.route] += 1
            if not obstacle and all(verdicts):
                self.violations.append(f"refused despite permission: {asked} by {caller}: {body}")
        elif status < 300 or asked.route in PROBES:
            self.served[asked.route] += 1
            if obstacle or not any(verdicts):
                self.violations.append(f"served {obstacle or 'without permission'}: {asked} by {caller}")
            if asked.route in PROBES and fields.get("detail"):
                self.violations.append(f"probe reveals the reason: {body}")


def _obstacle(machine: str, asked: HttpRequest) -> str:
    """Returns the reason why no user may make this request, or an empty string."""
    if asked.route in PROBES:
        return ""
    if machine == WITHOUT_TLS:
        return "without TLS"
    if asked.host == OTHER_SITE:
        return "under another name"
    if asked.route.startswith("POST") and asked.origin in (f"https://{OTHER_SITE}", "null"):
        return "to another site"
    return "to a form" if asked.route.startswith("POST") and asked.content_type != JSON else ""


async def _answer(api, request):
    """The handlers of transactions are clients of the cluster on real sockets."""
    return web.json_response({})


async def _listen(port, hosts, number, **_):
    server = await asyncio.get_running_loop().create_server(port.make_protocol, hosts, number)
    server.sockets = [SimpleNamespace(getsockname=lambda: (hosts[0], number))]
    return server
