"""Calls reach the working part of a service while another part is starting or broken."""

import asyncio
from contextlib import AsyncExitStack
from random import Random

import aiohttp
import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import Balancer, InMemoryBackend, Instance, ManualClock, Registration, ServiceClient, sync
from tests.support.waiting import until


async def test_a_starting_worker_does_not_hide_a_healthy_worker_at_its_address():
    on = InMemoryBackend()
    earlier = ServiceClient("billing", on=on)

    async def addresses(service):
        return {each.address for each in await service.instances()}

    async def has_seen_all():
        return "last:1" in await addresses(earlier)

    async with Registration("billing", address="a:1", on=on):
        await until(earlier.instances)
        async with Registration("billing", address="a:1", check=lambda: False, on=on), Registration("billing", address="last:1", on=on):
            await until(has_seen_all)
            assert {"a:1", "last:1"} == await addresses(earlier) == await addresses(ServiceClient("billing", on=on))


class Billing:
    """A service with a route that fails everywhere. Its other routes return the instance's host name."""

    def __init__(self, on, **options):
        self.dead, self.service = "", ServiceClient("billing", on=on, rng=Random(1), **options)
        self.http = httpx.AsyncClient(transport=self.service.httpx(httpx.MockTransport(self.respond)), base_url="http://billing")

    async def respond(self, request):
        await asyncio.sleep(0)
        if request.url.host == self.dead:
            raise httpx.ConnectError("refused")
        return httpx.Response(500 if request.url.path == "/bug" else 200, text=request.url.host)

    async def call(self, count, path="/"):
        responses = await asyncio.gather(*(self.http.get(path) for _ in range(count)), return_exceptions=True)
        return [getattr(each, "text", "error") for each in responses]


async def test_an_ejected_instance_takes_over_from_the_last_available_one():
    billing = Billing(["a:1", "b:1"])
    await billing.call(10, "/bug")
    [billing.dead] = set(await billing.call(10))
    assert {"a", "b"} - {billing.dead} == set(await billing.call(10))


async def test_a_broken_route_does_not_move_the_traffic_to_a_canary():
    billing = Billing([Instance("main:1", weight=99), "canary:1"])
    await billing.call(10, "/bug")
    assert (await billing.call(100)).count("canary") < 5


async def test_a_burst_survives_the_death_of_an_instance():
    billing = Billing(["a:1", "b:1"])
    billing.dead = "a"
    assert {"b"} == set(await billing.call(100))


async def test_an_instance_that_is_replaced_between_two_calls_is_no_longer_ejected():
    billing, observer = Billing(on := InMemoryBackend()), ServiceClient("billing", on=on)
    for path in "/bug", "/":
        async with Registration("billing", address="a:1", on=on), Registration("billing", address="b:1", tags=[path], on=on):
            await anext(found async for found in observer.watch() if (path,) in [each.tags for each in found])
            assert {"a", "b"} == set(await billing.call(10, path))


@pytest.mark.parametrize(
    ("instances", "pause_s", "is_broken"), [(list("abc"), 0, True), ([Instance("a", weight=99), "b"], 10, False)], ids=["broken", "canary"]
)
def test_peak_ewma_spares_instances_that_cannot_be_ejected_and_idle_canaries(instances, pause_s, is_broken):
    balancer, chosen = Balancer(instances, policy="peak-ewma", clock=(clock := ManualClock()), rng=Random(1)), []
    for number in range(1000):
        with (pick := balancer.pick()) as instance:
            chosen.append(instance.address)
            if is_broken and number > 100 and instance.address != "a":
                pick.fail()
            else:
                clock.advance(0.06 if instance.address == "a" else 0.05)
        clock.advance(pause_s)
    assert chosen[100:].count("a") > 850


async def through_httpx(**options):
    async with httpx.AsyncClient(transport=ServiceClient("billing", **options).httpx(), trust_env=False) as http:
        return [(await http.get("http://billing/")).status_code for _ in range(30)]


async def through_aiohttp(**options):
    async with aiohttp.ClientSession(connector=ServiceClient("billing", **options).aiohttp()) as http:
        return [(await http.get("http://billing/")).status for _ in range(30)]


async def through_a_thread(**options):
    def call():
        with httpx.Client(transport=sync.ServiceClient("billing", **options).httpx(), trust_env=False) as http:
            return [http.get("http://billing/").status_code for _ in range(30)]

    return await asyncio.to_thread(call)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("send", [through_httpx, through_aiohttp, through_a_thread])
@pytest.mark.parametrize(("statuses", "error_count"), [((200, 500), 5), ((500, 500), 30)])
async def test_server_errors_eject_an_instance_but_never_the_whole_service(send, statuses, error_count):
    async with AsyncExitStack() as stack:
        addresses = []
        for status in statuses:

            async def respond(request, status=status):
                return web.Response(status=status)

            addresses.append(f"127.0.0.1:{(await stack.enter_async_context(RawTestServer(respond))).port}")
        assert error_count == (await send(on=addresses, balancer=Balancer(policy="round-robin"))).count(500)
