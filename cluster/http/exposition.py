"""Renders metric samples in the Prometheus text format.

Metrics are stored as plain integers on the objects that update them. The integers are read only during a scrape, so exporting them adds no
cost to the hot path.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from quorate.cluster.http.samples import Distribution, Sample

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
FAMILIES = {"counter": CounterMetricFamily, "gauge": GaugeMetricFamily, "histogram": HistogramMetricFamily}


class _Samples(Collector):
    """Converts a node's samples into Prometheus metric families during a scrape."""

    def __init__(self, samples: Iterable[Sample]) -> None:
        self._samples = samples

    def collect(self) -> Iterator[Metric]:
        families: dict[str, Metric] = {}
        for name, kind, text, labels, value in self._samples:
            family = families.get(name)
            if family is None:
                family = families[name] = FAMILIES[kind](name, text, labels=tuple(labels))
            if isinstance(value, Distribution):
                assert isinstance(family, HistogramMetricFamily), family
                bounds = [*map(floatToGoString, value.bounds), "+Inf"]
                family.add_metric(tuple(labels.values()), list(zip(bounds, accumulate(value.counts), strict=True)), value.sum)
            else:
                assert isinstance(family, CounterMetricFamily | GaugeMetricFamily), family
                family.add_metric(tuple(labels.values()), value)
        yield from families.values()


def exposition(samples: Iterable[Sample]) -> bytes:
    """Returns the response body for a scrape."""
    registry = CollectorRegistry()
    registry.register(_Samples(samples))
    return generate_latest(registry)
