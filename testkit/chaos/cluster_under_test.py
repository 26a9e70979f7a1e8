"""Manages the cluster of a chaos run, including its preconditions and final checks. The run starts a cluster or uses a running one.

Faults are injected only into a healthy cluster. Every node must be ready, the proxy must connect all of them, no link, disk or clock may be
faulty, and the target must be able to have each of the scenario's faults.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import get_args

import aiohttp

from quorate.clock import NS_PER_MS, BootClock
from quorate.cluster.client import connect
from quorate.cluster.client.replicas import check_replicas
from quorate.cluster.client.status import GroupStatus
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import Settings
from quorate.cluster.node.divergence.comparison import NOT_CANONICAL
from quorate.cluster.targets import Capability, ComposeCluster, Target
from quorate.cluster.targets.target import OPERATOR_ACTION_MARKER
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.values import merged
from quorate.testkit.chaos.faults import claims
from quorate.testkit.chaos.faults.devices import NodeFaults
from quorate.testkit.chaos.faults.injector import TTL_S, FaultInjector
from quorate.testkit.chaos.faults.links import REQUEST_S, ProxyClient
from quorate.testkit.chaos.faults.requirements import can_lose_data, check_possible, needs
from quorate.testkit.chaos.observe import ClusterMonitor
from quorate.testkit.chaos.record import Fact, Fate, FrameTrace, ReplicaDigest
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.proxy.calibration import CALIBRATION_S_MAX
from quorate.testkit.proxy.tap import KEEP_MAX

FAULTS_ON: Settings = {"faults": {"files": True, "admin": True}}
"""The node settings that enable disk and clock faults and that make `kill -9` lose unsynced data."""
SMALL_LOG: Settings = {"log": {"snapshot_mib": 1, "keep_mib": 1}}
"""Log settings that cause several snapshots a minute under the load of a chaos run, instead of one every 15 minutes.

