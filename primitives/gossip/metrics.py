"""Exports the metrics of a gossip member through prometheus_client.

Usage:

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
        yield GaugeMetricFamily("quorate_gossip_members", "live members, including this one", len(gossip.members))
        yield GaugeMetricFamily("quorate_gossip_awareness", "local health score, from 0 (healthy) to 7", gossip.awareness)
        yield CounterMetricFamily(
            "quorate_gossip_suspicions", "suspicions of members that this node raised or received", gossip.suspicions_count
        )
        yield CounterMetricFamily("quorate_gossip_malformed", "malformed packets that were dropped", gossip.malformed_count)
        yield CounterMetricFamily("quorate_gossip_refused", "packets rejected for an unknown key or as replays", gossip.refused_count)


def export(gossip: Gossip, registry: CollectorRegistry = REGISTRY) -> None:
    """Registers the metrics of a started `Gossip`. A registry can hold the metrics of only one `Gossip`."""
    registry.register(GossipMetrics(gossip))
