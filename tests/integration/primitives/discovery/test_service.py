"""Calls through a ServiceClient, while its instances are killed, slow down, come and go."""

import asyncio
import sys
from asyncio.subprocess import PIPE, Process
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import aiohttp
import httpx
import pytest

from quorate import (
    Balancer,
    BreakerOpen,
    CircuitBreaker,
    InMemoryBackend,
    Instance,
    ManualClock,
    RateLimited,
    Registration,
    ServiceClient,
    Unavailable,
)
from tests.support.clocks import spin
from tests.support.waiting import PATIENCE_S, until

PROGRAM = Path(__file__).with_name("web_instance.py")


@pytest.fixture
async def servers() -> AsyncIterator[dict[str, Process]]:
    """Three processes, by their address."""
    started = [await asyncio.create_subprocess_exec(sys.executable, str(PROGRAM), stdout=PIPE) for _ in range(3)]
    try:
        yield {f"127.0.0.1:{(await process.stdout.readline()).decode().strip()}": process for process in started}
    finally:
        for process in started:
            if process.returncode is None:
                process.kill()
            await process.wait()


async def register(entered: AsyncExitStack, memory: InMemoryBackend, addresses: list[str]) -> None:
    for address in addresses:
        await entered.enter_async_context(Registration("billing", address=address, on=memory))


