"""Injects faults into a live cluster, ends them, and heals the cluster."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from types import TracebackType

from quorate.clock import BootClock, monotonic
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.local import NotReady
from quorate.cluster.targets import Capability, Target
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.testkit.chaos.faults.devices import DeviceInjector, DeviceState, NodeFaults
from quorate.testkit.chaos.faults.healing import Healer, HealResult
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish_in_thread
from quorate.testkit.chaos.faults.kinds import (
    DamageSnapshot,
    DeviceFault,
    Fault,
    ForcePromotion,
    LinkFault,
    Names,
    NodeFault,
    NotAFault,
    ProcessFault,
    Restart,
    Transfer,
)
from quorate.testkit.chaos.faults.leadership import LeadershipInjector
from quorate.testkit.chaos.faults.ledger import PROXY_DOWN, FaultLedger, places_of
from quorate.testkit.chaos.faults.links import LinkInjector, LinkView, ProxyClient
from quorate.testkit.chaos.faults.members import MemberInjector
from quorate.testkit.chaos.faults.observer import POLL_S, FaultObserver
from quorate.testkit.chaos.faults.processes import ProcessInjector
from quorate.testkit.chaos.faults.requirements import check_possible
from quorate.testkit.chaos.faults.vocabulary import nodes_in
from quorate.testkit.proxy.api.payloads import TTL_S_MAX
from quorate.testkit.proxy.selectors import Selection
from quorate.waits import waiting_for

TTL_S = 30.0
LEADER_S = 10.0
"""How long to wait for a leader. After this time, the cluster is assumed to be unable to elect one."""
LEADER_SELECTORS = ("leader", "follower", "one-follower")
"""The selectors that can be resolved only while there is a leader."""


@dataclass(slots=True)
class NodeView:
    """The current state of one node."""

    process: str
    """The state of the process: running, paused, down or unknown."""
    status: NodeStatus | None
    """The node's status, or None if it is not responding."""
    devices: DeviceState | None
    """The state of the disk and clock, or None if the node is not responding or has fault injection disabled."""


@dataclass(slots=True)
class ClusterView:
    """A view of the whole cluster's current state."""

    nodes: dict[str, NodeView]
    links: dict[str, LinkView] = field(default_factory=dict)
    """The state of each link. It is empty if there is no proxy."""
    transactions: dict[str, float] = field(default_factory=dict)
    """The seconds remaining for each active link fault, keyed by its ID."""
    has_proxy: bool = False
    proxy_error: str = ""
    """The error that prevented reading the state of the links."""
    member_faults: list[str] = field(default_factory=list)
    """The active faults that remove a node or damage its data, such as `roll-back-disk n2`."""


