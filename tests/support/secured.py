"""One whole node with TLS and users, in this process."""

import ssl
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp

from quorate import Credentials, connect
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.client.connection import Connection
from quorate.cluster.kv_api.commands import prefix
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.access.secrets import new_token, token_digest
from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.credentials import connector_to, files_of
from quorate.cluster.wire.permissions import Verb
from quorate.cluster.wire.tcp import resolve, split_address
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import PATIENCE_S, until


def may(verbs, beginning="", group="default"):
    return [Grant(Verb(verb), group, *prefix(beginning.encode())) for verb in verbs.split(",")]


def secure_settings(directory, mode="required", **access):
    if not directory.exists():
        authority.create(directory, nodes={"n1": ["127.0.0.1", "n1.example"]}, users=["ada", "eve"])
    files = {"certificate": directory / "n1.pem", "key": directory / "n1.key", "authority": directory / "authority.pem"}
    return {
        "tls": {"mode": "required" if mode == "required" else "both", **files},
        "access": {"mode": mode, "administrators": ["ada"], **access},
    }


class Secured:
    """`admin` is a client of ada, the administrator. Eve has a certificate too, and is initially not a user."""

    def __init__(self, node, directory, stack):
        self.node, self.directory, self._stack = node, directory, stack
        self.address = node.config.client_address
        self.nobody = self.credentials()

    def credentials(self, name=None, **more):
        return Credentials(authority=self.directory / "authority.pem", certificate=name and self.directory / f"{name}.pem", **more)

    async def client(self, credentials, timeout=PATIENCE_S):
        return await self._stack.enter_async_context(connect(self.address, credentials=credentials, timeout=timeout))

    async def change(self, *command):
        assert [] == await self.access.change(*command)

    async def add(self, name, grants):
        """Adds a user with its own role and returns the credentials."""
        await self.change(Change.ALLOW, name, grants)
        await self.change(Change.ADD_USER, name, [name])
        return self.credentials(token=await self.token(name))

    async def token(self, name):
        await self.change(Change.ADD_TOKEN, name, token_digest(token := new_token()))
        return token

    async def user(self, name, grants):
        return await self.client(await self.add(name, grants))

    async def line(self, credentials):
        """A function that calls any method over one connection, without the client's retries."""
        connection = Connection(on_notification=lambda *_: None, on_closed=lambda *_: None)
        await connector_to("127.0.0.1", credentials).connect(lambda: connection, await resolve(*split_address(self.address)))
        self._stack.callback(connection.abort, "the test ends")

        async def call(method, *params):
            return await connection.call(method, params, 0)

        if credentials.login()[1]:
            await call("login", *credentials.login())
        return call

    async def http(self, credentials, path, method="GET", scheme="https", headers=None, **options):
        context = files_of(credentials).load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        headers = (headers or {}) | ({"Authorization": f"Bearer {credentials.token}"} if credentials.token else {})
        url = f"{scheme}://{self.node.status()['http_address']}{path}"
        async with aiohttp.ClientSession() as session, session.request(method, url, ssl=context, headers=headers, **options) as answer:
            return answer.status, await answer.text()


@asynccontextmanager
async def secured(path, mode="required", audit="changes", **settings):
    directory = path / "certificates"
    async with running(alone(path, **secure_settings(directory, mode, audit=audit), **settings)) as one, AsyncExitStack() as stack:
        made = Secured(one.node, directory, stack)
        made.admin = await made.client(made.credentials("ada"))
        made.access = await AccessAdministration.begin(made.admin, timeout=PATIENCE_S)
        await until(lambda: len(one.node.groups) > len(one.node.config.groups) and all(each.serving for each in one.node.replicas))
        await until(lambda: one.node.replica("default").machine.version)
        await made.admin.call("access_catch_up")
        yield made
