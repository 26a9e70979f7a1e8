"""Measures the cost of TLS and role-based access control.

The load alternates between two three-node clusters. One cluster is unsecured. The other uses TLS and a user whose role covers 50 key
ranges. Afterwards, one process connects many clients to the secured leader at once, while another process pings the leader. The slowest
ping response is an upper bound on how long the leader's event loop can delay a heartbeat.
"""

import asyncio
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import cycle, repeat
from multiprocessing import get_context

import uvloop

from benchmarks.rounds import turns
from benchmarks.run import Run
from quorate import Credentials, connect
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.kv_api.commands import prefix
from quorate.cluster.local import LocalCluster
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.tls import authority
from quorate.services import Verb
from quorate.testkit import closed_loop

RANGES = 50
KEYS = [f"app{number % RANGES}/{number}".encode() for number in range(10_000)]
VALUE = b"x" * 100
STORM_ROUNDS = 5
PING_PAUSE_S = 0.002
WAIT_S = 60


async def add_user(cluster: LocalCluster) -> Credentials:
    certificate, _ = authority.create(cluster.directory.certificates_path, nodes={}, users=["app"])
    async with connect(cluster.endpoints, credentials=cluster.credentials) as client:
        access = await AccessAdministration.begin(client, timeout=WAIT_S)
        await access.change(Change.ALLOW, "app", [Grant(Verb.WRITE, "default", *prefix(b"app%d/" % number)) for number in range(RANGES)])
        await access.change(Change.ADD_USER, "app", ["app"])
    return replace(cluster.credentials, certificate=certificate)


def connection_storm(address: str, credentials: Credentials, count: int) -> float:
    """Connects many clients at once and returns the seconds until all of them are connected."""

    async def connect_all() -> float:
        began = time.perf_counter()
        clients = await asyncio.gather(*(connect(address, credentials=credentials, only_given=True, timeout=WAIT_S) for _ in range(count)))
        took_s = time.perf_counter() - began
        await asyncio.gather(*(client.close() for client in clients))
        return took_s

    return uvloop.run(connect_all())


async def compare(plain: LocalCluster, secured: LocalCluster, run: Run) -> None:
    user = await add_user(secured)
    async with connect(plain.endpoints, credentials=plain.credentials) as without, connect(secured.endpoints, credentials=user) as client:
        clients, options = {"secured": client, "unsecured": without}, run.options
        for round_, in_flight, system in turns(options.rounds, options.in_flight, clients, warm_up=1):
            driver = await closed_loop.measure(map(clients[system].put, cycle(KEYS), repeat(VALUE)), in_flight, options.secs, drain=True)
            run.record(round_, f"writes per second, {in_flight} in flight", system, driver.rate())
        with ProcessPoolExecutor(1, get_context("spawn")) as other:
            for round_ in range(STORM_ROUNDS):
                storm, longest_s = other.submit(connection_storm, secured.client_address(secured.wait_leader()), user, options.count), 0.0
                while not storm.done():
                    sent = time.perf_counter()
                    await asyncio.sleep(PING_PAUSE_S)
                    await client.call("ping")
                    longest_s = max(longest_s, time.perf_counter() - sent)
                run.record(round_, f"time to connect {options.count} clients (s)", "secured", storm.result())
                run.record(round_, "longest gap between the leader's responses (ms)", "secured", longest_s * 1000)


def measure(run: Run) -> None:
    uvloop.run(compare(run.cluster("plain"), run.cluster("secured", is_secured=True), run))