class FaultInjector:
    """Injects faults into a running cluster, ends them, and heals the cluster.

    Use it as an async context manager. Leaving the block closes the connection to the proxy but does not heal the cluster.

    Selectors such as `leader`, `minority` and `random` are resolved once, when the fault begins. Most faults expire after their TTL. Faults
    that need an action to end them, such as `kill`, `full-disk` and `remove`, last until `end` or `heal` is called. For those faults,
    `Injection.ends_itself` is false.

    Args:
        cluster: A `LocalCluster`, `ComposeCluster` or `RemoteCluster`. A fault that needs a `Capability` that it lacks is refused.

    Example:
        ```python
        async with FaultInjector(cluster) as injector:
            injection = await injector.begin(parse("isolate leader"), ttl_s=20, seed=7)
            print(injection.nodes)  # ("n2",)
            await injector.end(injection)
            print(injection.touched)  # {"frames dropped": 812, "frames held": 0}
            result = await injector.heal()
            assert result.healed, result.problems
        ```
    """

    def __init__(self, cluster: Target) -> None:
        self._cluster = cluster
        self._proxy = ProxyClient(cluster.proxy_address) if cluster.proxy_address else None
        self._node_faults = NodeFaults(cluster)
        self._processes = ProcessInjector(cluster, self._node_faults)
        self._devices = DeviceInjector(cluster, self._node_faults)
        self._members = MemberInjector(cluster) if cluster.has(Capability.MEMBERS) else None
        self._links = LinkInjector(self._proxy) if self._proxy is not None else None
        self._token = secrets.token_hex(2)
        self._numbers = count(1)
        self._clock = BootClock()
        self.ongoing: dict[str, Injection] = {}
        """The faults that this injector has started and not yet ended, keyed by ID, oldest first."""
        self.attempted: list[Injection] = []
        """All faults that this injector has started, including those that reached only some of their nodes."""
        self.unended: list[Injection] = []
        """The faults that could not be ended. Their effects might still be present in the cluster."""
        self._ledger = FaultLedger(self.attempted)
        self._observer = FaultObserver(cluster, self._proxy, self._ledger.record)
        self._is_watching = False

    async def __aenter__(self) -> FaultInjector:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._observer.close()
        if self._proxy is not None:
            await self._proxy.__aexit__(kind, error, trace)

    @asynccontextmanager
    async def watching(self, report: Callable[[str], None]) -> AsyncIterator[None]:
        """Observes the cluster's faults five times a second for the duration of an `async with` block.

        Args:
            report: A function that receives a sentence for each *foreign* fault, which is one that this injector did not start, and for
                each of this injector's faults that something else ends early. Faults that are already active are reported on entry.
        """
        self._ledger.report = report
        places = self._observer.places
        await self._observer.observe(places)
        tasks = [asyncio.create_task(self._observer.poll(place)) for place in places]
        self._is_watching = True
        try:
            yield
        finally:
            self._is_watching = False
            for task in tasks:
                task.cancel()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result

    async def _foreign_faults(self) -> list[str]:
        """Describes the active faults that belong to others. A dead proxy is not one of them, because every fault needs it."""
        await self._observer.observe(self._observer.places)
        return [each.text for each in self._ledger.active_foreign if each.kind != PROXY_DOWN]

    async def check(self, fault: Fault) -> None:
        """Checks that a fault is possible on this cluster, without injecting it.

        Args:
            fault: The fault, as returned by `parse`.

        Raises:
            BadRequest: The fault names an unknown node, or it needs something that the cluster lacks, such as a fault proxy.
        """
        await finish_in_thread(check_possible, self._cluster, [fault])

    async def begin(
        self, fault: Fault, *, ttl_s: float = TTL_S, seed: int = 0, before: Callable[[Injection], None] = lambda injection: None
    ) -> Injection:
        """Injects a fault and returns once it is in effect.

        If the fault cannot be started on all of its nodes, it is undone on the others and the error is raised. The faults `restart`,
        `transfer`, `damage-snapshot` and `promote-by-hand` have already ended when this method returns.

        Args:
            fault: The fault, as returned by `parse`.
            ttl_s: The time in seconds after which the fault expires, if it is one that ends automatically.
            seed: The seed for resolving selectors such as `random` and for the fault's own random choices.
            before: A function that is called with the injection before anything is changed. The nodes of a node fault are resolved by then.

        Returns:
            The injection, which can be passed to `end`.

        Raises:
            BadRequest: The fault or its TTL is invalid, or the fault is impossible on this cluster.
            Unavailable: A node or the proxy is not responding, or the fault needs a leader and none was elected in time.
        """
        check_possible(self._cluster, [fault], asks_nodes=False)
        if not 0 < ttl_s <= TTL_S_MAX:
            raise NotAFault(f"{fault.verb}: the TTL must be more than 0 s and at most {TTL_S_MAX:g} s, got {ttl_s:g} s")
        injection = Injection(f"{fault.verb}-{self._token}-{next(self._numbers)}", fault, seed, ttl_s, (), self._clock.now_ns())
        if isinstance(fault, NodeFault):
            injection.nodes = await self._resolve(fault.nodes, seed)
            if fault.nodes and not injection.nodes:
                raise NotAFault(f"{fault.verb}: no node in this cluster matches {','.join(fault.nodes)!r}")
            if not isinstance(fault, DeviceFault):
                await self._save_device_effects(injection.nodes)
        elif any(name in LEADER_SELECTORS for name in nodes_in(fault)):
            await self._leader()
        self.ongoing[injection.id] = injection
        self.attempted.append(injection)
        try:
            before(injection)
            await self._injector_of(fault).begin(injection)
        except BaseException:
            await self._undo(injection)
            raise
        injection.began_ns = self._clock.now_ns()
        if isinstance(fault, (Restart, Transfer, ForcePromotion, DamageSnapshot)):
            await self.end(injection)
        else:
            self._ledger.expect(injection)
        return injection

    async def _save_device_effects(self, names: tuple[str, ...]) -> None:
        for other in [each for each in self.ongoing.values() if isinstance(each.fault, DeviceFault)]:
            for name in set(other.nodes).intersection(names):
                await self._devices.save_effects(other, name)

    def _injector_of(self, fault: Fault) -> Injector:
        if isinstance(fault, LinkFault):
            assert self._links is not None, fault
            return self._links
        if isinstance(fault, ProcessFault):
            return self._processes
        if isinstance(fault, DeviceFault):
            return self._devices
        if isinstance(fault, Transfer | ForcePromotion):
            return LeadershipInjector(self._cluster)
        assert self._members is not None, fault
        return self._members

    async def _undo(self, injection: Injection) -> None:
        try:
            await self.end(injection)
        except QuorateError as error:
            injection.notes.append(f"could not be undone: {error.message}")

    async def _wait_until_over(self, injection: Injection) -> None:
        """Waits until a fault expires, or until another process ends it. The caller must still call `end`."""
        deadline, was_active = monotonic() + injection.ttl_s, False
        while True:
            await self._observer.observe(places_of(injection))
            if injection.was_cut_short and not self._ledger.is_expected(injection):
                break
            if (left_s := deadline - monotonic()) <= 0:
                return
            was_active = True
            await asyncio.sleep(min(POLL_S, left_s))
        injection.notes.append("Another command ended the fault early.")
        # Restoring the nodes again could undo a later `quorate down`, but a healing that overlapped `begin` may have missed some changes.
        if was_active:
            injection.restore.clear()

    async def take_over(self, injection: Injection) -> None:
        """Adopts a fault that another injector started and abandoned, so that it can be passed to this injector's `end` method.

        Args:
            injection: The fault to adopt.
        """
        self.ongoing[injection.id] = injection
        injection.ended_ns = None
        if injection not in self.attempted:
            self.attempted.append(injection)
        await self._injector_of(injection.fault).take_over(injection)

    async def end(self, injection: Injection) -> Injection:
        """Ends a fault and restores what it changed. Calling this method again for the same fault has no effect.

        Args:
            injection: An injection that was returned by `begin` or passed to `take_over`.

        Returns:
            The same injection, whose `touched` counts are now complete.

        Raises:
            QuorateError: The fault could not be ended. It is added to `unended`.
        """
        if self._is_watching and self._ledger.is_expected(injection):
            await self._observer.observe(places_of(injection))  # The fault may have ended since the last poll.
        if self.ongoing.pop(injection.id, None) is None:
            return injection
        self._ledger.release(injection)
        try:
            await self._injector_of(injection.fault).end(injection)
        except BaseException:
            self.unended.append(injection)
            raise
        finally:
            injection.ended_ns = self._clock.now_ns()
        return injection

    async def heal(self, *, own_only: bool = False) -> HealResult:
        """Ends this injector's faults, repairs everything else that is broken, and verifies that the cluster is healthy.

        Args:
            own_only: Whether to leave the faults of other injectors and programs in place. If any is active, it is listed as a problem,
                and nothing more is repaired.

        Returns:
            A report of the repairs. Its `healed` attribute is true if the cluster is healthy. Otherwise `problems` lists what is still
            broken.

        Raises:
            QuorateError: A process could not be started, or the proxy is not responding.
        """
        problems = []
        for injection in reversed(list(self.ongoing.values())):
            try:
                await self.end(injection)
            except QuorateError as error:
                problems.append(f"{injection.text}: {error.message}")
        healer = Healer(self._cluster, self._proxy, self._node_faults, self._processes, self._members)
        with waiting_for("every node and link to become healthy"):
            healed = await (healer.heal_own({each.id for each in self.attempted}, self._foreign_faults) if own_only else healer.heal_all())
        if not healed.healed:
            healed.problems += problems
        return healed

    async def status(self) -> ClusterView:
        """Returns the current state of the processes, disks, clocks and links.

        If a node or the proxy does not respond, no error is raised, and its state is omitted from the result.
        """
        statuses = await finish_in_thread(self._cluster.statuses)
        nodes: dict[str, NodeView] = {}
        for name in statuses:
            devices = None
            if statuses[name] is not None:
                try:
                    devices = await self._node_faults.state(name)
                except BadRequest, Unavailable:
                    devices = None
            nodes[name] = NodeView((await finish_in_thread(self._cluster.process, name)).state, statuses[name], devices)
        view = ClusterView(nodes, has_proxy=self._proxy is not None, member_faults=self._members.active_faults() if self._members else [])
        if self._proxy is not None:
            try:
                view.links = await self._proxy.links()
                for each in await self._proxy.faults():
                    left = each.get("ends_in_s")
                    view.transactions[str(each.get("id"))] = float(left) if isinstance(left, (int, float)) else 0.0
            except Unavailable as error:
                view.proxy_error = error.message
        return view

    async def _resolve(self, names: Names, seed: int) -> Names:
        leader = await self._leader() if any(name in LEADER_SELECTORS for name in names) else None
        selection = Selection(self._cluster.names, (), seed, leader)
        return tuple(dict.fromkeys(node for name in names for node in selection.nodes(name)))

    async def _leader(self) -> str:
        try:
            return await finish_in_thread(self._cluster.wait_leader, timeout_s=LEADER_S)
        except NotReady:
            raise Unavailable(f"no leader was elected within {LEADER_S:g} s; specify the nodes by name, or heal the cluster") from None
