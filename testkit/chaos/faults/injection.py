"""One fault injected into a live cluster, from its beginning to its end, and the base of what injects each category of faults."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import ParamSpec, TypeVar

from quorate.testkit.chaos.faults.kinds import Fault, Mix, NodeFault
from quorate.testkit.chaos.faults.vocabulary import NODE_SELECTORS, nodes_in

P = ParamSpec("P")
T = TypeVar("T")

PROXY_COUNTERS = {
    "delivered": "frames delayed",
    "dropped": "frames dropped",
    "held": "frames held",
    "duplicated": "frames duplicated",
    "inverted": "frames overtaken",
    "corrupted": "frames damaged",
    "torn": "frames torn",
    "sliced": "frames sliced",
    "closes": "connections closed",
    "resets": "connections reset",
}
"""The counters of the proxy, by the names that `Injection.touched` has for them."""


@dataclass(slots=True, eq=False)
class Injection:
    """One fault on a live cluster. Times are those of BootClock, in ns."""

    id: str
    fault: Fault
    seed: int
    ttl_s: float
    nodes: tuple[str, ...]
    """The nodes that it hits. Of a fault of links: the nodes at an end of every link, or all ends if there is no such node."""
    began_ns: int
    """When it was in effect everywhere."""
    links: tuple[str, ...] = ()
    took_over: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """By the id of an older fault: the links on which this one acts in its place."""
    ended_ns: int | None = None
    touched: dict[str, int] = field(default_factory=dict)
    """What it did, complete after its end: {"frames dropped": 812}, {"processes": 1}."""
    restore: list[str] = field(default_factory=list)
    """The nodes on which it began or tried to begin, and which its end restores."""
    notes: list[str] = field(default_factory=list)
    """What else was observed, as sentences."""
    attempted_ns: int = field(init=False)
    """From here on it may have had an effect."""

    def __post_init__(self) -> None:
        self.attempted_ns = self.began_ns

    def __repr__(self) -> str:
        return f"<Injection {self.id} {self.text}>"

    @property
    def text(self) -> str:
        """The fault as typed, with the nodes that a selector stood for: "isolate leader (n2)"."""
        is_explicit = all(name not in NODE_SELECTORS or name == "*" for name in nodes_in(self.fault))
        return str(self.fault) if is_explicit else f"{self.fault} ({', '.join(self.nodes)})"

    @property
    def had_no_effect(self) -> bool:
        """After its end: it, or one part of a mix, did nothing."""
        if isinstance(self.fault, Mix):
            return any(not any(self.touched.get(PROXY_COUNTERS[name], 0) for name in part.counters) for part in self.fault.parts)
        return not any(self.touched.values())

    def add(self, what: str, count: int) -> None:
        self.touched[what] = self.touched.get(what, 0) + count

    @property
    def ends_itself(self) -> bool:
        """The proxy or the node ends it when its time is over."""
        return self.fault.ends_itself if isinstance(self.fault, NodeFault) else True


class Injector:
    """Base of what injects one category of faults. `end` also restores what a failed or cancelled `begin` had changed."""

    async def begin(self, injection: Injection) -> None:
        raise NotImplementedError

    async def end(self, injection: Injection) -> None:
        raise NotImplementedError

    async def take_over(self, injection: Injection) -> None:
        """Prepare to end a fault that another process began."""


async def finish(work: Coroutine[object, object, T]) -> T:
    """Await work to its end even if this task is cancelled meanwhile: only then it is known what has to be undone."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise


async def finish_in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """The same for blocking work."""
    return await finish(asyncio.to_thread(work, *args, **kwargs))