As a result, faults happen during snapshots, nodes that were down must catch up from a snapshot, and the log does not grow throughout the
run.
"""
ELECTION_TIMEOUT_MS_DEFAULT = 1_000
POLL_S = 0.1
CALIBRATION_ROUNDS = 400
FRAMES_PER_S = 800
"""An upper bound on the number of frames per second between a leader and each follower, based on measurements under the default load."""
LOAD_S = 60.0
"""The time allowed for the load phases before and after the faults."""
BEFORE_MS, AFTER_MS = 400.0, 200.0
"""The time before and after a violation for which captured frames are fetched. The window is short, because a cause that lies more than a
few heartbeats before the violation would not fit in the diagram.
"""
FRAMES_MAX = 3_000
FATES: tuple[Fate, ...] = get_args(Fate)
LOG_LINES_MAX = 10_000
"""The number of lines that are copied from the log of a node that the run did not start."""
DIGEST_MS_MAX = 10_000
DIGEST_ATTEMPTS = 20
"""The maximum number of attempts to read the state digests of all nodes at the same log index. An attempt fails if a session keepalive or a
lease expiry adds a log entry between the requests to two nodes.
"""


class UnsuitableCluster(QuorateError):
    """Faults cannot be injected into this cluster. Nothing was injected."""


class ClusterUnderTest:
    def __init__(self, cluster: Target, scenario: Scenario, *, is_ours: bool) -> None:
        self.cluster = cluster
        self._scenario = scenario
        self.is_ours = is_ours
        """True if the run starts the cluster and must also stop it."""
        self._own = cluster if is_ours and isinstance(cluster, LocalCluster) else None
        self.election_timeout_ms: float = ELECTION_TIMEOUT_MS_DEFAULT
        """The longest election timeout of any node. It is known once `begin` has returned."""
        self._keeps_frames = False
        self._uses_etcd_port = False

    @classmethod
    def of(cls, scenario: Scenario, engine: str, directory: Path) -> ClusterUnderTest:
        """Creates a new cluster behind a proxy, without starting it."""
        settings = merged(merged(SMALL_LOG, scenario.settings), FAULTS_ON)
        cluster = LocalCluster.create(directory, nodes=scenario.nodes, engine=engine, settings=settings, proxied=True)
        return cls(cluster, scenario, is_ours=True)

    @classmethod
    def running(cls, scenario: Scenario, engine: str, target: Target) -> ClusterUnderTest:
        """Attaches to a running cluster. Raises UnsuitableCluster if it does not suit the scenario."""
        if isinstance(target, ComposeCluster):
            _check_project(target, scenario, engine)
        if lacking := list(_mismatches(target, scenario, engine)):
            raise UnsuitableCluster(
                f"{target.description} {', '.join(lacking)}; start a cluster for {scenario.name} in a separate directory "
                f"with `{_command(scenario, engine or target.engine)} --data DIR`, or {_to_start_own(target)}"
                + (f"; to test {target.engine}, omit --engine" if engine not in ("", scenario.engine, target.engine) else "")
            )
        try:
            check_possible(target, scenario.faults)
        except BadRequest as error:
            raise UnsuitableCluster(error.message) from None
        _check_keys_are_safe(target, scenario)
        return cls(target, scenario, is_ours=False)

    @property
    def description(self) -> str:
        return "a new local cluster that this run starts and stops" if self.is_ours else self.cluster.description

    @property
    def names(self) -> tuple[str, ...]:
        return self.cluster.names

    @property
    def engine(self) -> str:
        return self.cluster.engine

    @property
    def addresses(self) -> dict[str, str]:
        """The address at which clients reach each node. Clients go through the proxy only if the scenario injects faults into client links,
        because direct connections are faster.
        """
        if self._uses_etcd_port:
            return dict(self.cluster.etcd_addresses)
        return dict(self.cluster.proxied_addresses if self._scenario.breaks_client_links else self.cluster.addresses)

    @property
    def control(self) -> str:
        """The control address of the proxy, or an empty string if there is no proxy."""
        return self.cluster.proxy_address

    def use_etcd_port(self) -> None:
        """Makes `addresses` refer to etcd's API. Call it before `begin`. Raises UnsuitableCluster if clients cannot use that API."""
        if self._scenario.breaks_client_links:
            raise UnsuitableCluster(
                f"{self._scenario.name} injects faults into client links, but the etcd port is not behind the fault proxy; choose another "
                "scenario or workload"
            )
        if self._own is not None:
            self._own.enable_etcd()
        elif not self.cluster.has(Capability.ETCD):
            raise UnsuitableCluster(self.cluster.refusal(Capability.ETCD, "the workload").message)
        self._uses_etcd_port = True

    async def begin(self) -> None:
        """Starts the cluster if needed and waits until every node is ready and a leader is known. Raises NotReady or UnsuitableCluster."""
        if self.is_ours:
            await asyncio.to_thread(self.cluster.start)
        elif down := [name for name in self.names if not self.cluster.is_running(name)]:
            raise UnsuitableCluster(f"these nodes are not running: {', '.join(down)}; start them with `quorate start {' '.join(down)}`")
        else:
            for name, reply in (await asyncio.to_thread(self.cluster.statuses)).items():
                if reply is not None and OPERATOR_ACTION_MARKER in reply.ready_detail:
                    raise UnsuitableCluster(f"{name} cannot participate in the cluster: {reply.ready_detail}")
        await asyncio.to_thread(self.cluster.wait_ready, *self.names)
        await asyncio.to_thread(self.cluster.wait_leader)
        if not self.is_ours:  # Nodes that were still starting did not report their keys earlier.
            await asyncio.to_thread(_check_keys_are_safe, self.cluster, self._scenario)
        statuses = await asyncio.to_thread(self.cluster.statuses)
        reported_ms = max((each.election_timeout_ms for each in statuses.values() if each is not None), default=0)
        self.election_timeout_ms = float(reported_ms or ELECTION_TIMEOUT_MS_DEFAULT)

    def save_logs(self, directory: Path) -> dict[str, Path]:
        """Returns the log file of each node. The logs of a cluster that the run did not start are first copied into `directory`."""
        if self._own is not None:
            return {name: self._own.log_path(name) for name in self.names}
        paths = {name: directory / f"{name}.log" for name in self.names}
        for name, path in paths.items():
            try:
                lines = self.cluster.log_lines(name, LOG_LINES_MAX)
            except QuorateError as error:
                lines = [error.message]
            if lines:
                path.write_text("".join(f"{line}\n" for line in lines), "utf-8")
        return paths

    async def end(self) -> None:
        """Stops the cluster if this run started it. If the cluster was already running, leaves it running and stops the proxy's frame
        capture.
        """
        if self._own is not None:
            await asyncio.to_thread(self._own.kill)
            await asyncio.to_thread(self._own.proxy.stop)
        elif self._keeps_frames:
            with suppress(UnsuitableCluster):  # If the proxy is gone, so are its captured frames.
                await self._control("DELETE", "/frames")

    async def wait_for_expiry(self, report_progress: Callable[[str], None]) -> None:
        """Waits for the active faults to expire, if all of them do so within the default duration of a fault."""
        async with FaultInjector(self.cluster) as injector:
            view = await injector.status()
        devices = [node.devices for node in view.nodes.values() if node.devices is not None]
        left_s = max(
            [*view.transactions.values(), *(max(each.disk_ends_in_ms, each.clock_ends_in_ms) / 1000 for each in devices)], default=0
        )
        if 0 < left_s <= TTL_S:
            report_progress(f"waiting {left_s:.1f} s for earlier faults to expire")
            await asyncio.sleep(left_s + POLL_S)

    async def check_healthy(self) -> None:
        """Raises UnsuitableCluster if any fault is active or any link fails a probe."""
        if active := [*await self._faulty_links(), *await self._faulty_nodes()]:
            # The faults are not healed here, because the user may still want them.
            raise UnsuitableCluster(f"faults are already active: {', '.join(active)}; run `quorate chaos heal` to end them")
        if not self.control:
            return
        async with ProxyClient(self.control) as control:
            healed = await control.probe()
        if not healed.get("healed"):
            raise UnsuitableCluster(
                f"the run cannot start, because some links of the fault proxy are not open; the proxy responded with {healed!r:.300}"
            )

    async def _faulty_links(self) -> list[str]:
        """Returns descriptions of the proxy's active faults and of the links that have Toxiproxy-style toxics."""
        if not self.control:
            return await NodeFaults(self.cluster).link_faults()
        async with ProxyClient(self.control) as control:
            transactions, links = await control.faults(), await control.links()
        return [str(each["id"]) for each in transactions] + [f"toxics on {name}" for name, link in links.items() if link.counts["toxics"]]

    async def _faulty_nodes(self) -> list[str]:
        found = [f"{each.verb} {each.node}" for each in claims.active(self.cluster)]
        for name in self.names:
            try:
                condition = await NodeFaults(self.cluster).state(name)
            except BadRequest:
                continue  # The node cannot have disk or clock faults.
            if condition.disk:
                found.append(f"the disk of {name} ({', '.join(condition.disk)})")
            if condition.clock_offset_ms or condition.clock_drift_ppm:
                found.append(f"the clock of {name} ({condition.clock_offset_ms:+} ms, {condition.clock_drift_ppm:+} ppm)")
        return found

    async def calibration(self) -> dict[str, Fact]:
        """Measures the current overhead of an idle proxy link."""
        reply = await self._control("POST", "/calibrate", {"rounds": CALIBRATION_ROUNDS}, timeout_s=CALIBRATION_S_MAX + REQUEST_S)
        return {str(name): fact for name, fact in reply.items()} if isinstance(reply, dict) else {}

    async def keep_frames(self, duration_s: float) -> None:
        """Makes the proxy capture every frame between nodes. The buffer covers the whole run if possible, because a violation can occur
        early.
        """
        self._keeps_frames = True
        wanted = round(FRAMES_PER_S * (len(self.names) - 1 or 1) * (duration_s + LOAD_S))
        await self._control("PUT", "/frames", {"keep": min(wanted, KEEP_MAX), "links": ["*"]})

    async def frames(self, around_ms: float, began_ns: int) -> tuple[tuple[FrameTrace, ...], str]:
        """Returns a pair: the frames sent around the given time, and a note about missing frames (empty if none are missing)."""
        if not self.control:
            return (), "No frames were captured, because the cluster has no fault proxy."
        began_ns += await self._proxy_clock_offset_ns()
        low, high = (began_ns + round((around_ms + by) * NS_PER_MS) for by in (-BEFORE_MS, AFTER_MS))
        reply = await self._control("GET", f"/frames?from_ns={low}&until_ns={high}")
        rows = reply.get("frames") if isinstance(reply, dict) else None
        if not isinstance(rows, list) or not rows:
            return (), "The proxy no longer has the frames around the violation."
        kept = tuple(_frame_trace(row, began_ns) for row in rows[:FRAMES_MAX])
        left = len(rows) - len(kept)
        return kept, f"{left:,} more frames around the violation are not shown." if left else ""

    async def _proxy_clock_offset_ns(self) -> int:
        """Returns the smallest offset that explains the proxy's clock. It is 0 unless the proxy runs on another (virtual) machine."""
        clock = BootClock()
        before_ns = clock.now_ns()
        reply = await self._control("GET", "/frames?until_ns=0")
        now_ns = int(reply["now_ns"]) if isinstance(reply, dict) else before_ns
        return now_ns - min(max(now_ns, before_ns), clock.now_ns())

    async def _control(self, verb: str, path: str, body: Mapping[str, object] | None = None, timeout_s: float = REQUEST_S) -> object:
        """Sends a request to the proxy, and returns its response. The result is None if there is no proxy."""
        if not self.control:
            return None
        timeout = aiohttp.ClientTimeout(timeout_s)
        try:
            async with (
                aiohttp.ClientSession(timeout=timeout) as http,
                http.request(verb, f"http://{self.control}{path}", json=body) as response,
            ):
                answered: object = await response.json()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise UnsuitableCluster(
                f"a request to the fault proxy at {self.control} failed ({str(error) or 'timed out'}); restart the proxy, in a local "
                "cluster with `quorate down` and `quorate up`"
            ) from None
        if response.status >= 400:
            raise UnsuitableCluster(f"the fault proxy rejected the request for {path}: {answered!r:.300}")
        return answered

    async def converge(self, observer: ClusterMonitor, within_s: float) -> str:
        """Waits until all nodes follow one leader and have applied all committed entries.

        Returns an empty string on success. On timeout, returns the reason why the nodes have not converged.
        """
        problem, goal_index = "the nodes did not respond", None
        try:
            async with asyncio.timeout(within_s):
                while True:
                    groups = dict(zip(self.names, await asyncio.gather(*map(observer.group, self.names)), strict=True))
                    if goal_index is None and not self.is_ours and not unconverged(groups, 0):
                        # The cluster's own applications may keep writing, so the nodes need never be at the same index.
                        goal_index = max(group.commit for group in groups.values() if group is not None)
                    problem = unconverged(groups, goal_index)
                    if not problem:
                        return ""
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            return f"after {within_s:g} s, {problem}"

    async def divergence(self) -> str:
        """Runs `quorate replicas check`, and describes the first group that has diverged. Raises QuorateError if one cannot be compared."""
        async with connect(self.cluster.endpoints, timeout=DIGEST_MS_MAX / 1000, credentials=self.cluster.credentials) as client:
            for group in (await client.status()).groups:
                for _ in range(DIGEST_ATTEMPTS):
                    report = await check_replicas(client, group)
                    if report.result == "diverged":
                        return f"the replicas of group {group} differ at index {report.index} ({report.detail})"
                    if set(report.problems.values()) <= {NOT_CANONICAL}:
                        break
                    await asyncio.sleep(POLL_S)
                else:
                    raise UnsuitableCluster(f"cannot compare the replicas of group {group}: {report.detail}")
        return ""

    async def replicas(self, observer: ClusterMonitor) -> dict[str, ReplicaDigest]:
        """Returns every node's state digest at the same log index. Raises QuorateError if a node does not respond."""
        for _ in range(DIGEST_ATTEMPTS):
            replies = await asyncio.gather(*(observer.ask(name, "digest", "default", within_ms=DIGEST_MS_MAX) for name in self.names))
            found = {name: _replica(each) for name, each in zip(self.names, replies, strict=True)}
            if len({replica.index for replica in found.values()}) == 1:
                return found
            await asyncio.sleep(POLL_S)
        # Other clients keep writing. The leader can still make all replicas hash their states at one index.
        async with connect(self.cluster.endpoints, timeout=DIGEST_MS_MAX / 1000, credentials=self.cluster.credentials) as client:
            report = await check_replicas(client, "default")
        if report.hashes.keys() != set(self.names):
            raise UnsuitableCluster(f"cannot compare the nodes' states at one log index: {report.detail}")
        return {name: ReplicaDigest(report.index, digest) for name, digest in report.hashes.items()}


