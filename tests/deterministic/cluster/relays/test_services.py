"""Every service works for a client that reaches any connected member, however it is kept from the leaders."""

import asyncio
from contextlib import aclosing
from random import Random

import pytest

from quorate import Lock, txn
from quorate.cluster.backup.taking import take
from quorate.cluster.client.relays import Relays
from quorate.cluster.replicated_log import Consistency
from quorate.errors import Unavailable
from quorate.testkit.node_simulator.settings import CONSENSUS
from tests.deterministic.cluster.relays.routes import ROUTES, coordinator_of, site


async def keys(client):
    await client.put("key", "1")
    assert (await client.txn().when(txn.value("key").equals("1")).then(txn.put("key", "2")).commit()).succeeded
    for consistency in (Consistency.LEADER, Consistency.LINEARIZABLE):
        assert 2 == (await client.get("key", consistency=consistency)).version


async def large_values(client):
    await client.put("large", value := Random(0).randbytes(1_400_000))
    assert value == (await client.get("large")).value


async def leases(client):
    async with await client.lease(ttl=3) as lease:
        await client.put("leased", "", lease=lease)
        await asyncio.sleep(5)
        assert (False, True) == (lease.lost.is_set(), await client.get("leased") is not None)


async def locks(client):
    first = await Lock("job", on=client).acquire()
    waiting = asyncio.ensure_future(Lock("job", on=client).acquire())
    await asyncio.sleep(0.5)
    await first.release()
    second = await waiting
    assert second.token > first.token
    await second.release()


async def watches(client):
    async with client.watch("watched") as watch:
        await client.put("watched", "1")
        assert b"1" == (await anext(watch)).current.value


async def transactions(client):
    store = (coordinator := coordinator_of(client)).keys()
    async with coordinator, coordinator.begin():
        await store.put("stock", "1")
    assert b"1" == (await client.get("stock")).value


async def topics(client):
    async with coordinator_of(client) as coordinator, aclosing(coordinator.messages("orders", group="billing")) as messages:
        await coordinator.send("orders", "first")
        message = await anext(messages)
        assert "first" == message.body
        await message.ack()


async def sagas(client):
    coordinator = coordinator_of(client)

    @coordinator.action
    async def ship() -> str:
        return "shipped"

    @coordinator.saga("checkout", version=1, timeout=60)
    async def checkout(saga) -> str:
        return await ship()

    async with coordinator, coordinator.run_sagas():
        assert "shipped" == await (await checkout.start("order")).result()


async def administration(client):
    assert ["n1", "n2", "n3"] == [member.name for member in await client.members()]
    assert ["n1", "n2", "n2"] == [(await client.status(node)).node for node in ("n1", "n2", "n2:7001")]
    assert (await client.snapshot("n1")).index
    await client.transfer_leadership(to="n2")
    await client.put("transferred", "")
    assert "n2" == (await client.status()).node


async def backups(client):
    async def discard(_):
        pass

    assert "default" in (await take(await client.start(), discard, node="n1", taken_unix_ms=0, timeout=5)).groups


SERVICES = (keys, large_values, leases, locks, watches, transactions, topics, sagas, backups, administration)


@pytest.mark.full
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("service", SERVICES)
def test_a_service_works_from_its_first_request(service, route):
    with site() as here:
        here.do(service(ROUTES[route](here)))


@pytest.mark.parametrize("engine", [pytest.param(engine, marks=() if engine == "raft" else pytest.mark.full) for engine in CONSENSUS])
def test_all_services_work_through_one_forwarded_port(engine):
    with site(engine=engine) as here:
        client = ROUTES["forwarded port"](here)
        for service in SERVICES:
            here.do(service(client))

        assert [("n3", "n1"), ("n3", "n2")] == here.relayed()


@pytest.mark.full
@pytest.mark.parametrize("route", [route for route in ROUTES if not route.startswith("balancer")])
def test_without_relays_a_write_fails_and_names_the_leader(route, monkeypatch):
    monkeypatch.setattr(Relays, "reach", lambda *_, **__: None)
    with site() as here:
        client = ROUTES[route](here)
        with pytest.raises(Unavailable, match="cannot reach the leader n1"):
            here.do(client.get("key", consistency=Consistency.LEADER))
