"""Locks, discovery, transactions and topics work with the rights that docs/operations/access-control.md names, and no further."""

import asyncio
import json

import dns.asyncquery
import dns.message
import pytest
from aiohttp import web

from quorate import DnsServer, Election, Forbidden, Lock, Registration, Uncertain
from quorate.cluster.local.ports import free_ports
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.names import certificate_of
from quorate.cluster.wire.tcp import split_address
from quorate.transactions import Coordinator, RolledBack
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S

TAKES_PART = may("read,write", group="_transactions")


async def test_two_users_share_a_lock_and_only_a_forbidden_lock_fails(tmp_path):
    async def hold(client, name):
        async with Lock(name, on=client) as grant:
            await client.identity("n1")
            return grant.token

    async with secured(tmp_path) as n1:
        one, two = [await n1.user(name, may("read,write", "_quorate/lock/billing-")) for name in ("one", "two")]
        assert 4 == len(set(await asyncio.gather(*(hold(client, "billing-1") for client in (one, two, one, two)))))

        assert [int, Forbidden] == list(map(type, await asyncio.gather(hold(one, "billing-2"), hold(one, "pay"), return_exceptions=True)))
        with pytest.raises(Forbidden):
            await Election("scheduler", on=one).campaign()


async def test_an_instance_registers_only_under_its_own_name_and_dns_finds_it(tmp_path):
    async with secured(tmp_path) as n1:
        billing = await n1.user("billing", may("read,write", "_quorate/service/billing"))
        names = await n1.user("dns", may("read", "_quorate/service/"))
        async with (
            Registration("billing", address="127.0.0.7:1", on=billing),
            DnsServer("internal", listen="127.0.0.1:0", on=names) as server,
        ):
            host, port = split_address(server.address)
            answer = await dns.asyncquery.udp(dns.message.make_query("billing.internal", "A"), host, port=port, timeout=PATIENCE_S)

        assert ["127.0.0.7"] == list(map(str, answer.answer[0]))
        with pytest.raises(Forbidden):
            await Registration("pay", address="127.0.0.7:1", on=billing).__aenter__()


async def test_a_worker_that_may_not_read_runs_is_refused_and_is_offered_none(tmp_path):
    async with secured(tmp_path) as n1:
        coordinator = Coordinator(await n1.user("shop", may("write", group="_transactions")), service="shop")

        @coordinator.saga("order", version=1)
        async def order(saga): ...

        async with coordinator:
            await order.start("7")
            with pytest.raises(Forbidden, match="read"):
                await coordinator.run_sagas().__aenter__()
            with pytest.raises(Forbidden, match="read"):  # This stops a worker that is older, or that loses the permission later.
                await coordinator._sagas.log.poll("old.1", ["shop/order/1"], 1, [])


async def test_a_transaction_with_a_forbidden_key_or_topic_is_rolled_back_without_affecting_others(tmp_path):
    async def order(key, topic):
        async with tx.begin(timeout=PATIENCE_S) as deal:
            await keys.put(key, "")
            await deal.send(topic, key)

    async with secured(tmp_path) as n1:
        tx = Coordinator(
            await n1.user("shop", TAKES_PART + may("read,write", "app/") + may("read,write", "orders", "_topics")), service="shop"
        )
        keys = tx.keys()
        async with tx:
            ended = await asyncio.gather(order("secret", "orders"), order("app/1", "pay"), order("app/2", "orders"), return_exceptions=True)

            assert [RolledBack, RolledBack, type(None)] == list(map(type, ended))
            assert [b"app/2"] == [item.key async for item in n1.admin.scan()]
            async for message in tx.messages("orders", group="billing"):
                await message.ack()
                break
            assert "app/2" == message.body
            with pytest.raises(Forbidden):
                await anext(tx.messages("pay", group="billing"))


async def test_a_request_that_was_in_flight_when_its_user_was_removed_is_uncertain(tmp_path):
    async with secured(tmp_path) as n1:
        shop = (await n1.user("shop", TAKES_PART)).group("_transactions")
        gid = json.loads((await n1.http(n1.credentials("ada"), "/transactions", "POST", json={}))[1])["gid"]
        await shop.members()
        waiting = asyncio.create_task(shop.call("transactions_settled", gid, 60_000, repeatable=True))
        await n1.change(Change.REMOVE_USER, "shop")

        with pytest.raises(Uncertain, match="may have been executed"):
            await waiting


async def test_a_participant_over_https_identifies_the_node_by_its_certificate(tmp_path):
    async def reserve(request):
        callers.add(certificate_of(request.transport).nodes)
        return web.Response()

    callers, [port], runner = set(), free_ports(1, tmp_path), web.ServerRunner(web.Server(reserve))
    async with secured(tmp_path, services={"transactions": {"services": {"stock": f"https://127.0.0.1:{port}"}}}) as n1:
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port, ssl_context=TlsFiles.in_directory(n1.directory, "n1").context(is_server=True)).start()
        shop = await n1.add("shop", TAKES_PART)
        gid = json.loads((await n1.http(shop, "/transactions", "POST", json={}))[1])["gid"]
        await n1.http(shop, f"/transactions/{gid}/branches", "POST", json={"service": "stock", "action": "reserve"})
        status, _ = await n1.http(shop, f"/transactions/{gid}/commit", "POST", json={})
    await runner.cleanup()

    assert (200, {("n1",)}) == (status, callers)
