"""Routes lock requests to the primaries of a Redis Cluster, using one pipeline per primary.

The application's client supplies only the addresses and the connection settings, because that client's connections may be exhausted or
belong to another event loop. Source: the Redis Cluster specification, "Redirection and resharding".
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

lazy from redis import exceptions
lazy from redis.asyncio import RedisCluster
lazy from redis.asyncio.cluster import ClusterNode
lazy from redis.asyncio.connection import AbstractConnection

from quorate.clock import Timing, sleep
from quorate.primitives.backends.redis.pipeline import Pipeline, Priority, Request, text
from quorate.tasks import BackgroundTasks

RETRY_MS = 100
"""The backoff before a request is retried during a failover or a slot migration."""
RETRY_MS_MAX = 30_000
"""The maximum total time spent on retries. It is twice the default `cluster-node-timeout`, which is long enough for a failover."""

Address = tuple[str, int]


class SlotRange(NamedTuple):
    first: int
    primary: Address


class ClusterRouter:
    """Routes each request to the primary of its slot. It has the interface of a Pipeline, and belongs to one event loop."""

    def __init__(self, cluster: RedisCluster, timing: Timing, background: BackgroundTasks, on_refused: Callable[[str], None]) -> None:
        self._on_refused = on_refused
        self._cluster = cluster
        self._timing = timing
        self._background = background
        self._pipelines: dict[Address, Pipeline] = {}
        self._ranges: list[SlotRange] = []
        self._nodes: list[Address] = []
        """The nodes that are queried for the slot map, in this order."""
        self._refreshing: asyncio.Task[None] | None = None
        self._refresh_error: Exception | None = None
        self._subscription_count = 0
        self.response_count = 0

    def new_connection(self) -> AbstractConnection:
        """Returns a new connection for a subscription. Nodes are chosen round-robin, because the cluster forwards messages to all nodes."""
        self._subscription_count += 1
        nodes = sorted(self._nodes)
        return self._connection_to(nodes[self._subscription_count % len(nodes)])

    async def call(self, request: Request) -> Any:
        """Sends a request and returns the reply, or raises the redis-py error. Follows redirections and retries during a failover or
        migration.
        """
        slot = self._cluster.keyslot(request.key)
        deadline_ms = self._timing.now_ms() + RETRY_MS_MAX
        if not self._ranges:
            await self._refresh()
        redirected: Address | None = None
        while True:
            primary = self._ranges[bisect_right(self._ranges, slot, key=lambda each: each.first) - 1].primary
            request.is_asking = redirected is not None
            try:
                reply = await self._pipeline(redirected or primary).call(request)
            except exceptions.RedisError as error:
                if not _is_transient(error) or self._timing.now_ms() >= deadline_ms:
                    raise
                if type(error) is exceptions.AskError and redirected is None:
                    redirected = self._remap(error.host or primary[0], error.port)
                    continue
                redirected, known = None, self._ranges
                await self._refresh()
                if known == self._ranges:
                    await sleep(self._timing, RETRY_MS)
            else:
                self.response_count += 1
                return reply

    async def primaries(self) -> list[Pipeline]:
        """Returns the pipelines of the current primaries."""
        await self._refresh()
        return [self._pipeline(address) for address in dict.fromkeys(each.primary for each in self._ranges)]

    async def close(self) -> None:
        """Closes the connections that are not in use."""
        await asyncio.gather(*(pipeline.close() for pipeline in self._pipelines.values()))

    async def _refresh(self) -> None:
        """Reloads the slot map. Concurrent callers share one reload. Raises the last error if no node returns the map."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = self._background.start(self._read_slots())
        await asyncio.wait([self._refreshing])
        if self._refresh_error is not None:
            raise self._refresh_error

    async def _read_slots(self) -> None:
        self._refresh_error = exceptions.ClusterDownError("no Redis Cluster node returned a slot map")
        seeds = [(node.host, int(node.port)) for node in self._cluster.nodes_manager.startup_nodes.values()]
        for address in dict.fromkeys(self._nodes + seeds):
            try:
                slots = await self._pipeline(address).call(Request(("CLUSTER", "SLOTS"), Priority.HOLDER))
            except Exception as error:
                self._refresh_error = error
                continue
            if slots:
                # An empty host means the host of the responding node.
                owners = {
                    first: [self._remap(text(host or "") or address[0], port) for host, port, *_ in nodes] for first, _, *nodes in slots
                }
                self._ranges = sorted(SlotRange(first, nodes[0]) for first, nodes in owners.items())
                self._nodes = list(dict.fromkeys([address, *(node for nodes in owners.values() for node in nodes)]))
                self._pipelines = {node: pipeline for node, pipeline in self._pipelines.items() if node in self._nodes}
                self._refresh_error = None
                return

    def _remap(self, host: str, port: int) -> Address:
        return self._cluster.nodes_manager.remap_host_port(host, port)

    def _pipeline(self, address: Address) -> Pipeline:
        if address not in self._pipelines:
            self._pipelines[address] = Pipeline(partial(self._connection_to, address), self._timing, self._background, self._on_refused)
        return self._pipelines[address]

    def _connection_to(self, address: Address) -> AbstractConnection:
        settings: dict[str, Any] = self._cluster.get_connection_kwargs()
        node = ClusterNode(*address, **settings)
        # The retry policy of a Redis Cluster client is meant for whole commands, and would delay the switch to another node.
        settings = {**node.connection_kwargs, "retry": None, "retry_on_error": []}
        return node.connection_class(**settings)


def _is_transient(error: Exception) -> bool:
    if isinstance(error, exceptions.AuthenticationError):
        return False
    moving = exceptions.AskError, exceptions.TryAgainError, exceptions.ClusterDownError, exceptions.ReadOnlyError
    # A script fails halfway if it deletes a key of a migrating slot and then reads that key. All scripts are safe to retry.
    return isinstance(error, (*moving, exceptions.ConnectionError, exceptions.TimeoutError)) or "non local key" in str(error)
