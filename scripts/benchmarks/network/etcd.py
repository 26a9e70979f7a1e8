"""etcd with default settings, and a client that retries as Quorate's does.

The client library aetcd connects to one member and never retries. The client here starts at the leader, which is the best case for etcd,
and replaces its connection with one to the next member whenever an attempt fails.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from typing import Any

import aetcd

from benchmarks.network.systems import ETCD_PORT, LEADER, NODES, POLL_S, Client, System

PEER_PORT = 2380
ATTEMPT_S = 1.0
"""The timeout of one attempt, which equals the election timeout of both systems."""
LARGE_BYTES = 64 << 10
"""A put of a larger value has the caller's whole timeout for each attempt."""
RENEWALS_PER_TTL = 3  # As in etcd's Go client and in Quorate's client.
ERRORS = aetcd.ClientError, TimeoutError


def connection_to(address: str) -> aetcd.Client:
    # By default, gRPC shares one TCP connection among all clients of a process.
    return aetcd.Client(address, ETCD_PORT, options={"grpc.enable_http_proxy": 0, "grpc.use_local_subchannel_pool": 1})


@dataclass
class EtcdLease:
    lost: asyncio.Event = field(default_factory=asyncio.Event)


class EtcdClient:
    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = cycle(addresses)
        self._connections = [connection_to(next(self._addresses))]
        """The last one is in use. The others stay open, because closing one would cancel the requests of other tasks."""
        self._renewals: list[asyncio.Task[None]] = []

    async def put(self, key: str, value: bytes, *, timeout: float) -> object:
        return await self._retry(lambda etcd: etcd.put(key.encode(), value), timeout, timeout if len(value) > LARGE_BYTES else ATTEMPT_S)

    async def get(self, key: str, *, timeout: float) -> object:
        return await self._retry(lambda etcd: etcd.get(key.encode()), timeout, timeout)

    async def lease(self, *, ttl: float) -> EtcdLease:
        sent_s, lease = time.monotonic(), EtcdLease()
        granted = await self._retry(lambda etcd: etcd.lease(int(ttl)), ttl, ATTEMPT_S)
        self._renewals.append(asyncio.create_task(self._renew(lease, granted.id, ttl, sent_s)))
        return lease

    async def close(self) -> None:
        for task in self._renewals:
            task.cancel()
        await asyncio.gather(*self._renewals, return_exceptions=True)
        for connection in self._connections:
            await connection.close()

    async def _renew(self, lease: EtcdLease, id: int, ttl_s: float, sent_s: float) -> None:
        async def renew_once(etcd: aetcd.Client) -> tuple[float, int]:
            return time.monotonic(), (await etcd.refresh_lease(id)).TTL

        left_s = ttl_s
        with suppress(TimeoutError):
            while left_s > 0:
                await asyncio.sleep(sent_s + ttl_s / RENEWALS_PER_TTL - time.monotonic())
                sent_s, left_s = await self._retry(renew_once, sent_s + left_s - time.monotonic(), ATTEMPT_S)
        lease.lost.set()

    async def _retry[Result](self, request: Callable[[aetcd.Client], Awaitable[Result]], timeout_s: float, attempt_s: float) -> Result:
        async with asyncio.timeout(timeout_s):
            while True:
                connection, began_s = self._connections[-1], time.monotonic()
                with suppress(*ERRORS):
                    return await asyncio.wait_for(request(connection), attempt_s)
                if connection is self._connections[-1]:
                    self._connections.append(connection_to(next(self._addresses)))
                await asyncio.sleep(began_s + POLL_S - time.monotonic())


class Etcd(System):
    errors = ERRORS
    http_port = ETCD_PORT

    def command(self, node: str) -> Sequence[str | Path]:
        peers = {name: f"http://{self.hosts.addresses[name]}:{PEER_PORT}" for name in NODES}
        clients = f"http://{self.hosts.addresses[node]}:{ETCD_PORT}"
        flags = {"name": node, "data-dir": self.hosts.directory / node, "initial-cluster": ",".join(map("=".join, peers.items()))}
        flags |= {"listen-client-urls": clients, "advertise-client-urls": clients}
        flags |= {"listen-peer-urls": peers[node], "initial-advertise-peer-urls": peers[node]}
        return "etcd", *(f"--{name}={value}" for name, value in flags.items())

    def term(self, node: str) -> int:
        return int(self._status(node)["raftTerm"])

    def prepare(self) -> None:
        statuses = {node: self._status(node) for node in NODES}
        wanted = statuses[LEADER]["header"]["member_id"]
        for node, status in statuses.items():
            if status.get("leader") == status["header"]["member_id"] != wanted:
                self.http(node, "/v3/maintenance/transfer-leadership", {"targetID": wanted})
        if any(status.get("leader") != wanted for status in statuses.values()):
            raise OSError(f"the members do not follow {LEADER}")

    @asynccontextmanager
    async def connect(self, addresses: Sequence[str]) -> AsyncIterator[Client]:
        client = EtcdClient(addresses)
        try:
            yield client
        finally:
            await client.close()

    def _status(self, node: str) -> dict[str, Any]:
        return json.loads(self.http(node, "/v3/maintenance/status", {}))