async def test_a_killed_instance_and_a_slow_instance_do_not_affect_callers(servers: dict[str, Process]) -> None:
    memory = InMemoryBackend()
    dead, slow, fast = servers
    billing = ServiceClient("billing", on=memory, rng=Random(1))
    may_answer, held = asyncio.Event(), []

    class Network(httpx.AsyncHTTPTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            if not may_answer.is_set() and request.url.netloc.decode() == slow:
                held.append(asyncio.current_task())
                await may_answer.wait()
            return await super().handle_async_request(request)

    async with AsyncExitStack() as entered:
        await register(entered, memory, [*servers])
        http = await entered.enter_async_context(httpx.AsyncClient(transport=billing.httpx(Network()), timeout=PATIENCE_S))

        async def ask() -> str:
            return (await http.get("http://billing/invoices/7")).text

        may_answer.set()
        before = Counter([await ask() for _ in range(30)])
        may_answer.clear()
        servers[dead].kill()  # its registration stays until the lease ends
        await servers[dead].wait()
        calls = []
        for _ in range(90):
            calls.append(asyncio.create_task(ask()))
            await until(lambda: calls[-1].done() or calls[-1] in held)
        may_answer.set()
        asked = Counter(await asyncio.gather(*calls))

    def port(address: str) -> str:
        return f"{address.rpartition(':')[2]} billing"

    assert {port(address) for address in servers} == set(before)
    assert {port(slow), port(fast)} == set(asked)
    assert 90 == asked.total()
    assert asked[port(slow)] < asked[port(fast)]
    assert "0 calls in flight" in repr(billing)


async def test_aiohttp_reaches_the_live_instances_with_a_connection_for_each(servers: dict[str, Process]) -> None:
    memory = InMemoryBackend()
    dead, *others = servers
    billing = ServiceClient("billing", on=memory, rng=Random(1))
    async with AsyncExitStack() as entered:
        await register(entered, memory, [*servers])
        servers[dead].kill()
        await servers[dead].wait()
        http = await entered.enter_async_context(aiohttp.ClientSession(connector=billing.aiohttp()))
        asked = Counter([await (await http.get("http://billing/invoices/7")).text() for _ in range(30)])

    assert {f"{address.rpartition(':')[2]} billing" for address in others} == set(asked)
    assert "0 calls in flight" in repr(billing)


async def test_instances_receive_calls_only_while_they_are_registered() -> None:
    memory = InMemoryBackend()
    billing, canary = ServiceClient("billing", on=memory), ServiceClient("billing", on=memory, tag="v2")
    second = Instance("10.0.0.2:80", weight=2, zone="a", tags=("v2",))
    async with Registration("billing", address="10.0.0.1:80", on=memory):
        assert ["10.0.0.1:80"] == [str(each) for each in await billing.instances()]
        assert [] == await canary.instances()
        async with Registration("billing", address="10.0.0.2:80", tags=["v2"], zone="a", weight=2, on=memory):
            await spin()
            assert [Instance("10.0.0.1:80"), second] == await billing.instances()
            assert [second] == await canary.instances()
        await spin()
        assert ["10.0.0.1:80"] == [str(each) for each in await billing.instances()]
    await spin()

    with pytest.raises(Unavailable, match="no instance to call"):
        await billing.call(fetch)


async def fetch(instance: Instance) -> str:
    return instance.address


async def test_a_call_that_may_have_happened_is_retried_only_if_it_is_idempotent() -> None:
    billing = ServiceClient("billing", on=["a:1", "b:1", "c:1"], clock=ManualClock(), rng=Random(1))
    asked: list[str] = []

    async def breaks(instance: Instance) -> None:
        asked.append(instance.address)
        raise ConnectionResetError

    async def refuses(instance: Instance) -> None:
        asked.append(instance.address)
        raise ConnectionRefusedError

    with pytest.raises(ConnectionResetError) as raised:
        await billing.call(breaks)
    assert ["attempt 1 of 3: not retried because the call may have taken effect"] == raised.value.__notes__
    assert 1 == len(asked)
    asked.clear()
    await patiently(billing, billing.call(breaks, idempotent=True), ConnectionResetError)
    assert ["a:1", "b:1", "c:1"] == sorted(asked)
    asked.clear()
    await patiently(billing, billing.call(refuses), ConnectionRefusedError)

    assert ["a:1", "b:1", "c:1"] == sorted(asked)


async def patiently(billing: ServiceClient, call: Coroutine[object, object, object], error: type[Exception]) -> None:
    """Advances the clock through the backoff between attempts."""
    calling = asyncio.ensure_future(call)
    await until(lambda: calling.done() or billing._timing.advance(0.1))
    with pytest.raises(error):
        calling.result()


async def test_instances_with_an_open_circuit_are_skipped_and_the_call_fails_if_none_remains() -> None:
    billing = ServiceClient(
        "billing",
        on=["a:1", "b:1"],
        attempts=1,
        breaker=lambda name: CircuitBreaker(name, minimum=1, window=1),
        balancer=Balancer(eject_after=0, rng=Random(1)),
    )

    async def fails_at_a(instance: Instance) -> str:
        if instance.address == "a:1":
            raise ConnectionError
        return instance.address

    async def fails(instance: Instance) -> None:
        raise ConnectionError

    answers = await asyncio.gather(*(billing.call(fails_at_a) for _ in range(20)), return_exceptions=True)
    later = {await billing.call(fails_at_a) for _ in range(20)}
    assert 1 <= sum(isinstance(answer, ConnectionError) for answer in answers)
    assert {"b:1"} == later
    with pytest.raises(ConnectionError):
        await billing.call(fails)

    with pytest.raises(BreakerOpen, match=r"billing/.:1 failed"):
        await billing.call(fetch)


async def test_an_unavailable_response_is_retried_on_another_instance() -> None:
    async def answer(request: httpx.Request) -> httpx.Response:
        return httpx.Response(503 if request.url.host == "a" else 200, text=request.headers["Host"])

    billing = ServiceClient("billing", on=["a:1", "b:1"], balancer=Balancer(policy="round-robin"))
    async with httpx.AsyncClient(transport=billing.httpx(httpx.MockTransport(answer))) as http:
        got = [(await http.get("http://billing/")).status_code for _ in range(4)]
        posts = [(await http.post("http://billing/")).status_code for _ in range(2)]
        elsewhere = await http.get("http://other/")

    assert [200] * 4 == got
    assert [200, 503] == sorted(posts)
    assert "other" == elsewhere.text
    assert "0 calls in flight" in repr(billing)


async def test_a_discarded_response_releases_its_connection() -> None:
    closed: list[str] = []

    class Content(httpx.AsyncByteStream):
        async def aclose(self) -> None:
            closed.append("closed")

    async def answer(request: httpx.Request) -> httpx.Response:
        return httpx.Response(503, stream=Content())

    billing = ServiceClient("billing", on=["a:1"], breaker=lambda name: CircuitBreaker(name, minimum=1, window=1))
    async with httpx.AsyncClient(transport=billing.httpx(httpx.MockTransport(answer))) as http:
        with pytest.raises(BreakerOpen):
            await http.get("http://billing/")

    assert ["closed"] == closed


async def test_a_rate_limit_covers_all_instances_together() -> None:
    billing = ServiceClient("billing", on=["a:1", "b:1"], rate="2/s", timeout=0.001, attempts=1, clock=ManualClock())

    assert {"a:1", "b:1"} >= {await billing.call(fetch), await billing.call(fetch)}
    with pytest.raises(RateLimited, match="billing allows 2/s"):
        await billing.call(fetch)
