"""For cap.py: a gossip node beside each node of the cluster, and the same partition between them.

The nodes are real, on UDP and TCP, in this process. The fault proxy passes TCP alone, so the partition is made where a node gives packets
to its sockets: what is for the other side is dropped.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from quorate import Gossip
from quorate.primitives.gossip.sockets import Sockets
from quorate.testkit.engine_simulator.faults.shapes import isolate

CONVERGED_S = 60.0
"""Far more than it takes."""


class CutSockets(Sockets):
    def __init__(self) -> None:
        super().__init__()
        self.beyond: set[str] = set()
        """Addresses on the other side."""

    def send(self, to: str, data: bytes, *, is_stream: bool) -> None:
        if to not in self.beyond:
            super().send(to, data, is_stream=is_stream)


class Copies:
    """Of one key and one counter, at each of these nodes."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._sockets = {name: CutSockets() for name in names}
        self._nodes: dict[str, Gossip] = {}
        self._leaving = AsyncExitStack()

    async def __aenter__(self) -> "Copies":
        for name in self._names:
            join = [node.address for node in self._nodes.values()]
            node = Gossip(name, listen="127.0.0.1:0", join=join, network=self._sockets[name])
            self._nodes[name] = await self._leaving.enter_async_context(node)
        await self._until(lambda: all(len(node.members) == len(self._names) for node in self._nodes.values()))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leaving.aclose()

    def cut_off(self, victim: str) -> None:
        for source, destination in isolate(self._names, victim):
            self._sockets[source].beyond.add(self._nodes[destination].address)

    def write(self, name: str, value: str) -> str:
        """At this node; what it answers."""
        self._nodes[name].map("notes")["who-was-here"] = value
        self._nodes[name].counter("visits").add(1)
        return "done"

    def read(self, name: str) -> str:
        node = self._nodes[name]
        return f'"{node.map("notes").get("who-was-here")}", visits: {node.counter("visits").value}'

    async def reunite(self) -> float:
        """End the cut. Seconds until all copies are equal."""
        began_s = time.monotonic()
        for sockets in self._sockets.values():
            sockets.beyond.clear()
        await self._until(lambda: len({self.read(name) for name in self._names}) == 1)
        return time.monotonic() - began_s

    async def _until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(CONVERGED_S):
            while True:
                if condition():
                    return
                await asyncio.sleep(0.01)