def _mismatches(target: Target, scenario: Scenario, engine: str) -> Iterator[str]:
    """Yields the ways in which a cluster differs from the one that the scenario describes."""
    if engine and target.engine != engine:
        yield f"runs {target.engine} instead of {engine}"
    if len(target.names) < scenario.nodes:
        yield f"has {len(target.names)} nodes instead of {scenario.nodes}"
    if other := [f"{name}={value}" for name, value in flatten(scenario.settings) if target.setting(name) != str(value).lower()]:
        yield f"is not known to have the settings {', '.join(other)}"
    if scenario.expect.snapshots and not target.has(Capability.PROCESSES):
        yield "does not provide the logs that show snapshot transfers"


def _check_project(project: ComposeCluster, scenario: Scenario, engine: str) -> None:
    """Raises UnsuitableCluster with one remedy for everything that a Compose project lacks."""
    needed = [each for each in Capability if any(each in needs(fault) for fault in scenario.faults)]
    lacking = [*_mismatches(project, scenario, engine), *(f"does not provide {each.value}" for each in needed if not project.has(each))]
    if not lacking:
        return
    own = f"replace --compose with --engine {engine or project.engine}, so that the run starts its own cluster"
    settings = {name: str(value) for name, value in flatten(scenario.settings)}
    command = project.reconfiguration(engine=engine, node_count=scenario.nodes, capabilities=needed, settings=settings)
    kept = f" (the {project.engine} data returns with QUORATE_ENGINE={project.engine})" if engine not in ("", project.engine) else ""
    raise UnsuitableCluster(f"{project.description} {', '.join(lacking)}; {f'run `{command}`{kept}, or {own}' if command else own}")


