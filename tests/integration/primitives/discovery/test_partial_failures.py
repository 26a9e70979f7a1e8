"""Calls reach the working part of a service while another part is starting or broken."""

import asyncio
from contextlib import AsyncExitStack

import aiohttp
import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorate import Balancer, InMemoryBackend, Registration, ServiceClient, sync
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
