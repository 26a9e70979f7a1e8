"""What the clients of a chaos run do, and what their history must satisfy: the interface, and what workloads have in common whose clients
are tasks of this process. The keys' workload is in load.py.

A service names its own in `workloads()`; `quorate chaos run SCENARIO --workload NAME` and `quorate compare --workload NAME` run one.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from random import Random
from typing import ClassVar, Protocol

from quorate.cluster.local.directory import Settings
from quorate.testkit.chaos.checks.verdict import ACKNOWLEDGED_MIN
from quorate.testkit.chaos.record import FaultBand
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.meter import Meter
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.closed_loop import Driver


class Clock(Protocol):
    def now_ns(self) -> int:
        """Since the run's start."""


class Workload(ABC):
    """The clients of one run. They work between `start` and `stop`, as often as one likes, and are closed with the `async with` block."""

    models: ClassVar[Sequence[str]]
    """Checkers of `quorate verify` for the history that the clients record, the first one named in its head."""
    settings: ClassVar[Settings] = {}
    """What the cluster's nodes need for it: a group with the service's state machine, say."""
    acknowledged_min: ClassVar[int] = ACKNOWLEDGED_MIN
    """Operations before, during and after the faults: with fewer the run is inconclusive."""
    scenario: ClassVar[str] = ""
    """The file of the scenario that is run where none is named; empty: one must be named."""

    @classmethod
    def facts(cls) -> Mapping[str, object]:
        """What the checkers need to know beside the operations, such as initial values."""
        return {}

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        """`addresses`: where clients reach each node."""
        self.meter = Meter()
        """Called for every operation when it returns."""
        self._load = load
        self._addresses = dict(addresses)
        self._recorder = recorder
        self._clock = clock
        self._seed = seed

    @abstractmethod
    async def __aenter__(self) -> "Workload":
        """Connect."""

    @abstractmethod
    async def __aexit__(self, *_: object) -> None: ...

    @abstractmethod
    def start(self) -> None:
        """Begin, or continue."""

    @abstractmethod
    async def stop(self) -> None:
        """No more calls; what is under way is waited for, as long as it may take."""

    @abstractmethod
    def check(self) -> None:
        """Raises what ended a client, if anything did: a history that misses operations is not evidence."""

    @abstractmethod
    async def read_back(self, name: str, timeout_s: float) -> None:
        """Everything once, recorded, at that node, after the faults. QuorateError if it does not answer."""

    async def disturb(self, duration_s: float, report_progress: Callable[[str], None]) -> None:  # noqa: B027  # most have none
        """Faults of what the workload itself has brought, beside those of the nodes. When it returns, or is cancelled, they have ended."""

    @property
    def bands(self) -> Sequence[FaultBand]:
        """Those faults. Their ids differ from numbers, which the scenario's have."""
        return ()

    def verdicts(self) -> Sequence[Verdict]:
        """What the clients found themselves, besides the checkers."""
        return ()


class ClientTasks(Workload):
    """Its clients are tasks, each of which waits for the answer to one request before it sends the next."""

    patience_s: ClassVar[float | None] = 2.0
    """`stop` waits so long for answers, in addition to an operation's own timeout, because a process may have been paused. Then it cancels
    the clients. None: it waits as long as it takes."""

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._driver = Driver()

    @abstractmethod
    def _work(self) -> Iterator[Coroutine[object, object, None]]:
        """What the clients do, each until `turns` is over."""

    def start(self) -> None:
        self._driver.start(self._work())

    async def stop(self) -> None:
        await self._driver.stop(None if self.patience_s is None else self._load.timeout_s + self.patience_s)

    def check(self) -> None:
        self._driver.check()

    def turns(self, rng: Random) -> AsyncIterator[None]:
        """Yields once for each request of a client, no faster than the client's share of the rate."""
        return self._driver.paced(self._load.clients / self._load.rate, rng)
