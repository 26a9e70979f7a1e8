"""Repairs a live cluster, whatever is broken and whoever broke it.

It looks at the present state, not at what was done, so it may be repeated, and repairs what a killed run left. It ends when every link
passes a probe and every node runs, is ready, and votes in every group with the disk that it has; what it could not repair is in `problems`.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from quorate.clock import monotonic
from quorate.cluster.client.status import GroupStatus, NodeStatus
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.devices import FaultsDisabled, NodeFaults, restart_if_stopped
from quorate.testkit.chaos.faults.injection import finish_in_thread
from quorate.testkit.chaos.faults.links import ProxyClient
from quorate.testkit.chaos.faults.members import MemberInjector
from quorate.testkit.chaos.faults.processes import ProcessInjector

HEAL_S = 60.0
"""For nodes to start and elect, and for a replaced one to catch up, on a busy machine with two cores."""
POLL_S = 0.1
IN_GROUP = " in group "
"""Before the name of any group but the default one. A membership is repaired in all groups at once."""


@dataclass(slots=True)
class Healed:
    """What was broken, by the names of nodes, and whether all is well now."""

    healed: bool = False
    links: list[str] = field(default_factory=list)
    """Transactions of the proxy that were ended."""
    probed: int = 0
    """Links that passed a probe."""
    resumed: list[str] = field(default_factory=list)
    started: list[str] = field(default_factory=list)
    revived: list[str] = field(default_factory=list)
    """Restarted, because they had stopped taking part when their disk failed."""
    disks: list[str] = field(default_factory=list)
    clocks: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    """Their damaged disk is set aside, and they are members with an empty one."""
    rejoined: list[str] = field(default_factory=list)
    """Members again, or voters again."""
    problems: list[str] = field(default_factory=list)
    took_ms: int = 0


class Healing:
    """One healing."""

    def __init__(
        self,
        cluster: LocalCluster,
        proxy: ProxyClient | None,
        node_faults: NodeFaults,
        processes: ProcessInjector,
        members: MemberInjector,
    ) -> None:
        self._cluster = cluster
        self._proxy = proxy
        self._node_faults = node_faults
        self._processes = processes
        self._members = members
        self._result = Healed()

    async def run(self) -> Healed:
        result, began = self._result, monotonic()
        result.resumed += await self._processes.heal()
        # This starts the proxy too, if it does not run.
        result.started += await finish_in_thread(self._cluster.start)
        await self._heal_links()
        for name in self._cluster.names:
            await self._heal_devices(name)
        deadline = began + HEAL_S
        while (problems := await self._problems()) and monotonic() < deadline:
            for name, problem in problems.items():
                await self._repair(name, problem)
            await asyncio.sleep(POLL_S)
        result.problems += [f"{name}: {problem}" for name, problem in problems.items()]
        await self._probe_links()
        result.healed = not result.problems
        result.took_ms = round((monotonic() - began) * 1000)
        return result

    async def _heal_links(self) -> None:
        if self._proxy is None:
            return
        deadline = monotonic() + HEAL_S
        while True:
            try:
                ended = (await self._proxy.heal(verify=False)).get("transactions")
            except QuorateError:
                if monotonic() >= deadline:
                    raise
                await asyncio.sleep(POLL_S)  # the proxy may have just been started
                continue
            self._result.links += list(ended) if isinstance(ended, dict) else []
            return

    async def _probe_links(self) -> None:
        if self._proxy is None:
            return
        answer = await self._proxy.heal()
        probes = answer.get("probes")
        for probe in probes if isinstance(probes, list) else []:
            if probe["open"] and probe["destination_up"]:
                self._result.probed += 1
            else:
                self._result.problems.append(f"link {probe['link']}: {probe['problem'] or 'its destination does not answer'}")
        faulty = answer.get("still_faulty")
        self._result.problems += (
            [f"link {link}: still has the fault {by}" for link, by in faulty.items()] if isinstance(faulty, dict) else []
        )

    async def _heal_devices(self, name: str) -> None:
        # A node that is still starting has healthy devices, and so has one whose devices cannot fail.
        with suppress(QuorateError, FaultsDisabled):
            state = await self._node_faults.state(name)
            if state.disk:
                self._result.disks.append(name)
            if state.clock_offset_ms or state.clock_drift_ppm:
                self._result.clocks.append(name)
            if not state.is_healthy:
                await self._node_faults.heal(name)

    async def _problems(self) -> dict[str, str]:
        """By node; nothing for a node that is well."""
        statuses = await finish_in_thread(self._cluster.statuses)
        return {name: problem for name in self._cluster.names if (problem := self._problem(name, statuses))}

    def _problem(self, name: str, statuses: dict[str, NodeStatus | None]) -> str:
        status = statuses[name]
        if not self._cluster.is_running(name):
            return "does not run"
        if status is None:
            return "does not answer"
        for group in (DEFAULT_GROUP, *sorted(set(status.groups) - {DEFAULT_GROUP})):
            hosted = [each.groups[group] for each in statuses.values() if each is not None and group in each.groups]
            if problem := self._membership_problem(name, status, hosted):
                return problem if group == DEFAULT_GROUP else f"{problem}{IN_GROUP}{group}"
        return "" if status.ready else status.ready_detail or "is not ready"

    def _membership_problem(self, name: str, status: NodeStatus, hosted: Sequence[GroupStatus]) -> str:
        """Of that node in one group. `hosted`: the group's status on every node that hosts it."""
        leader = max((group for group in hosted if group.role == "leader"), key=lambda group: group.term, default=None)
        if leader is None:
            return "has no leader"
        if self._cluster.record.nodes[name].join:
            return ""
        member = next((member for member in leader.members if member.name == name), None)
        if member is None:
            return "is not a member"
        if member.storage != status.storage:
            return "has another disk than the cluster knows"
        if not member.voter:
            return "does not vote yet" if member.promote else "is a learner"
        return ""

    async def _repair(self, name: str, problem: str) -> None:
        """One step; if it fails, the next look at the cluster finds the problem again."""
        with suppress(QuorateError):
            match problem.partition(IN_GROUP)[0]:
                case "does not run":
                    (self._result.replaced if await self._members.start(name) else self._result.started).append(name)
                case "is not a member" | "has another disk than the cluster knows":
                    await self._members.make_member(name)
                    self._result.rejoined.append(name)
                case "is a learner":
                    await self._members.make_voter(name)
                    self._result.rejoined.append(name)
                case _:
                    if await restart_if_stopped(self._cluster, name):
                        self._result.revived.append(name)


def sentences(result: Healed) -> Sequence[str]:
    """The result for people."""
    found = [
        f"{what}: {', '.join(dict.fromkeys(names))}."
        for what, names in (
            ("Faults of links ended", result.links),
            ("Resumed", result.resumed),
            ("Started", result.started),
            ("Restarted after their disk had failed", result.revived),
            ("Disks healed", result.disks),
            ("Clocks set right", result.clocks),
            ("Members with an empty disk; the damaged one is set aside in data.damaged.N", result.replaced),
            ("Members or voters again", result.rejoined),
        )
        if names
    ]
    found += [f"Not healed: {problem}" for problem in result.problems]
    probed = f"{result.probed} links answered a probe, " if result.probed else ""
    end = f"All well: {probed}every node is ready ({result.took_ms / 1000:.1f} s)." if result.healed else "Not everything is healed."
    return [*(found or ["Nothing was broken."]), end]
