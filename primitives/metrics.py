"""Exports the metrics of locks, rate limiters, circuit breakers and load balancers through prometheus_client.

Usage:

    from quorate.primitives.metrics import export
    export()

Names often contain IDs, as in "invoice/42", and each distinct name would create a permanent time series. The `name` label is therefore only
the part of the name before the first "/".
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
    """Records lock waits and losses by kind ("lock", "semaphore" or "election") and name.

    `quorate_lock_wait_seconds` is the time from a request until it succeeds or is abandoned. `quorate_locks_lost_total` counts the locks
    that were lost while they were held.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("kind", "name")
        self._waits = Histogram(
            "quorate_lock_wait_seconds",
            "time until a lock was acquired or the wait was abandoned",
            labels,
            registry=registry,
            buckets=BUCKETS_S,
        )
        self._losses = Counter("quorate_locks_lost", "locks that were lost while they were held", labels, registry=registry)

    def waited(self, wanted: LockRequest, seconds: float, hold: LockHandle | None) -> None:
        """Records a wait. `hold` is None if the lock was not acquired."""
        labels = wanted.kind, wanted.name.partition("/")[0]
        self._waits.labels(*labels).observe(seconds)
        if hold is not None:
            hold.on_lost.append(self._losses.labels(*labels).inc)


class LimitMetrics:
    """Records `quorate_limit_refused_total` and `quorate_limit_wait_seconds`, labelled by limiter name but never by key.

    The wait time is recorded only for requests that had to wait. It ends when the request is admitted or gives up.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("name",)
        self._refusals = Counter("quorate_limit_refused", "requests that rate limiters rejected or delayed", labels, registry=registry)
        self._waits = Histogram(
            "quorate_limit_wait_seconds", "time spent waiting for a rate limit", labels, registry=registry, buckets=BUCKETS_S
        )

    def refused(self, name: str) -> None:
        self._refusals.labels(name.partition("/")[0]).inc()

    def waited(self, name: str, seconds: float) -> None:
        self._waits.labels(name.partition("/")[0]).observe(seconds)


class BreakerMetrics:
    """Records `quorate_breaker_changes_total` by name and new state, and `quorate_breaker_refused_total` by name."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._changes = Counter(
            "quorate_breaker_changes", "state changes of circuit breakers, by new state", ("name", "state"), registry=registry
        )
        self._refusals = Counter("quorate_breaker_refused", "calls that circuit breakers rejected", ("name",), registry=registry)

    def changed(self, name: str, state: State) -> None:
        self._changes.labels(name.partition("/")[0], state).inc()

    def refused(self, name: str) -> None:
        self._refusals.labels(name.partition("/")[0]).inc()


class BalancerMetrics:
    """Records `quorate_balancer_events_total` by name and event: "Ejected", "Readmitted", "Panicking" or "PanicEnded"."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._events = Counter("quorate_balancer_events", "load balancer events", ("name", "event"), registry=registry)

    def record_event(self, name: str, event: BalancerEvent) -> None:
        self._events.labels(name.partition("/")[0], type(event).__name__).inc()


def export(registry: CollectorRegistry = REGISTRY) -> None:
    """Starts recording metrics for all locks, semaphores, elections, rate limiters, circuit breakers and balancers in this process."""
    waiter.observer = LockMetrics(registry)
    limiter.observer = LimitMetrics(registry)
    breaker.observer = BreakerMetrics(registry)
    balancer.observer = BalancerMetrics(registry)
