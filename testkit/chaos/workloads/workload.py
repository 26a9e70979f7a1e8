"""Defines the workload interface and the base class for workloads whose clients are tasks in this process.

A workload specifies what the clients of a chaos run do and which models their history must satisfy. The default workload is in load.py. A
service registers its own workloads in `Service.workloads`. To run a workload, use `quorate chaos run SCENARIO --workload NAME` or `quorate
compare --workload NAME`.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from random import Random
from typing import ClassVar, Protocol

from quorate.cluster.local.directory import Settings
from quorate.testkit.chaos.checks.verdict import ACKNOWLEDGED_MIN
from quorate.testkit.chaos.record import FaultBand
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.meter import OperationMeter
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.closed_loop import LoadDriver


class Clock(Protocol):
    def now_ns(self) -> int:
        """Returns the time since the start of the run."""


class Workload(ABC):
    """The base class of workloads, which define what the clients of a chaos run do and how their history is checked.

    A chaos run enters the workload with `async with` and can call `start` and `stop` several times. A subclass sets `models` and implements
    `__aenter__`, `__aexit__`, `start`, `stop`, `check` and `read_back`. The subclass must record each operation with the recorder and add
    the operation to `meter`. To make a workload available to `quorate chaos run --workload NAME`, return its class from
    `Service.workloads`.

    Args:
        load: The load parameters of the scenario, such as `clients`, `rate` and `timeout_s`.
        addresses: The client address of each node, keyed by node name.
        recorder: The recorder for the history of the run.
        clock: A clock whose `now_ns()` returns the nanoseconds since the start of the run.
        seed: The seed of the run, from which the clients should derive their random choices.
    """

    models: ClassVar[Sequence[str]]
    """The `quorate verify` models against which the history is checked. The first one is written to the history's header."""
    settings: ClassVar[Settings] = {}
    """The node settings that the workload needs, such as a group that runs the service's state machine."""
    acknowledged_min: ClassVar[int] = ACKNOWLEDGED_MIN
    """The minimum number of acknowledged operations in each phase (before, during and after the faults). With fewer operations, the run is
    inconclusive.
    """
    scenario: ClassVar[str] = ""
    """The path of the default scenario file. If it is empty, the user must name a scenario."""
    uses_etcd_port: ClassVar[bool] = False
    """If True, the nodes serve etcd's v3 API, and `addresses` holds the addresses of that API instead of the client addresses."""
    owns_cluster: bool = True
    """False if the run did not start the cluster. The run sets this attribute right after it has constructed the workload.

    Such a cluster holds the data of other applications, which may be running. The workload must then change only its own data, must not
    compact the store, and must remove its data in `clean_up`.
    """

    @classmethod
    def facts(cls) -> Mapping[str, object]:
        """Returns metadata that the checkers need, such as initial values. It is stored under `facts` in the history's header."""
        return {}

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        self.meter = OperationMeter()
        """The meter that collects timing statistics. The workload must add each operation to the meter when the operation returns."""
        self._load = load
        self._addresses = dict(addresses)
        self._recorder = recorder
        self._clock = clock
        self._seed = seed

    @abstractmethod
    async def __aenter__(self) -> Workload:
        """Connects the clients."""

    @abstractmethod
    async def __aexit__(self, *_: object) -> None: ...

    @abstractmethod
    def start(self) -> None:
        """Starts the clients, or resumes them after `stop`."""

    @abstractmethod
    async def stop(self) -> None:
        """Stops sending new requests and waits until the operations in progress complete or time out."""

    @abstractmethod
    def check(self) -> None:
        """Raises the error that terminated a client, if there was one. Such an error must fail the run, because the client's operations
        might be missing from the history, and an incomplete history proves nothing.
        """

    @abstractmethod
    async def read_back(self, name: str, timeout_s: float) -> None:
        """Reads and records all of the workload's data through one node after the faults have been healed.

        Args:
            name: The name of the node to read from.
            timeout_s: The timeout in seconds for each read.

        Raises:
            QuorateError: The node did not respond.
        """

    async def clean_up(self) -> None:  # noqa: B027 - optional
        """Removes everything that the workload has stored in the cluster. The default implementation does nothing.

        The run calls this method once if `owns_cluster` is False, after it has healed the cluster and exited the workload. It also does so
        if the run was interrupted or `__aenter__` failed, so the method must open its own connections. The call is never cancelled, and
        must therefore return within a bounded time.

        Raises:
            QuorateError: Something could not be removed. The message names what is left.
        """

    async def inject_faults(self, duration_s: float, report_progress: Callable[[str], None]) -> None:  # noqa: B027 - optional
        """Injects faults into the workload's own components, such as databases, while the scenario's faults are active.

        All of these faults must have ended when this method returns or is cancelled. The default implementation does nothing.

        Args:
            duration_s: The length of the fault phase in seconds.
            report_progress: A function that shows a progress message to the user.
        """

    @property
    def bands(self) -> Sequence[FaultBand]:
        """The faults that `inject_faults` has injected, as intervals for the report's timeline.

        Their IDs must not be numeric, because numeric IDs are reserved for the scenario's faults.
        """
        return ()

    def verdicts(self) -> Sequence[Verdict]:
        """Returns the verdicts of any checks that the workload performs itself, in addition to the history checkers."""
        return ()


class ClientTasks(Workload):
    """A workload whose clients are asyncio tasks. Each task waits for the response to one request before it sends the next request."""

    stop_grace_s: ClassVar[float | None] = 2.0
    """The extra time that the `stop` method waits, beyond the operation timeout, before it cancels the clients.

    The extra time is needed if a process is paused. If the value is None, the method waits indefinitely.
    """

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._driver = LoadDriver()

    @abstractmethod
    def _work(self) -> Iterator[Coroutine[object, object, None]]:
        """Yields one coroutine per client. Each coroutine loops over the iterator returned by the `turns` method, and exits when that
        iterator ends.
        """

    def start(self) -> None:
        self._driver.start(self._work())

    async def stop(self) -> None:
        await self._driver.stop(None if self.stop_grace_s is None else self._load.timeout_s + self.stop_grace_s)

    def check(self) -> None:
        self._driver.check()

    def turns(self, rng: Random) -> AsyncIterator[None]:
        """Returns an async iterator that paces one client. It yields whenever the client can send its next request without exceeding its
        share of `load.rate`.
        """
        return self._driver.paced(self._load.clients / self._load.rate, rng)
