"""The instances of a service, and what a balancer knows of each."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Instance:
    """One of several servers that do the same. As text it is its address."""

    address: str
    weight: float = 1
    zone: str = ""
    tags: tuple[str, ...] = ()

    def __str__(self) -> str:
        return self.address


class Member:
    """An instance in a balancer."""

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
        """Of peak EWMA: how long calls take, and when that was measured."""

    def begin(self, instance: Instance, warm_at_ns: int, *, is_healthy: bool) -> None:
        """It is added, perhaps again: calls of the time before may still be in flight."""
        self.instance = instance
        self.is_healthy = is_healthy
        """As health checks say."""
        self.failure_count = 0
        """In a row."""
        self.ejection_count = 0
        """Since the last success."""
        self.ejected_until_ns = 0
        self.warm_at_ns = warm_at_ns
        """The end of its slow start."""

    @property
    def is_available(self) -> bool:
        return self.is_healthy and not self.ejected_until_ns

    @property
    def load(self) -> float:
        return self.in_flight / self.instance.weight
