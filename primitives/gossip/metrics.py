"""A gossip in the metrics of an application that uses prometheus_client.

from quorate.primitives.gossip.metrics import export

export(gossip)
"""

from collections.abc import Iterator

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from quorate.primitives.gossip.gossip import Gossip


class GossipMetrics(Collector):
    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip

    def collect(self) -> Iterator[Metric]:
        gossip = self._gossip
        yield GaugeMetricFamily("quorate_gossip_members", "members that are there, this one too", len(gossip.members))
        yield GaugeMetricFamily("quorate_gossip_awareness", "how far this node doubts itself, 0 to 7", gossip.awareness)
        yield CounterMetricFamily(
            "quorate_gossip_suspicions", "members that this node suspected or heard suspected", gossip.suspicions_count
        )
        yield CounterMetricFamily("quorate_gossip_malformed", "packets that were none, and were dropped", gossip.malformed_count)
        yield CounterMetricFamily("quorate_gossip_refused", "packets without one of the keys, and replays", gossip.refused_count)


def export(gossip: Gossip, registry: CollectorRegistry = REGISTRY) -> None:
    """Of one gossip that has begun; a process has one."""
    registry.register(GossipMetrics(gossip))
