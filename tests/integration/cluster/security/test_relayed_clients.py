"""A relayed client has its own identity, address and limits at the destination, and gains nothing from the relay's certificate."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from quorate import connect
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.client.connection import Connection
from quorate.cluster.overview import polling
from quorate.cluster.overview.diagnosis import describe_state
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.secrets import password_digest
from quorate.cluster.security.tls import authority
from quorate.cluster.wire import tcp
from quorate.errors import Forbidden, Overloaded
from tests.support.cluster.node.single_node import alone, running
from tests.support.ports import reserved_address
from tests.support.secured import Secured, may
from tests.support.waiting import PATIENCE_S, until

PASSWORD = "a password of some length"
TIMING = {"election_timeout_ms": 400, "heartbeat_ms": 40, "lease_ms": 80}

pytestmark = pytest.mark.full


@asynccontextmanager
async def pair(path, modes=("required", "required")):
    """Yields n1, which leads, and n2, which relays. The addresses that they advertise to clients lead nowhere."""
    directory, names = path / "certificates", ("n1", "n2")
    authority.create(directory, nodes={name: ["127.0.0.1"] for name in names}, users=["ada", "eve"])
    members = {name: {"number": int(name[1]), "peer": reserved_address(), "client": reserved_address()} for name in names}

    def config(name, mode):
        (path / name).mkdir()
        files = {"certificate": directory / f"{name}.pem", "key": directory / f"{name}.key", "authority": directory / "authority.pem"}
        return alone(
            path / name,
            node=name,
            members=members,
            peer={"listen": members[name]["peer"]},
            client={"listen": reserved_address(), "advertise": members[name]["client"]},
            timing=TIMING,
            priority=int(name == "n1"),
            target_priority=1,
            tls={"mode": mode, **(files if mode != "off" else {})},
            **({"access": {"mode": "required", "administrators": ["ada"]}} if set(modes) == {"required"} else {}),
        )

    async with AsyncExitStack() as stack:
        started = await asyncio.gather(*(stack.enter_async_context(running(config(*each))) for each in zip(names, modes)))
        n1, n2 = (Secured(each.node, directory, stack) for each in started)
        for each in n1, n2:
            each.address = each.node.config.client.listen
        if n2.node.access is not None:
            await until(lambda: n1.node.access.knows_users and n2.node.access.knows_users)
            n2.access = await AccessAdministration.begin(await n2.client(n2.credentials("ada")), timeout=PATIENCE_S)
        yield n1, n2


async def relayed_line(relay, credentials):
    call = await relay.line(relay.credentials() if credentials.certificate is None else credentials)
    await call("relay", "n1", *credentials.login())
    return call


@pytest.mark.parametrize("proof", ["certificate", "token", "password"])
async def test_a_relayed_client_has_its_own_permissions_and_address(tmp_path, capfd, proof):
    async with pair(tmp_path) as (n1, n2):
        by_token = await n2.add("eve", may("read,write", "app/"))
        await n2.change(Change.SET_PASSWORD, "eve", password_digest(PASSWORD))
        proofs = {"certificate": n2.credentials("eve"), "token": by_token, "password": n2.credentials(user="eve", password=PASSWORD)}
        client = await n2.client(proofs[proof])
        capfd.readouterr()

        await client.put("app/key", "1")
        with pytest.raises(Forbidden, match="user eve is not allowed to write 'other'"):
            await client.put("other", "1")

        [line] = [json.loads(line) for line in capfd.readouterr().err.splitlines() if '"audit"' in line]
        address = tcp.join_address(*client._leader.connection.transport.get_extra_info("sockname"))
        assert ("n1", "eve", address) == (line["node"], line["user"], line["address"])
        await n2.change(Change.REMOVE_USER, "eve")
        await until(lambda: address not in [each.peer_name for each in n1.node.ports.connections])


async def test_a_relay_authenticates_the_client_and_so_does_the_destination(tmp_path):
    async with pair(tmp_path) as (_, n2):
        by_token = await n2.add("shop", may("read"))
        for credentials in (n2.nobody, n2.credentials("eve"), n2.credentials(token="qrt_wrong")):
            with pytest.raises(Forbidden):
                await relayed_line(n2, credentials)

        call = await relayed_line(n2, by_token)
        with pytest.raises(Forbidden, match="requires authentication"):
            await call("identity")
        assert "shop" == await call("login", *by_token.login())
        assert "n1" == (await call("identity"))["node"]
        with pytest.raises(Forbidden, match="user shop is not allowed to operate"):
            await call("status")


async def test_a_relayed_connection_counts_towards_the_users_limit_only_at_the_destination(tmp_path):
    async with pair(tmp_path) as (n1, n2):
        by_token = await n2.add("shop", may("write"))
        await n2.change(Change.LIMIT, "shop", 1, 0)
        await (await n2.client(by_token)).put("key", "1")

        with pytest.raises(Overloaded, match="limit of 1 connections"):
            await n1.line(by_token)


async def test_a_relay_does_not_let_a_plaintext_client_into_a_node_that_requires_tls(tmp_path):
    async with pair(tmp_path, ("required", "both")) as (_, n2):
        plain = Connection(on_notification=lambda *_: None, on_closed=lambda *_: None)
        await tcp.connect(lambda: plain, await tcp.resolve(*tcp.split_address(n2.address)))

        with pytest.raises(Forbidden, match="n1 requires TLS"):
            await plain.call("relay", ("n1", "", ""), 0)
        plain.abort("the test ends")


async def test_a_tls_connection_is_not_relayed_in_plaintext(tmp_path):
    async with pair(tmp_path, ("off", "both")) as (_, n2):
        with pytest.raises(Forbidden, match="connected without TLS"):
            await relayed_line(n2, n2.credentials("ada"))


async def test_large_values_pass_a_relay_with_tls_and_the_status_reports_the_relaying(tmp_path, monkeypatch):
    monkeypatch.setattr(polling, "STATUS_TIMEOUT_S", PATIENCE_S)
    async with pair(tmp_path) as (_, n2), connect(n2.address, credentials=n2.credentials("ada"), timeout=PATIENCE_S) as client:
        values = [bytes([number]) * 1_400_000 for number in range(4)]
        await asyncio.gather(*(client.put(str(number), value) for number, value in enumerate(values)))
        assert values == [item.value for item in await asyncio.gather(*(client.get(str(number)) for number in range(4)))]

        state = describe_state(await asyncio.to_thread(polling.view_endpoints, [n2.address], n2.credentials("ada")))
        assert state.startswith("n1 is the leader; "), state
        assert "n1 is not directly reachable from here, so requests to it are relayed through another node." in state
