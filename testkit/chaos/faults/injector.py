"""Injects faults into a live local cluster, ends them, and heals the cluster.

    async with FaultInjector(cluster) as injector:
        injection = await injector.begin(parse("isolate leader"), ttl_s=20, seed=7)   # injection.nodes: which node that was
        ...
        await injector.end(injection)                                                 # injection.touched: {"frames dropped": 812}
        healed = await injector.heal()                                                # healed.healed, healed.problems

- Words such as leader, minority or random are resolved once, when the fault begins, and by its seed.
- A fault that cannot begin on all its nodes is taken back where it had begun, and raises.
- Every fault ends by itself when its time is over, except one that needs something done at its end, such as kill, full-disk or remove
  (`injection.ends_itself` is false): only `end` or `heal` ends it.
- `end` may be repeated. Leaving the `async with` block does not heal.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from types import TracebackType

from quorate.clock import BootClock
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.local import LocalCluster, NotReady
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.testkit.chaos.faults.devices import DeviceInjector, DeviceState, NodeFaults
from quorate.testkit.chaos.faults.healing import Healed, Healing
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish_in_thread
from quorate.testkit.chaos.faults.kinds import (
    DeviceFault,
    Fault,
    LinkFault,
    Names,
    NodeFault,
    NotAFault,
    ProcessFault,
    PromoteByHand,
    Restart,
    Transfer,
)
from quorate.testkit.chaos.faults.links import LinkInjector, LinkView, ProxyClient, control_address
from quorate.testkit.chaos.faults.members import MemberInjector
from quorate.testkit.chaos.faults.processes import ProcessInjector
from quorate.testkit.chaos.faults.vocabulary import check_nodes, nodes_in
from quorate.testkit.proxy.api.payloads import TTL_S_MAX
from quorate.testkit.proxy.selectors import Selection

TTL_S = 30.0
LEADER_S = 10.0
"""For a leader to be elected. After that, none can be."""
LEADER_SELECTORS = ("leader", "follower", "one-follower")
"""Words that can be resolved only while a node leads."""


@dataclass(slots=True)
class NodeView:
    """One node now."""

    process: str
    """running, paused or down."""
    status: NodeStatus | None
    """None: it does not answer."""
    devices: DeviceState | None
    """None: it does not answer, or its devices cannot fail."""


@dataclass(slots=True)
class ClusterView:
    """The whole cluster now."""

    nodes: dict[str, NodeView]
    links: dict[str, LinkView] = field(default_factory=dict)
    """Empty without a proxy."""
    transactions: dict[str, float] = field(default_factory=dict)
    """The active faults of links, by id: seconds until they end."""
    has_proxy: bool = False
    proxy_error: str = ""
    """Why nothing is known of the links."""


class FaultInjector:
    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        record = cluster.record
        self._proxy = ProxyClient(record.proxy.control) if record.proxy is not None else None
        self._node_faults = NodeFaults(cluster)
        self._processes = ProcessInjector(cluster, self._node_faults)
        self._devices = DeviceInjector(cluster, self._node_faults)
        self._members = MemberInjector(cluster)
        self._links = LinkInjector(self._proxy) if self._proxy is not None else None
        self._token = secrets.token_hex(2)
        self._numbers = count(1)
        self._clock = BootClock()
        self.ongoing: dict[str, Injection] = {}
        """Begun here and not ended here, by id, the oldest first."""
        self.attempted: list[Injection] = []
        """All that were begun here, even if only on some of their nodes."""
        self.unended: list[Injection] = []
        """Those whose end failed: something may still be broken."""

    async def __aenter__(self) -> "FaultInjector":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._proxy is not None:
            await self._proxy.__aexit__(kind, error, trace)

    async def check(self, fault: Fault) -> None:
        """BadRequest if this cluster can never have this fault: it names an unknown node, or there is no proxy."""
        check_nodes(fault, self._cluster.names)
        if isinstance(fault, LinkFault):
            control_address(self._cluster.record)

    async def begin(
        self, fault: Fault, *, ttl_s: float = TTL_S, seed: int = 0, before: Callable[[Injection], None] = lambda injection: None
    ) -> Injection:
        """BadRequest or Unavailable: nothing is broken by it. `before` is called with the nodes resolved, before anything happens."""
        await self.check(fault)
        if not 0 < ttl_s <= TTL_S_MAX:
            raise NotAFault(f"{fault.verb}: a time to live of more than 0 s, at most {TTL_S_MAX:g} s, not {ttl_s:g} s")
        injection = Injection(f"{fault.verb}-{self._token}-{next(self._numbers)}", fault, seed, ttl_s, (), self._clock.now_ns())
        if isinstance(fault, NodeFault):
            injection.nodes = await self._resolve(fault.nodes, seed)
            if fault.nodes and not injection.nodes:
                raise NotAFault(f"{fault.verb}: {', '.join(fault.nodes)} selects no node of this cluster")
        elif any(name in LEADER_SELECTORS for name in nodes_in(fault)):
            await self._leader()
        self.ongoing[injection.id] = injection
        self.attempted.append(injection)
        try:
            before(injection)
            await self._injector_of(fault).begin(injection)
        except BaseException:
            await self._take_back(injection)
            raise
        injection.began_ns = self._clock.now_ns()
        if isinstance(fault, (Restart, Transfer, PromoteByHand)):
            await self.end(injection)
        return injection

    def _injector_of(self, fault: Fault) -> Injector:
        if isinstance(fault, LinkFault):
            assert self._links is not None, fault
            return self._links
        if isinstance(fault, ProcessFault):
            return self._processes
        return self._devices if isinstance(fault, DeviceFault) else self._members

    async def _take_back(self, injection: Injection) -> None:
        try:
            await self.end(injection)
        except QuorateError as error:
            injection.notes.append(f"could not be taken back: {error.message}")

    async def take_over(self, injection: Injection) -> None:
        """Let `end` end a fault that another injector began and will not end."""
        self.ongoing[injection.id] = injection
        await self._injector_of(injection.fault).take_over(injection)

    async def end(self, injection: Injection) -> Injection:
        """End it and restore what it changed; `injection.touched` is complete then."""
        if self.ongoing.pop(injection.id, None) is None:
            return injection
        try:
            await self._injector_of(injection.fault).end(injection)
        except BaseException:
            self.unended.append(injection)
            raise
        finally:
            injection.ended_ns = self._clock.now_ns()
        return injection

    async def heal(self) -> Healed:
        """Repair everything that is broken, whoever broke it, and verify that. What was begun here is ended first."""
        problems = []
        for injection in reversed(list(self.ongoing.values())):
            try:
                await self.end(injection)
            except QuorateError as error:
                problems.append(f"{injection.text}: {error.message}")
        healed = await Healing(self._cluster, self._proxy, self._node_faults, self._processes, self._members).run()
        if not healed.healed:
            healed.problems += problems
        return healed

    async def status(self) -> ClusterView:
        """Processes, disks, clocks and links as they are. What does not answer is not an error."""
        statuses = await finish_in_thread(self._cluster.statuses)
        nodes: dict[str, NodeView] = {}
        for name, node in self._cluster.record.nodes.items():
            devices = None
            if statuses[name] is not None:
                try:
                    devices = await self._node_faults.state(name)
                except (BadRequest, Unavailable):
                    devices = None
            nodes[name] = NodeView("paused" if node.paused else "running" if node.running else "down", statuses[name], devices)
        view = ClusterView(nodes, has_proxy=self._proxy is not None)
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
            raise Unavailable(f"no node became leader within {LEADER_S:g} s; name nodes instead, or heal") from None


Acts = FaultInjector
"""The name of FaultInjector in release 0.1."""
