"""Runs a gossip node next to each cluster node for cap.py, and applies the same partition to the gossip nodes.

The gossip nodes run in this process and use real UDP and TCP sockets. The fault proxy forwards only TCP, so the partition is implemented in
each node's socket layer, which drops packets addressed to the other side.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from quorate import Gossip
from quorate.primitives.gossip.sockets import Sockets
from quorate.testkit.engine_simulator.faults.shapes import isolate

CONVERGED_S = 60.0
"""How long to wait for the replicas to converge. Convergence normally takes far less time."""


class PartitionedSockets(Sockets):
    def __init__(self) -> None:
        super().__init__()
        self.blocked: set[str] = set()
        """The addresses on the other side of the partition."""

    def send(self, to: str, data: bytes, *, is_stream: bool) -> None:
        if to not in self.blocked:
            super().send(to, data, is_stream=is_stream)


class GossipReplicas:
    """Gossip replicas of one key and one counter, with one replica for each named node."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._sockets = {name: PartitionedSockets() for name in names}
        self._nodes: dict[str, Gossip] = {}
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> GossipReplicas:
        for name in self._names:
            join = [node.address for node in self._nodes.values()]
            node = Gossip(name, listen="127.0.0.1:0", join=join, network=self._sockets[name])
            self._nodes[name] = await self._stack.enter_async_context(node)
        await self._until(lambda: all(len(node.members) == len(self._names) for node in self._nodes.values()))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def cut_off(self, victim: str) -> None:
        for source, destination in isolate(self._names, victim):
            self._sockets[source].blocked.add(self._nodes[destination].address)

    def write(self, name: str, value: str) -> str:
        """Writes the key and increments the counter on the named node. Returns the result to display."""
        self._nodes[name].map("notes")["who-was-here"] = value
        self._nodes[name].counter("visits").add(1)
        return "done"

    def read(self, name: str) -> str:
        node = self._nodes[name]
        return f'"{node.map("notes").get("who-was-here")}", visits: {node.counter("visits").value}'

    async def wait_converged(self) -> float:
        """Heals the partition and returns the seconds until all replicas have converged."""
        began_s = time.monotonic()
        for sockets in self._sockets.values():
            sockets.blocked.clear()
        await self._until(lambda: len({self.read(name) for name in self._names}) == 1)
        return time.monotonic() - began_s

    async def _until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(CONVERGED_S):
            while True:
                if condition():
                    return
                await asyncio.sleep(0.01)
