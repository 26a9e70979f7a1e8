"""The instances of a service, and the state that a balancer keeps for each instance."""

from dataclasses import dataclass
from typing import cast

from quorate.inputs.arguments import require


@dataclass(frozen=True, slots=True)
class Instance:
    """One of the interchangeable servers of a service. `str(instance)` returns its address."""

    address: str
    """The address, usually in the form "host:port"."""
    weight: float = 1
    """The relative load balancing weight."""
    zone: str = ""
    """The zone in which the instance runs, or an empty string."""
    tags: tuple[str, ...] = ()
    """The tags by which clients can select the instance."""

    def __post_init__(self) -> None:
        require(not isinstance(cast(object, self.tags), str), "tags", 'a tuple of strings, such as ("v2",)', self.tags)

    def __str__(self) -> str:
        return self.address


class Member:
    """The state of one instance in a balancer."""

    __slots__ = (
        "cost_at_ns",
        "cost_ns",
        "ejected_until_ns",
        "ejection_count",
        "failure_count",
        "in_flight",
        "instance",
        "is_healthy",
        "warm_at_ns",
    )

    def __init__(self) -> None:
        self.in_flight = 0
        self.cost_ns, self.cost_at_ns = 0.0, 0
        """The peak EWMA (exponentially weighted moving average) of the latency, and the time at which it was last updated."""

    def begin(self, instance: Instance, warm_at_ns: int, *, is_healthy: bool) -> None:
        """Resets the state when the instance is added to the balancer. The in-flight count is kept, because a re-added instance may still
        have unfinished calls.
        """
        self.instance = instance
        self.is_healthy = is_healthy
        """The result of the latest health check."""
        self.failure_count = 0
        """The number of consecutive failures."""
        self.ejection_count = 0
        """The number of ejections since the last success."""
        self.ejected_until_ns = 0
        self.warm_at_ns = warm_at_ns
        """The time at which the slow start ends."""

    @property
    def is_available(self) -> bool:
        return self.is_healthy and not self.ejected_until_ns

    @property
    def load(self) -> float:
        return self.in_flight / self.instance.weight

    @property
    def next_load(self) -> float:
        """The load with one more call."""
        return (self.in_flight + 1) / self.instance.weight
