"""Whole nodes with TLS, users and the etcd port, in this process, and gRPC clients of that port."""

import asyncio
import json
import ssl
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp

from quorate import connect
from quorate.clock import unix_ms
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.config.loading import load
from quorate.cluster.etcd.client import EtcdClient, tls_context
from quorate.cluster.etcd.messages import METHODS
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.local.ports import free_ports
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.node.services import settings_of_services
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.secrets import password_digest
from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.credentials import files_of
from quorate.cluster.wire.tcp import split_address
from tests.support.secured import Secured
from tests.support.waiting import PATIENCE_S, until

PASSWORD = "a password of some length"


class Caller(EtcdClient):
    """One gRPC connection that sends `token` with every call, and never logs in by itself."""

    def __init__(self, address, tls, token):
        super().__init__(*split_address(address), tls=tls)
        self.token = token

    def _headers_of(self, method):
        return [*super()._headers_of(method), *([(b"token", self.token.encode())] if self.token else [])]

    async def __call__(self, method, **fields):
        """Returns the response of a unary method, or the first response of a stream."""
        request = METHODS[method].request(**fields)
        if not METHODS[method].streams_responses:
            return await self.call(method, request, timeout_s=PATIENCE_S)
        async with self.stream(method, timeout_s=PATIENCE_S) as stream:
            await stream.send(request, is_last=not METHODS[method].streams_requests)
            return await stream.receive()

    async def error(self, method, **fields):
        """Returns the code and the message with which a call fails, or None if it succeeds."""
        try:
            await self(method, **fields)
        except RpcError as error:
            return error.code, error.message
        return None


class SecuredEtcd(Secured):
    """Adds the etcd ports of `nodes`. `skew_s` is added to the nodes' wall clocks, and `free_bytes` is the space on their disks."""

    def __init__(self, configs, directory, stack):
        self.skew_s, self.free_bytes = 0, 1 << 40
        environment = Environment(
            unix_ms=lambda: unix_ms() + self.skew_s * 1000,
            free_bytes=lambda _: self.free_bytes,
            on_hosting=lambda: None,
            is_first_start=True,
        )
        self.nodes = [Node(config, environment) for config in configs]
        super().__init__(self.nodes[0], directory, stack)

    @property
    def leader(self):
        return next(node for node in self.nodes if node.replica("default").serving)

    @property
    def follower(self):
        return next(node for node in self.nodes if not node.replica("default").is_leader)

    def endpoint(self, node=None):
        return (node or self.node).config.services.etcd.listen

    def caller(self, token="", *, certificate=None, node=None):
        caller = Caller(self.endpoint(node), tls_context(files_of(self.credentials(certificate))), token)
        self._stack.callback(caller.close)
        return caller

    async def etcd_user(self, name, grants, node=None):
        """Adds a user with a role of its own, and returns a caller that has the user's token."""
        return self.caller((await self.add(name, grants)).token, node=node)

    async def set_password(self, name, password=PASSWORD):
        await self.change(Change.SET_PASSWORD, name, password_digest(password))

    async def log_in(self, name, password=PASSWORD, node=None):
        return (await self.caller(node=node)("Authenticate", name=name, password=password)).token

    async def json(self, path, body=None, **headers):
        """Returns the HTTP status and the decoded response of a POST, or of a GET if there is no body."""
        context = files_of(self.nobody).load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        method, url = "GET" if body is None else "POST", f"https://{self.endpoint()}{path}"
        async with aiohttp.ClientSession() as session, session.request(method, url, json=body, ssl=context, headers=headers) as answer:
            return answer.status, await answer.json()


def audit_lines(capsys):
    """Returns the user, method, outcome and description of the lines that the audit log has gained."""
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines() if line.startswith('{"event": "audit"')]
    return [(line["user"], line["method"], line["outcome"], line["what"]) for line in lines]


def _configs(path, directory, count, mode, audit, etcd, settings):
    addresses = iter(f"127.0.0.1:{port}" for port in free_ports(3 * count, path))
    members = {f"n{number}": {"number": number, "peer": next(addresses), "client": next(addresses)} for number in range(1, count + 1)}
    authority.create(directory, nodes={name: ["127.0.0.1"] for name in members}, users=["ada", "eve"])
    timing = {"election_timeout_ms": 100, "heartbeat_ms": 10, "lease_ms": 20} if count == 1 else {"election_timeout_ms": 2_000}
    for name, member in members.items():
        files = {"certificate": directory / f"{name}.pem", "key": directory / f"{name}.key", "authority": directory / "authority.pem"}
        own = {
            "cluster": "etcd",
            "node": name,
            "data": str(path / name),
            "members": members,
            "peer": {"listen": member["peer"]},
            "client": {"listen": member["client"]},
            "tls": {"mode": "both" if mode == "observe" else "required", **files},
            "access": {"mode": mode, "administrators": ["ada"], "audit": audit},
            "services": {"etcd": {"listen": next(addresses), **etcd}},
            "log": {"segment_mib": 1},
            "timing": timing,
        }
        yield load(None, own | settings, settings_of_services())


@asynccontextmanager
async def secured_etcd(path, mode="required", *, count=1, audit="changes", etcd=None, **settings):
    directory = path / "certificates"
    async with AsyncExitStack() as stack:
        made = SecuredEtcd(list(_configs(path, directory, count, mode, audit, etcd or {}, settings)), directory, stack)
        lives = asyncio.gather(*(node.run() for node in made.nodes))
        stack.push_async_callback(asyncio.wait_for, lives, PATIENCE_S)
        for node in made.nodes:
            stack.callback(node.stop)

        def is_ready(node):
            return node.is_serving and node.replica("default").machine.version and (node.access is None or node.access.knows_users)

        await until(lambda: lives.done() or all(map(is_ready, made.nodes)), "the nodes are ready")
        assert not lives.done(), lives.exception()
        made.admin = await stack.enter_async_context(connect(made.address, credentials=made.credentials("ada"), timeout=PATIENCE_S))
        if mode != "open":
            made.access = await AccessAdministration.begin(made.admin, timeout=PATIENCE_S)
        yield made
