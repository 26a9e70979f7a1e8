"""Discovery, load balancing and retries together, while web servers in processes of their own start, crash and are replaced."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from random import Random

import httpx
import pytest

from quorate import ServiceClient, connect, sync
from quorate.clock import ManualClock
from quorate.cluster.local import LocalCluster
from tests.support.ports import reserved_port
from tests.support.sync.programs import Program, Start, cluster, name, start
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster", "name", "start"]

WORKER = """
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Server(ThreadingHTTPServer):
    allow_reuse_port, request_queue_size = True, 128

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(status)
        self.send_header("Version", version)
        self.end_headers()

def serve():
    in_daemon(Server(("127.0.0.1", port), Handler).serve_forever)

if is_ready:
    serve()
options = dict(tags=[version], weight=weight, check=lambda: is_ready, check_every=0.05, ttl=LONG_S)
with sync.Registration(name, address=f"127.0.0.1:{port}", on=on, **options):
    say("registered")
    if not is_ready:
        pause()
        serve()
        is_ready = True
    pause()
"""
"""The lease outlasts the test, so only retries can hide a killed worker, and only deregistration can remove a stopped one."""


@dataclass
class Service:
    """Starts the workers of one service, and calls them."""

    start: Start
    endpoints: str
    client: ServiceClient
    http: httpx.AsyncClient

    async def worker(self, version: str, *, port: int = 0, status: int = 200, weight: int = 1, is_ready: bool = True) -> Program:
        settings = f"version, port, status, weight, is_ready = {(version, port or reserved_port(), status, weight, is_ready)}"
        worker = self.start(f"sync.connect({self.endpoints!r}, timeout={PATIENCE_S})", WORKER, first=settings)
        assert "registered" == await asyncio.to_thread(worker.hear)
        return worker

    async def wait_for(self, *versions: str) -> None:
        async def are_listed() -> bool:
            return sorted(versions) == sorted(instance.tags[0] for instance in await self.client.instances())

        await until(are_listed, f"the instances {versions}")

    async def call(self, count: int) -> Counter[str]:
        """Makes concurrent requests, and counts the responses of each version."""
        responses = await asyncio.gather(*(self.http.get(f"http://{self.client.name}/") for _ in range(count)))
        return Counter(response.headers["Version"] for response in responses)


@pytest.fixture
async def service(cluster: LocalCluster, start: Start, name: str) -> AsyncIterator[Service]:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as on:
        client = ServiceClient(name, on=on, rng=Random(1))
        async with httpx.AsyncClient(transport=client.httpx(), timeout=PATIENCE_S) as http:
            yield Service(start, cluster.endpoints, client, http)


async def test_no_request_fails_during_a_rolling_deployment(service: Service) -> None:
    old = [await service.worker("old") for _ in range(2)]
    await service.wait_for("old", "old")

    async def deploy() -> None:
        while old:
            await service.worker("new")
            await service.wait_for(*["old"] * len(old), *["new"] * (3 - len(old)))
            (worker := old.pop()).resume()
            assert 0 == (await asyncio.to_thread(worker.end))[0], worker.stderr
        await service.wait_for("new", "new")

    async def call_and_check() -> bool:
        await service.call(2)
        return deployment.done()

    async with asyncio.TaskGroup() as tasks:
        deployment = tasks.create_task(deploy())
        await until(call_and_check, "the end of the deployment")

    assert {"new": 10} == await service.call(10)


async def test_a_burst_is_retried_after_a_crash_and_the_replacement_gets_requests(service: Service) -> None:
    workers = [await service.worker(version) for version in "abcd"]
    await service.wait_for(*"abcd")

    workers[0].kill_group()
    assert set("bcd") == set(await service.call(60))  # About 15 requests need a retry at once.

    await service.worker("e")
    await service.wait_for(*"abcde")
    assert "e" in await service.call(30)


async def test_a_canary_gets_a_share_that_matches_its_weight(service: Service) -> None:
    await service.worker("stable", weight=95)
    await service.worker("canary", weight=5)
    await service.wait_for("stable", "canary")

    assert 1 <= sum([(await service.call(4))["canary"] for _ in range(50)]) <= 25


async def test_a_synchronous_caller_ejects_an_instance_that_answers_500(service: Service, name: str) -> None:
    await service.worker("good")
    await service.worker("broken", status=500)
    await service.wait_for("good", "broken")

    def statuses() -> Counter[int]:
        balancer = sync.Balancer(clock=ManualClock(), rng=Random(1))  # The ejection must not end on a slow machine.
        with (
            sync.connect(service.endpoints, timeout=PATIENCE_S) as on,
            httpx.Client(transport=sync.ServiceClient(name, on=on, balancer=balancer).httpx(), timeout=PATIENCE_S) as http,
        ):
            return Counter(http.get(f"http://{name}/").status_code for _ in range(50))

    assert {200: 45, 500: 5} == await asyncio.to_thread(statuses)


async def test_an_address_stays_listed_while_its_workers_are_replaced(service: Service) -> None:
    old = await service.worker("old", port=(port := reserved_port()))
    await service.wait_for("old")
    new = await service.worker("new", port=port, is_ready=False)
    await service.worker("other")  # A caller that lists this worker has also seen the registration of the starting one.
    await service.wait_for("old", "other")
    assert {"old", "other"} == set(await service.call(10))

    new.resume()
    await service.wait_for("new", "other")
    old.resume()
    assert 0 == (await asyncio.to_thread(old.end))[0], old.stderr
    assert {"new", "other"} == set(await service.call(10))
