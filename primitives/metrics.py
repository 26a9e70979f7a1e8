"""Locks, limits, breakers and balancers in the metrics of an application that uses prometheus_client.

    from quorate.primitives.metrics import export

    export()

Names are often made of keys ("invoice/42"), and each would be a series of its own for ever. So the label is the part before the
first "/".
"""

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram

from quorate.primitives.backends import waiter
from quorate.primitives.backends.interface import LockHandle, LockRequest
from quorate.primitives.balancing import balancer
from quorate.primitives.balancing.balancer import BalancerEvent
from quorate.primitives.ratelimit import limiter
from quorate.primitives.resilience import breaker
from quorate.primitives.resilience.breaker import State

BUCKETS_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100)


class LockMetrics:
    """`quorate_lock_wait_seconds`: from the wish to be in until that is so, or given up. `quorate_locks_lost_total`: those that were lost
    while they were held. Both by kind ("lock", "semaphore", "election") and name."""

    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("kind", "name")
        self._waits = Histogram(
            "quorate_lock_wait_seconds", "time until a lock was taken or given up", labels, registry=registry, buckets=BUCKETS_S
        )
        self._losses = Counter("quorate_locks_lost", "locks that were lost while they were held", labels, registry=registry)

    def waited(self, wanted: LockRequest, seconds: float, hold: LockHandle | None) -> None:
        """`hold`: None if it was given up."""
        labels = wanted.kind, wanted.name.partition("/")[0]
        self._waits.labels(*labels).observe(seconds)
        if hold is not None:
            hold.on_lost.append(self._losses.labels(*labels).inc)


class LimitMetrics:
    """`quorate_limit_refused_total`, and `quorate_limit_wait_seconds`: until those that had to wait were let through, or gave up. Both by
    name, never by key."""

    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("name",)
        self._refusals = Counter("quorate_limit_refused", "what limiters refused, or had wait", labels, registry=registry)
        self._waits = Histogram("quorate_limit_wait_seconds", "time until a turn came", labels, registry=registry, buckets=BUCKETS_S)

    def refused(self, name: str) -> None:
        self._refusals.labels(name.partition("/")[0]).inc()

    def waited(self, name: str, seconds: float) -> None:
        self._waits.labels(name.partition("/")[0]).observe(seconds)


class BreakerMetrics:
    """`quorate_breaker_changes_total`, by name and the state that it went to, and `quorate_breaker_refused_total`, by name."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._changes = Counter("quorate_breaker_changes", "changes of breakers, by their new state", ("name", "state"), registry=registry)
        self._refusals = Counter("quorate_breaker_refused", "calls that breakers did not let through", ("name",), registry=registry)

    def changed(self, name: str, state: State) -> None:
        self._changes.labels(name.partition("/")[0], state).inc()

    def refused(self, name: str) -> None:
        self._refusals.labels(name.partition("/")[0]).inc()


class BalancerMetrics:
    """`quorate_balancer_events_total`, by name and event: "Ejected", "Readmitted", "Panicking", "PanicEnded"."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._events = Counter("quorate_balancer_events", "events of balancers", ("name", "event"), registry=registry)

    def told(self, name: str, event: BalancerEvent) -> None:
        self._events.labels(name.partition("/")[0], type(event).__name__).inc()


def export(registry: CollectorRegistry = REGISTRY) -> None:
    """Count all locks, semaphores, elections, limiters, breakers and balancers of this process from now on."""
    waiter.observer = LockMetrics(registry)
    limiter.observer = LimitMetrics(registry)
    breaker.observer = BreakerMetrics(registry)
    balancer.observer = BalancerMetrics(registry)