def _check_keys_are_safe(target: Target, scenario: Scenario) -> None:
    if (destructive := next(filter(can_lose_data, scenario.faults), None)) and _has_keys(target):
        raise UnsuitableCluster(f"`{destructive}` could destroy the keys of {target.description}; {_to_start_own(target)}")


def _has_keys(target: Target) -> bool:
    return any(group.keys for status in target.statuses().values() if status is not None for group in status.groups.values())


def _to_start_own(target: Target) -> str:
    return f"omit {' and '.join(target.options[::2])}, so that the run starts its own cluster"


def _command(scenario: Scenario, engine: str) -> str:
    """Returns the command that starts a suitable cluster."""
    settings = [f"--set {name}={value}" for name, value in flatten(scenario.settings)]
    return " ".join(["quorate up --proxy --faults", f"--nodes {scenario.nodes} --engine {engine}", *settings])


def flatten(settings: Settings, above: str = "") -> Iterator[tuple[str, object]]:
    """Flattens nested settings into the (name, value) pairs that `--set` takes, such as ("log.keep_mib", 1)."""
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from flatten(value, f"{above}{name}.")
        else:
            yield f"{above}{name}", value


def unconverged(groups: Mapping[str, GroupStatus | None], goal_index: int | None = None) -> str:
    """Returns the reason why the nodes have not converged, or an empty string if they have.

    Each node must have applied `goal_index`, which by default is the highest index that any of them has committed.
    """
    silent = [name for name, group in groups.items() if group is None]
    if silent:
        return f"{', '.join(silent)} did not respond"
    seen = {name: group for name, group in groups.items() if group is not None}
    leaders = [name for name, group in seen.items() if group.role == "leader"]
    if len(leaders) != 1:
        return f"the leaders were {', '.join(leaders)}" if leaders else "there was no leader"
    if others := [name for name, group in seen.items() if group.leader != leaders[0]]:
        return f"{', '.join(others)} did not follow {leaders[0]}"
    members = {member.name for member in seen[leaders[0]].members if member.voter}
    if missing := [name for name in seen if name not in members]:
        return f"{', '.join(missing)} could not vote"
    if goal_index is None:
        goal_index = max(max(group.commit, group.applied) for group in seen.values())
    if any(group.applied < goal_index for group in seen.values()):
        return "some nodes had not applied all entries: " + ", ".join(f"{name} at {group.applied}" for name, group in seen.items())
    return ""


def _frame_trace(row: object, began_ns: int) -> FrameTrace:
    match row:
        case [str(link), str(kind), int(term), int(number), int(sent_ns), int() | None as arrived_ns, str(fate)]:
            arrived_ms = None if arrived_ns is None else (arrived_ns - began_ns) / NS_PER_MS
            known: Fate = next((each for each in FATES if each == fate), "held")  # A frame that is still in flight counts as held.
            return FrameTrace(link, kind, term, number, (sent_ns - began_ns) / NS_PER_MS, arrived_ms, known)
    raise UnsuitableCluster(f"the fault proxy returned an invalid frame: {row!r:.100}")


def _replica(reply: object) -> ReplicaDigest:
    match reply:
        case {"index": int(index), "digest": str(digest)}:
            return ReplicaDigest(index, digest)
    raise UnsuitableCluster(f"a node returned an invalid digest: {reply!r:.100}")
