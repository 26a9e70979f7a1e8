"""Tells a second process with a member's identity from a member that has restarted or reconnected.

A process has one link to each peer. If two connections with one identity both answer a ping after both were opened, they belong to two
processes. The decision does not depend on addresses or clocks, so a sound node is never taken for a clone.
"""

import asyncio

from quorate.cluster.peers.dialing import HELLO_S_MAX
from quorate.cluster.peers.hello import Hello
from quorate.cluster.storage.storage_ids import descent_of
from quorate.cluster.wire.dispatch import NOTIFICATION, pack
from quorate.cluster.wire.stream import Stream

PONG_TIMEOUT_S = HELLO_S_MAX / 2
"""How long a connected process has to show that it is alive before another process with its identity takes its place."""


def are_rivals(connected: Hello, newcomer: Hello) -> bool:
    """Returns True if two links to this node come from one data directory, or from copies of it."""
    if not (connected.history and newcomer.history) or connected.destination != newcomer.destination:
        return False
    # A successor that the cluster has already accepted does not yield to a copy from before the repair.
    is_related = not newcomer.claim and descent_of(connected.storage).original == descent_of(newcomer.storage).original
    return connected.storage == newcomer.storage or is_related


class Pings:
    """The pings that were sent on one connection."""

    def __init__(self) -> None:
        self._count = 0
        self._waiting: dict[int, asyncio.Future[bool]] = {}
        self.round_trip_s = 0.0
        """The result of the latest `measure` that was answered."""

    def measure(self, stream: Stream) -> None:
        """Sends a ping whose number is the negative time, so that its answer needs no record however late it is."""
        stream.send(pack((NOTIFICATION, "ping", (-round(asyncio.get_running_loop().time() * 1000),))))

    async def is_alive(self, stream: Stream) -> bool:
        """Returns True if the process at the other end responds to a new ping."""
        if not stream.is_open:
            return False
        self._count += 1
        pong = self._waiting[self._count] = asyncio.get_running_loop().create_future()
        stream.send(pack((NOTIFICATION, "ping", (self._count,))))
        await asyncio.wait([pong], timeout=PONG_TIMEOUT_S)
        return pong.done() and pong.result()

    def on_pong(self, number: int) -> None:
        if (pong := self._waiting.pop(number, None)) is not None:
            pong.set_result(True)
        elif number < 0:
            self.round_trip_s = max(0.0, asyncio.get_running_loop().time() + number / 1000)

    def on_closed(self) -> None:
        while self._waiting:
            self._waiting.popitem()[1].set_result(False)
