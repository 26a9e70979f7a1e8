"""The interface of a client for Quorate's own packages. It is not part of the public API."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random

from quorate.clock import Timing
from quorate.cluster.client.scheduling import BackgroundTasks
from quorate.errors import Overloaded


@dataclass(slots=True)
class Internals:
    """What the primitives share with the client that they run on. `internals_of(client)` returns it, and it survives a reopening."""

    timing: Timing
    """The client's clock and timers."""
    rng: Random
    """The client's random generator. A forked child draws different numbers than its parent."""
    background: BackgroundTasks
    """Tasks that are cancelled when the client closes."""
    last_overload: Callable[[], Overloaded | None]
    """Returns the latest refusal that the client has retried, by which a caller that stops waiting tells a busy cluster from an outage."""
    kept: dict[object, object] = field(default_factory=dict)
    """State that other packages attach to the client, each under its own key."""
    at_close: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Clean-up functions that run for a limited time whenever the client closes while the cluster is reachable."""
