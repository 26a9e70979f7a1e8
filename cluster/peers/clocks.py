"""Compares this node's wall clock with those of its peers, and raises an alarm if they disagree.

A node sends ["clock", [its time]], and the peer answers with ["clock", [that time, its own time]]. The peer has read its clock between the
question and the arrival of the answer, which bounds the offset from both sides (Cristian's algorithm). A delay or a pause only widens the
bounds, so the alarm changes only when both bounds agree.

The exchange also probes the link in both directions. Two followers have no other requests that would reveal a silent fault between them.
"""

import asyncio
from collections.abc import Callable

from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.wire.dispatch import NOTIFICATION, pack
from quorate.errors import ProtocolError
from quorate.protocols.core import NodeId

INTERVAL_S = 2.0
"""The interval between comparisons, each of which costs two small frames for each peer."""
RAISE_MS, CLEAR_MS = 1_000, 800
"""The offsets above which the alarm is raised and below which it is cleared. Synchronized clocks are much closer than this."""


def offset_bounds(asked_ms: int, peer_ms: int, now_ms: int) -> tuple[int, int]:
    """Returns the least and the most by which a peer's clock can be ahead."""
    return peer_ms - now_ms, peer_ms - asked_ms


class ClockComparison:
    """Maintains one CLOCK_SKEW alarm for each connected peer whose clock differs."""

    def __init__(self, network: PeerNetwork, alarms: Alarms, unix_ms: Callable[[], int]) -> None:
        self._network = network
        self._alarms = alarms
        self._unix_ms = unix_ms
        self._compared: dict[NodeId, None] = {}
        network.on_clock = self._on_clock

    async def keep_comparing(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            peers = dict.fromkeys(self._network.hellos())
            for peer in self._compared:
                if peer not in peers:
                    self._alarms.clear(AlarmKind.CLOCK_SKEW, subject=peer)
            self._compared = peers
            for peer in peers:
                if link := self._network.links.get(peer):
                    link.unanswered_count += 1
                self._send(peer, self._unix_ms())

    def _send(self, peer: NodeId, *times: int) -> None:
        if self._network.is_up(peer):
            self._network.links[peer].send(pack((NOTIFICATION, "clock", times)))

    def _on_clock(self, peer: NodeId, times: list[object]) -> None:
        match times:
            case [int(asked_ms)]:
                self._send(peer, asked_ms, self._unix_ms())
            case [int(asked_ms), int(peer_ms)]:
                if link := self._network.links.get(peer):
                    link.unanswered_count = 0
                if peer in self._compared:
                    self._judge(peer, *offset_bounds(asked_ms, peer_ms, self._unix_ms()))
            case _:
                raise ProtocolError(f"a clock frame must contain one or two times, got {times!r:.100}")

    def _judge(self, peer: NodeId, least_ms: int, most_ms: int) -> None:
        if (skew_ms := max(least_ms, -most_ms)) > RAISE_MS:
            text = (
                f"The clock of {peer} is at least {skew_ms / 1000:.1f} s {'ahead of' if skew_ms == least_ms else 'behind'} the clock of "
                f"{self._network.identity.node}. Check the time synchronization of both machines."
            )
            self._alarms.set(AlarmKind.CLOCK_SKEW, text, subject=peer)
        elif max(most_ms, -least_ms) < CLEAR_MS:
            self._alarms.clear(AlarmKind.CLOCK_SKEW, subject=peer)
