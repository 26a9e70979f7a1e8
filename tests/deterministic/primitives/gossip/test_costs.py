"""An idle member sends as much among 1,000 members as among 100."""

from functools import reduce
from operator import xor

import pytest

from quorate.primitives.gossip.format import encode
from quorate.protocols.gossip import GossipNode, GossipOptions
from quorate.protocols.gossip.broadcasts import BroadcastQueue
from quorate.protocols.gossip.node import Effects
from quorate.testkit.engine_simulator.gossip import GossipWorld
from tests.support.primitives.costs import CROWDS, Cost, assert_no_growth

OPTIONS = GossipOptions(sync_ms=2_000)
PERIOD_MS = 20_000
"""The interval between two full synchronisations among 1,000 members."""


def idle_cost(count: int) -> Cost:
    """Packets and bytes for each member and period, in a group whose members already know each other."""
    total = Cost()

    class CountingNode(GossipNode):
        def take(self) -> Effects:
            effects = super().take()
            total.requests += len(effects.sends)
            total.bytes += sum(len(encode(send.packet)) for send in effects.sends)
            return effects

    world = GossipWorld([f"10.0.0.1:{10_000 + number}" for number in range(count)], 1, make=CountingNode, options=OPTIONS)
    nodes = [world[name] for name in world.names]
    view = reduce(xor, (node.view for node in nodes))
    for node in nodes:  # joining one by one would take a million events
        node.members = {other.name: other.claim for other in nodes if other is not node}
        node.view, node._claims = view, BroadcastQueue()
    world.advance(PERIOD_MS)
    assert not world.reported
    return total.per(count)


@pytest.mark.full
def test_the_traffic_of_an_idle_member_does_not_grow_with_the_group() -> None:
    assert_no_growth(*map(idle_cost, CROWDS))
