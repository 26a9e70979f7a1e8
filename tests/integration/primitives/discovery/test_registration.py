"""An instance is registered while its block runs, whatever becomes of its lease, and only while its checks succeed."""

import asyncio

import pytest

from quorate import BadRequest, InMemoryBackend, Instance, ManualClock, Registration, ServiceClient
from tests.support.clocks import spin
from tests.support.cluster.client.fake import FakeCluster


async def addresses(service: ServiceClient) -> list[str]:
    await spin()
    return [instance.address for instance in await service.instances()]


async def test_a_registration_whose_lease_was_lost_is_recreated() -> None:
    memory = InMemoryBackend()
    billing = ServiceClient("billing", on=memory)
    async with Registration("billing", address="10.0.0.1:80", on=memory):
        assert ["10.0.0.1:80"] == await addresses(billing)
        memory.expire_leases()
        assert ["10.0.0.1:80"] == await addresses(billing)

    assert [] == await addresses(billing)


async def test_an_instance_is_found_only_while_its_checks_succeed() -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    billing = ServiceClient("billing", on=memory)
    works = False

    async def check() -> bool:
        if works is None:
            raise ConnectionError
        return works

    async with Registration("billing", address="10.0.0.1:80", check=check, check_every=5, on=memory):
        found = [await addresses(billing)]
        works = True
        clock.advance(1)
        found.append(await addresses(billing))
        works = None
        clock.advance(5)
        found.append(await addresses(billing))  # one check may fail
        clock.advance(5)
        found.append(await addresses(billing))
        works = True
        clock.advance(1)
        found.append(await addresses(billing))

    there = ["10.0.0.1:80"]
    assert [[], there, there, [], there] == found


async def test_a_plain_function_can_be_a_health_check() -> None:
    memory = InMemoryBackend()
    async with Registration("billing", address="10.0.0.1:80", check=lambda: True, on=memory):
        assert ["10.0.0.1:80"] == await addresses(ServiceClient("billing", on=memory))


async def test_a_url_can_be_a_health_check() -> None:
    memory = InMemoryBackend()
    billing = ServiceClient("billing", on=memory)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        works = b"/health " in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d It is so\r\n\r\n" % (204 if works else 500))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        well = Registration("billing", address=address, check=f"http://{address}/health", on=memory)
        ill = Registration("billing", address="127.0.0.1:1", check=f"http://{address}/", on=memory)
        async with well, ill:
            found = await anext(found async for found in billing.watch() if found)

    assert [address] == [instance.address for instance in found]


async def test_a_process_that_restarts_at_the_same_address_is_one_instance() -> None:
    memory = InMemoryBackend()
    billing = ServiceClient("billing", on=memory)
    before = Registration("billing", address="10.0.0.1:80", on=memory)
    await before.__aenter__()
    async with Registration("billing", address="10.0.0.1:80", tags=["v2"], on=memory):
        both = await billing.instances()
        await before.__aexit__(None, None, None)

        assert [Instance("10.0.0.1:80", tags=("v2",))] == both
        assert ["10.0.0.1:80"] == await addresses(billing)


@pytest.mark.parametrize(
    "name, address", [("Billing", "a:1"), ("node", "a:1"), ("a.b", "a:1"), ("billing", "a"), ("billing", "0.0.0.0:80")]
)
def test_an_invalid_name_or_an_unreachable_address_is_refused(name: str, address: str) -> None:
    with pytest.raises(BadRequest):
        Registration(name, address=address, on=InMemoryBackend())


async def test_instances_stay_cached_during_a_cluster_outage_and_new_ones_are_found_afterwards() -> None:
    async with FakeCluster("n1", "n2", "n3") as cluster:
        client = await cluster.client().start()
        billing = ServiceClient("billing", on=client)
        async with Registration("billing", address="10.0.0.1:80", on=client):
            before = await billing.instances()
            for node in cluster.nodes.values():
                node.crash()
            await spin()
            away = await billing.instances()
            for node in cluster.nodes.values():
                await node.start()
            await cluster.timing.run_ms(1_000)  # until the retry
            async with Registration("billing", address="10.0.0.2:80", on=client):
                await cluster.timing.run_ms(1_000)
                found = await billing.instances()

    assert [Instance("10.0.0.1:80")] == before == away
    assert [Instance("10.0.0.1:80"), Instance("10.0.0.2:80")] == found


async def test_a_check_that_awaits_a_cancelled_future_counts_as_failed() -> None:
    memory = InMemoryBackend(clock=(clock := ManualClock()))
    billing, cancelled = ServiceClient("billing", on=memory), asyncio.Future[None]()
    cancelled.cancel()
    results, counts = iter([True, cancelled, cancelled, True]), []
    async with Registration("billing", address="127.0.0.1:1", check=lambda: next(results), check_every=1, on=memory):
        for _ in range(4):
            counts.append(len(await addresses(billing)))
            clock.advance(1)

    assert [1, 1, 0, 1] == counts
