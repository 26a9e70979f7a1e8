"""Measures the cost of TLS and role-based access control. `python -P scripts/benchmarks/security.py [ROUNDS]` takes about a minute.

The load alternates between two three-node clusters. One cluster is unsecured. The other uses TLS and a user whose role covers 50 key
ranges. Afterwards, one process connects many clients to the secured leader at once, while another process pings the leader. The slowest
ping response is an upper bound on how long the leader's event loop can delay a heartbeat.
"""

import asyncio
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import cycle, repeat
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import uvloop

from quorate import Client, Credentials, connect
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.kv_api.commands import prefix
from quorate.cluster.local import LocalCluster
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.tls import authority
from quorate.services import Verb
from quorate.testkit import closed_loop

IN_FLIGHT = (1, 64, 256)
TURN_S = 0.5
RANGES = 50
KEYS = [f"app{number % RANGES}/{number}".encode() for number in range(10_000)]
VALUE = b"x" * 100
STORM_CLIENTS, STORM_ROUNDS = 400, 5
PING_PAUSE_S = 0.002
WAIT_S = 60


async def add_user(cluster: LocalCluster) -> Credentials:
    certificate, _ = authority.create(cluster.directory.certificates_path, nodes={}, users=["app"])
    async with connect(cluster.endpoints, credentials=cluster.credentials) as client:
        access = await AccessAdministration.begin(client, timeout=WAIT_S)
        await access.change(Change.ALLOW, "app", [Grant(Verb.WRITE, "default", *prefix(b"app%d/" % number)) for number in range(RANGES)])
        await access.change(Change.ADD_USER, "app", ["app"])
    return replace(cluster.credentials, certificate=certificate)


async def writes_per_s(client: Client, in_flight: int) -> float:
    puts = map(client.put, cycle(KEYS), repeat(VALUE))
    return (await closed_loop.measure(puts, in_flight, TURN_S, drain=True)).rate()


def connection_storm(address: str, credentials: Credentials) -> float:
    """Connects many clients at once and returns the seconds until all of them are connected."""

    async def connect_all() -> float:
        began = time.perf_counter()
        clients = await asyncio.gather(
            *(connect(address, credentials=credentials, only_given=True, timeout=WAIT_S) for _ in range(STORM_CLIENTS))
        )
        took_s = time.perf_counter() - began
        await asyncio.gather(*(client.close() for client in clients))
        return took_s

    return uvloop.run(connect_all())


async def measure(plain: LocalCluster, secured: LocalCluster, rounds: int) -> None:
    user = await add_user(secured)
    async with connect(plain.endpoints, credentials=plain.credentials) as without, connect(secured.endpoints, credentials=user) as client:
        for in_flight in IN_FLIGHT:
            pairs = [(await writes_per_s(without, in_flight), await writes_per_s(client, in_flight)) for _ in range(1 + rounds)][1:]
            rates = [f"{median(side):,.0f}" for side in zip(*pairs)]
            print(f"{in_flight} in flight: {rates[0]} writes/s unsecured, {rates[1]} secured; ratio {median(b / a for a, b in pairs):.2f}")
        with ProcessPoolExecutor(1, get_context("spawn")) as other:
            for _ in range(STORM_ROUNDS):
                storm, longest_s = other.submit(connection_storm, secured.client_address(secured.wait_leader()), user), 0.0
                while not storm.done():
                    sent = time.perf_counter()
                    await asyncio.sleep(PING_PAUSE_S)
                    await client.call("ping")
                    longest_s = max(longest_s, time.perf_counter() - sent)
                print(
                    f"{STORM_CLIENTS} clients connected in {storm.result():.1f} s; at most {longest_s * 1000:.0f} ms between the leader's "
                    "responses"
                )


def main() -> None:
    with (
        tempfile.TemporaryDirectory(dir=".") as folder,
        LocalCluster.create(Path(folder) / "plain") as plain,
        LocalCluster.create(Path(folder) / "secured") as secured,
    ):
        secured.secure()
        for cluster in (plain, secured):
            cluster.start()
            cluster.wait_ready()
        uvloop.run(measure(plain, secured, int(sys.argv[1]) if sys.argv[1:] else 15))


if __name__ == "__main__":
    main()
