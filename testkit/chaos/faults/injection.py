"""Defines the record of one injected fault and the base class of the injectors for each fault category."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field

from quorate.tasks import wait_until_done
from quorate.testkit.chaos.faults.kinds import Fault, Mix, NodeFault
from quorate.testkit.chaos.faults.vocabulary import NODE_SELECTORS, nodes_in

PROXY_COUNTERS = {
    "delayed": "frames delayed",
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
"""Maps the effects that the proxy counts to their names in `Injection.touched`."""


@dataclass(frozen=True, slots=True)
class EarlyEnd:
    """The end of a fault before its injector ended it."""

    last_seen_ns: int
    gone_ns: int
    """When the fault was first seen to have ended."""
    cause: str
    """A clause such as "it expired"."""
    is_interference: bool = False
    """True unless the fault expired, or another fault of the same injector ended it."""


@dataclass(slots=True, eq=False)
class Injection:
    """One fault that was injected into a live cluster, as returned by `FaultInjector.begin`.

    Times are in nanoseconds on the monotonic boot clock.
    """

    id: str
    """The unique ID of the injection."""
    fault: Fault
    """The fault that was injected."""
    seed: int
    """The seed that is used to resolve node selectors and to make the fault's random choices."""
    ttl_s: float
    """The time in seconds after which the fault expires, if `ends_itself` is true."""
    nodes: tuple[str, ...]
    """The affected nodes. For a link fault, these are the nodes that are an endpoint of every affected link. If there is no such node, all
    endpoints of the affected links are listed.
    """
    began_ns: int
    """The time by which the fault had taken effect on all of its nodes and links."""
    links: tuple[str, ...] = ()
    """The affected links, such as `n1>n2`. It is empty for a node fault."""
    took_over: Mapping[str, tuple[str, ...]] = frozendict()
    """The links on which this fault replaced an older fault, keyed by the ID of the older fault."""
    ended_ns: int | None = None
    """The time at which `FaultInjector.end` finished with the fault, or None until then."""
    touched: dict[str, int] = field(default_factory=dict)
    """Counts of the fault's effects, such as `{"frames dropped": 812}` or `{"processes": 1}`. They are complete once the fault
    has ended.
    """
    restore: list[str] = field(default_factory=list)
    """The nodes that must be restored when the fault ends. They include every node on which injection was attempted."""
    notes: list[str] = field(default_factory=list)
    """Additional observations, as human-readable messages."""
    early_ends: dict[str, EarlyEnd] = field(default_factory=dict, init=False)
    """The early ends that were observed, keyed by node. The key is empty for a link or member fault, which ends as a whole.

    :meta private:
    """
    attempted_ns: int = field(init=False)
    """The earliest time at which the fault may have had an effect."""

    def __post_init__(self) -> None:
        self.attempted_ns = self.began_ns

    def __repr__(self) -> str:
        return f"<Injection {self.id} {self.text}>"

    @property
    def text(self) -> str:
        """The fault in command-line syntax, followed by the nodes that its selectors resolved to, such as `isolate leader (n2)`."""
        is_explicit = all(name not in NODE_SELECTORS or name == "*" for name in nodes_in(self.fault))
        return str(self.fault) if is_explicit else f"{self.fault} ({', '.join(self.nodes)})"

    @property
    def had_no_effect(self) -> bool:
        """True if the fault had no effect. For several faults joined by `+`, it is true if any of them had no effect. The value is
        meaningful only after the fault has ended.
        """
        if isinstance(self.fault, Mix):
            return any(not any(self.touched.get(PROXY_COUNTERS[name], 0) for name in part.counters) for part in self.fault.parts)
        return not any(self.touched.values())

    @property
    def was_cut_short(self) -> bool:
        """True if `FaultInjector.watching` saw that something else ended the fault early, on all or some of its nodes."""
        return any(end.is_interference for end in self.early_ends.values())

    def add(self, what: str, count: int) -> None:
        """Adds `count` to the counter `touched[what]`.

        :meta private:
        """
        self.touched[what] = self.touched.get(what, 0) + count

    def _add_effects(self, effects: object, names: Mapping[str, str]) -> None:
        """Adds the effects that the proxy or a node has counted for this fault. `names` maps those of interest to keys of `touched`."""
        assert isinstance(effects, dict), effects
        for name, what in names.items():
            self.add(what, effects.get(name, 0))

    @property
    def ends_itself(self) -> bool:
        """True if the proxy or the node ends the fault automatically when its TTL expires."""
        return self.fault.ends_itself if isinstance(self.fault, NodeFault) else True


class Injector:
    """The base class of the injectors for each fault category. `end` also undoes the changes of a failed or cancelled `begin`."""

    async def begin(self, injection: Injection) -> None:
        raise NotImplementedError

    async def end(self, injection: Injection) -> None:
        raise NotImplementedError

    async def take_over(self, injection: Injection) -> None:
        """Prepares to end a fault that another process started."""


async def finish[T](work: Coroutine[object, object, T]) -> T:
    """Waits for an awaitable (`work`) to complete, even if the calling task is cancelled. The caller needs the outcome to know which
    changes to undo.
    """
    task = asyncio.ensure_future(work)
    await wait_until_done(task)
    return task.result()


async def finish_in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a blocking function in a thread, and waits for it to complete even if this task is cancelled."""
    return await finish(asyncio.to_thread(work, *args, **kwargs))
