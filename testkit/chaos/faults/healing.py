"""Repairs a live cluster, regardless of what is broken and who broke it.

Healing examines the cluster's current state instead of a list of injected faults. It is therefore safe to repeat, and it also repairs what
a killed run left behind. Healing finishes when every link passes a probe and every node is running, is ready, and votes in every group with
its current disk. Anything that cannot be repaired is listed in `HealResult.problems`.

Runs and scripts share their cluster, so they end only their own faults, and stop repairing as soon as they see a foreign one.

Except in a local cluster, a learner or a removed node that no fault accounts for is its operator's choice, and is left alone.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from quorate.clock import monotonic
from quorate.cluster.client.faults import LINK
from quorate.cluster.client.status import GroupStatus, NodeStatus
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.storage_ids import supersedes
from quorate.cluster.targets import Capability, Target
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.devices import NodeFaults, restart_if_stopped
from quorate.testkit.chaos.faults.injection import finish_in_thread
from quorate.testkit.chaos.faults.links import Document, ProxyClient
from quorate.testkit.chaos.faults.members import MemberInjector
from quorate.testkit.chaos.faults.processes import ProcessInjector

HEAL_S = 60.0
"""The time allowed for nodes to start and elect a leader, and for a replaced node to catch up, on a busy two-core machine."""
POLL_S = 0.1
IN_GROUP = " in group "
"""The text that precedes the name of a non-default group in a problem description. The group name is ignored when the problem is repaired,
because membership is repaired in all groups at once.
"""


@dataclass(slots=True)
class HealResult:
    """The outcome of healing a cluster. It lists what was repaired, mostly by node name, and says whether the cluster is now healthy."""

    healed: bool = False
    links: list[str] = field(default_factory=list)
    """The IDs of the link faults that were ended in the proxy."""
    probed: int = 0
    """The number of links that passed a probe."""
    resumed: list[str] = field(default_factory=list)
    started: list[str] = field(default_factory=list)
    revived: list[str] = field(default_factory=list)
    """The nodes that were restarted because a disk failure had stopped their replica."""
    disks: list[str] = field(default_factory=list)
    clocks: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    """The nodes whose corrupt data was moved aside and that then rejoined the cluster with an empty disk."""
    rejoined: list[str] = field(default_factory=list)
    """The nodes that were restored as members or voters."""
    problems: list[str] = field(default_factory=list)
    took_ms: int = 0
    member_faults: list[str] = field(default_factory=list)
    """The ended faults that had removed a node or damaged its data, such as `roll-back-disk n2`."""


class Healer:
    """Performs one healing pass over a cluster."""

    def __init__(
        self,
        cluster: Target,
        proxy: ProxyClient | None,
        node_faults: NodeFaults,
        processes: ProcessInjector,
        members: MemberInjector | None,
    ) -> None:
        self._cluster = cluster
        self._proxy = proxy
        self._node_faults = node_faults
        self._processes = processes
        self._members = members
        self._result = HealResult()
        self._began = monotonic()

    async def heal_all(self) -> HealResult:
        result = self._result
        if self._members is not None:
            result.member_faults += self._members.active_faults()
            self._members.release_claims()
        if self._cluster.has(Capability.PROCESSES):
            result.resumed += await self._processes.heal()
            # This also starts the proxy if it is not running.
            result.started += await finish_in_thread(self._cluster.start)
        await self._heal_links()
        for name in self._cluster.names:
            await self._heal_devices(name)
        await self._repair_nodes()
        await self._probe_links(ProxyClient.heal)
        return self._finish()

    async def heal_own(self, ids: Collection[str], foreign_faults: Callable[[], Awaitable[list[str]]]) -> HealResult:
        """Ends what remains of the faults with the given IDs, and repairs the nodes unless `foreign_faults` returns any."""
        if self._cluster.is_proxy_down:
            # Starting a node starts the proxy. A node that is down is left out, because it may belong to a foreign fault.
            await finish_in_thread(self._cluster.start, *filter(self._cluster.is_running, self._cluster.names))
        await self._heal_links(ids)
        for name, fault in await self._node_faults.reported():
            if fault.id in ids and fault.kind != LINK:  # The node did not respond when the fault was ended.
                with suppress(QuorateError):
                    await self._node_faults.heal(name, by=fault.id)
        if await self._repair_nodes(foreign_faults):
            await self._probe_links(ProxyClient.probe)
        return self._finish()

    def _finish(self) -> HealResult:
        self._result.healed = not self._result.problems
        self._result.took_ms = round((monotonic() - self._began) * 1000)
        return self._result

    async def _repair_nodes(self, foreign_faults: Callable[[], Awaitable[list[str]]] | None = None) -> bool:
        """Repairs the nodes until they are healthy or time runs out. Returns False if a foreign fault prevented that."""
        while True:
            problems = await self._problems()
            # Foreign faults are looked for last, so that none of the problems can be the effect of one that was missed.
            if foreign_faults is not None and (foreign := await foreign_faults()):
                self._result.problems.append(f"foreign faults were left in place ({'; '.join(foreign)})")
                return False
            if not problems or monotonic() >= self._began + HEAL_S:
                self._result.problems += [f"{name}: {problem}" for name, problem in problems.items()]
                return True
            for name, problem in problems.items():
                await self._repair(name, problem)
            await asyncio.sleep(POLL_S)

    async def _heal_links(self, ids: Collection[str] | None = None) -> None:
        """Ends the link faults that have one of the IDs, or by default all link faults."""
        if self._proxy is None:
            return
        deadline = monotonic() + HEAL_S
        while True:
            try:
                chosen = [None] if ids is None else [id for each in await self._proxy.faults() if (id := str(each["id"])) in ids]
                for each_id in chosen:
                    ended = (await self._proxy.heal(each_id, verify=False)).get("transactions")
                    self._result.links += list(ended) if isinstance(ended, dict) else []
                return
            except QuorateError:
                if monotonic() >= deadline:
                    raise
                await asyncio.sleep(POLL_S)  # The proxy may still be starting.

    async def _probe_links(self, request: Callable[[ProxyClient], Awaitable[Document]]) -> None:
        if self._proxy is None:
            self._result.problems += await self._node_faults.link_faults()
            return
        response = await request(self._proxy)
        probes = response.get("probes")
        for probe in probes if isinstance(probes, list) else []:
            if probe["open"] and probe["destination_up"]:
                self._result.probed += 1
            else:
                self._result.problems.append(f"link {probe['link']}: {probe['problem'] or 'its destination is not responding'}")
        faulty = response.get("still_faulty")
        self._result.problems += (
            [f"link {link}: still has the fault {by}" for link, by in faulty.items()] if isinstance(faulty, dict) else []
        )

    async def _heal_devices(self, name: str) -> None:
        # Errors are ignored, because a node that is still starting or has fault injection disabled cannot have disk or clock faults.
        with suppress(QuorateError):
            state = await self._node_faults.state(name)
            if state.disk:
                self._result.disks.append(name)
            if state.clock_offset_ms or state.clock_drift_ppm:
                self._result.clocks.append(name)
            if not state.is_healthy:
                await self._node_faults.heal(name)

    async def _problems(self) -> dict[str, str]:
        """Returns a description of what is wrong with each unhealthy node, keyed by node name."""
        statuses = await finish_in_thread(self._cluster.statuses)
        return {name: problem for name in self._cluster.names if (problem := self._problem(name, statuses))}

    def _problem(self, name: str, statuses: dict[str, NodeStatus | None]) -> str:
        status = statuses[name]
        if not self._cluster.is_running(name):
            return "is not running"
        if status is None:
            return "is not responding"
        for group in (DEFAULT_GROUP, *sorted(set(status.groups) - {DEFAULT_GROUP})):
            hosted = [each.groups[group] for each in statuses.values() if each is not None and group in each.groups]
            if problem := self._membership_problem(name, status, hosted):
                return problem if group == DEFAULT_GROUP else f"{problem}{IN_GROUP}{group}"
        if status.groups.get(DEFAULT_GROUP, GroupStatus()).has_diverged:
            return "has diverged"
        return "" if status.ready else status.ready_detail or "is not ready"

    def _membership_problem(self, name: str, status: NodeStatus, hosted: Sequence[GroupStatus]) -> str:
        """Describes what is wrong with the node's membership in one group, if anything. The `hosted` argument holds the group's status as
        reported by each node that hosts the group.
        """
        leader = max((group for group in hosted if group.role == "leader"), key=lambda group: group.term, default=None)
        if leader is None:
            return "has no leader"
        if self._members is None:
            return ""
        must_vote = self._members.is_initial_member(name)
        member = next((member for member in leader.members if member.name == name), None)
        if member is None:
            return "is not a member" if must_vote else ""
        if supersedes(status.storage, member.storage):
            return "is being rebuilt"
        if member.storage != status.storage:
            return "has a disk that the cluster does not recognize"
        if not member.voter and must_vote:
            return "is not a voter yet" if member.promote else "is a learner"
        return ""

    async def _repair(self, name: str, problem: str) -> None:
        """Attempts one repair step. If the step fails, the problem is detected again the next time the nodes are polled."""
        with suppress(QuorateError):
            match problem.partition(IN_GROUP)[0]:
                case "is not running" if self._members:
                    (self._result.replaced if await self._members.start(name) else self._result.started).append(name)
                case "is not running":
                    self._result.started += await finish_in_thread(self._cluster.start, name)
                case "is not a member" | "has a disk that the cluster does not recognize" if self._members:
                    await self._members.make_member(name)
                    self._result.rejoined.append(name)
                case "has diverged" if self._members:
                    await self._members.rebuild(name)
                    self._result.rejoined.append(name)
                case "is a learner" if self._members:
                    await self._members.make_voter(name)
                    self._result.rejoined.append(name)
                case _:
                    if await restart_if_stopped(self._cluster, name):
                        self._result.revived.append(name)


def describe_result(result: HealResult) -> Sequence[str]:
    """Describes the result in human-readable sentences."""
    found = [
        f"{what}: {', '.join(dict.fromkeys(names))}."
        for what, names in (
            ("Ended link faults", result.links),
            ("Ended node faults", result.member_faults),
            ("Resumed", result.resumed),
            ("Started", result.started),
            ("Restarted after a disk failure", result.revived),
            ("Healed disks", result.disks),
            ("Corrected clocks", result.clocks),
            ("Rejoined with an empty disk (the corrupt one was moved to data.damaged.N)", result.replaced),
            ("Restored as members or voters", result.rejoined),
        )
        if names
    ]
    found += [f"Not healed: {problem}" for problem in result.problems]
    probed = f"{result.probed} links passed a probe, and " if result.probed else ""
    end = f"Healthy: {probed}every node is ready ({result.took_ms / 1000:.1f} s)." if result.healed else "The cluster is not fully healed."
    return [*(found or ["Nothing was broken."]), end]
