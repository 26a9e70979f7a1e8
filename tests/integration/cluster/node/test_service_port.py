"""The port of a service gets TLS, the limits on connections, the address checks and the safe-start rule from the node."""

import asyncio
import socket
import ssl
from contextlib import closing, suppress

import pytest

from quorate.cluster.config.loading import load_with_origin
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.node import ports
from quorate.cluster.node.node import Node
from quorate.cluster.node.security import check_start
from quorate.cluster.node.services import installed_services, listeners_of_services, settings_of_services
from quorate.cluster.security.tls import authority
from quorate.cluster.wire.tcp import split_address
from quorate.errors import Unavailable
from tests.support.cluster.node.single_node import alone, running
from tests.support.packages import install
from tests.support.secured import secure_settings
from tests.support.waiting import until

GREETER = """
import asyncio
from pydantic import BaseModel
from quorate.services import Service, ServicePort

class Greeter(Service):
    name = "greeter"

    class Settings(BaseModel):
        listen: str = ""

    @classmethod
    def listen_address(cls, settings):
        return settings.listen

    def open_port(self):
        transports = set()

        class Greeting(asyncio.Protocol):
            def connection_made(self, transport):
                self.transport = transport
                transports.add(transport)
                transport.write(b"hello")

            def connection_lost(self, error):
                transports.remove(self.transport)

        async def close():
            for transport in list(transports):
                transport.abort()

        return ServicePort(Greeting, transports.__len__, close, ("second", "first"), b"use TLS")
"""


@pytest.fixture(autouse=True)
def greeter(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    install(tmp_path, "greeter", GREETER, {"quorate.services": {"greeter": "greeter:Greeter"}})
    installed_services.cache_clear()
    yield
    installed_services.cache_clear()


def configured(path, listen="127.0.0.1:0", **settings):
    return alone(path, services={"greeter": {"listen": listen}}, **settings)


def trusting(directory):
    context = ssl.create_default_context(cafile=directory / "authority.pem")
    context.set_alpn_protocols(["first", "second"])
    return context


async def greeted(address, context=None):
    """Returns the first response of a new connection, and the connection's two streams."""
    reader, writer = await asyncio.open_connection(*split_address(address), ssl=context)
    writer.write(b"hi")
    with suppress(ConnectionResetError):
        return await reader.read(100), reader, writer
    return b"", reader, writer


async def greeting(address, context=None):
    try:
        text, _, writer = await greeted(address, context)
    except ConnectionResetError:
        return b""
    writer.transport.abort()
    return text


async def test_the_port_is_served_until_the_node_stops(tmp_path):
    async with running(configured(tmp_path)) as one:
        text, reader, writer = await greeted(one.node.ports.service_addresses["greeter"])
        listening = one.node.ports._service_listeners[0]

        assert (b"hello", False, None) == (text, one.node.uses_tls, one.node.access)
        assert [True, True, False] == [one.node.is_known_host(host) for host in ("localhost:1", "127.0.0.1", "other.example")]
    with closing(writer), suppress(ConnectionResetError):
        assert b"" == await reader.read()
    assert not listening.sockets


@pytest.mark.full
@pytest.mark.parametrize(("mode", "in_plaintext"), [("required", b"use TLS"), pytest.param("observe", b"hello", marks=pytest.mark.full)])
async def test_the_port_has_tls_with_its_own_alpn_also_after_a_renewal(tmp_path, mode, in_plaintext):
    directory = tmp_path / "certificates"

    async def handshake(address):
        _, writer = await asyncio.open_connection(*split_address(address), ssl=trusting(directory))
        tls = writer.get_extra_info("ssl_object")
        writer.transport.abort()
        return tls.selected_alpn_protocol(), tls.getpeercert()["serialNumber"]

    async with running(configured(tmp_path, **secure_settings(directory, mode))) as one:
        address = one.node.ports.service_addresses["greeter"]
        protocol, serial = await handshake(address)

        assert ("second", b"hello", in_plaintext) == (protocol, await greeting(address, trusting(directory)), await greeting(address))
        assert (None, serial) == await handshake(one.node.config.client_address)

        authority.create(tmp_path / "renewed", nodes={"n1": ["127.0.0.1"]}, users=[], signed_by=directory)
        for name in ("n1.pem", "n1.key"):
            (tmp_path / "renewed" / name).replace(directory / name)
        protocol, renewed = await handshake(address)

        assert ("second", True) == (protocol, renewed != serial)


@pytest.mark.parametrize("has_tls", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_the_connections_count_towards_the_limit_of_the_node(tmp_path, monkeypatch, has_tls):
    monkeypatch.setattr(ports, "CONNECTIONS_MAX", 1)
    directory = tmp_path / "certificates"
    settings = secure_settings(directory) if has_tls else {}
    context = trusting(directory) if has_tls else None
    async with running(configured(tmp_path, **settings)) as one:
        address = one.node.ports.service_addresses["greeter"]
        text, _, writer = await greeted(address, context)

        assert (b"hello", b"", 1) == (text, await greeting(address, context), one.node.ports.limit.refused_count)
        writer.transport.abort()
        await until(lambda: not one.node.ports._service_ports[0].connection_count())
        assert b"hello" == await greeting(address, context)


def test_a_node_does_not_start_with_an_unprotected_port(tmp_path):
    with pytest.raises(ConfigError, match=r"services\.greeter\.listen = 0\.0\.0\.0:1 would let other machines read"):
        check_start(configured(tmp_path, "0.0.0.0:1"))
    with pytest.raises(ConfigError, match=r"services\.greeter\.listen"):
        check_start(configured(tmp_path, "0.0.0.0:1", **secure_settings(tmp_path / "certificates", "observe")))
    check_start(configured(tmp_path, "0.0.0.0:1", **secure_settings(tmp_path / "certificates")))
    check_start(configured(tmp_path, "0.0.0.0:1", insecure=True))
    check_start(configured(tmp_path))


def test_an_address_that_another_port_has_is_refused(tmp_path):
    settings = alone(tmp_path).model_dump(exclude={"services"}, exclude_unset=True)
    settings["services"] = {"greeter": {"listen": settings["client"]["listen"]}}

    with pytest.raises(ConfigError, match=r"services\.greeter\.listen: \S+ is already used by client\.listen"):
        load_with_origin(None, settings, settings_of_services(), listeners_of_services)


async def test_an_address_in_use_is_reported_with_its_setting(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(ExceptionGroup) as raised:
        await Node(configured(tmp_path, f"127.0.0.1:{taken.getsockname()[1]}")).run()

    assert raised.group_contains(Unavailable, match=r"services\.greeter\.listen = .*choose another address")
