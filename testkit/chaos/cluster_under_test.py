"""The cluster of a chaos run: one that the run starts, or a running local one; its preconditions, and the checks at the end.

Faults are injected only into a healthy cluster: every node is ready, the proxy connects all of them, no link, disk or clock is faulty, and
the settings that the scenario's faults need are enabled."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import get_args

import aiohttp

from quorate.clock import NS_PER_MS
from quorate.cluster.client.status import GroupStatus
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import ClusterRecord, Settings
from quorate.errors import QuorateError
from quorate.inputs.values import merged
from quorate.testkit.chaos.faults.devices import NodeFaults
from quorate.testkit.chaos.faults.links import ProxyClient
from quorate.testkit.chaos.observe import Observer
from quorate.testkit.chaos.record import CLIENT, Fact, Fate, Flight, Replica
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.proxy.tap import KEEP_MAX

FAULTS_ON: Settings = {"faults": {"files": True, "admin": True}}
"""kill -9 loses unsynced data; faults of disks and clocks can be set."""
SMALL_LOG: Settings = {"log": {"snapshot_mib": 1, "keep_mib": 1}}
"""Under this load this gives several snapshots a minute instead of one in 15 minutes: faults happen during snapshots, nodes that were down
need them, and the log does not grow during a whole run."""
ELECTION_TIMEOUT_MS_DEFAULT = 1_000
POLL_S = 0.1
CALIBRATION_ROUNDS = 400
CALIBRATION_S_MAX = 30.0
FRAMES_PER_S = 800
"""Between a leader and each of its followers under the usual load: more than ever measured."""
LOAD_S = 60.0
"""In addition to the faults."""
BEFORE_MS, AFTER_MS = 400.0, 200.0
"""Around a violation: its cause is at most a few heartbeats old, or too old for a diagram."""
FLIGHTS_MAX = 3_000
FATES: tuple[Fate, ...] = get_args(Fate)
DIGEST_MS_MAX = 10_000
DIGEST_ATTEMPTS = 20
"""The keep-alive of a session or the end of a lease may write between two requests."""


class UnsuitableCluster(QuorateError):
    """Faults cannot be injected into this cluster; nothing was injected."""


class ClusterUnderTest:
    """The cluster under test."""

    def __init__(self, cluster: LocalCluster, scenario: Scenario, *, is_ours: bool) -> None:
        self.cluster = cluster
        self._scenario = scenario
        self.is_ours = is_ours
        """The run started the cluster, and ends it."""
        self._keeps_frames = False

    @classmethod
    def of(cls, scenario: Scenario, engine: str, directory: Path) -> "ClusterUnderTest":
        """A new one, behind a proxy; nothing runs yet."""
        settings = merged(merged(SMALL_LOG, scenario.settings), FAULTS_ON)
        cluster = LocalCluster.create(directory, nodes=scenario.nodes, engine=engine, settings=settings, proxied=True)
        return cls(cluster, scenario, is_ours=True)

    @classmethod
    def running(cls, scenario: Scenario, engine: str, directory: Path) -> "ClusterUnderTest":
        """One that `quorate up --proxy` keeps. UnsuitableCluster if it is not what the scenario needs."""
        cluster = LocalCluster.open(directory, attached=False)
        if lacking := list(_lacking(cluster.record, scenario, engine)):
            suitable = _command(scenario, engine or cluster.record.engine)
            raise UnsuitableCluster(
                f"the cluster in {directory} {', '.join(lacking)}; begin one for {scenario.name} in a directory of its own, with "
                f"`{suitable} --data DIR`, or leave out --data"
            )
        return cls(cluster, scenario, is_ours=False)

    @property
    def names(self) -> tuple[str, ...]:
        return self.cluster.names

    @property
    def engine(self) -> str:
        return self.cluster.record.engine

    @property
    def addresses(self) -> dict[str, str]:
        """Where clients reach each node: through the proxy if their links are to fail, otherwise directly, which is faster."""
        proxy = self.cluster.record.proxy
        if proxy is not None and self._scenario.breaks_client_links:
            return {name: proxy.ports[f"{CLIENT}>{name}"] for name in self.names}
        return {name: node.client for name, node in self.cluster.record.nodes.items()}

    @property
    def election_timeout_ms(self) -> float:
        timing = self.cluster.record.settings.get("timing", {})
        timeout_ms = timing.get("election_timeout_ms") if isinstance(timing, Mapping) else None
        return float(timeout_ms) if isinstance(timeout_ms, int) else ELECTION_TIMEOUT_MS_DEFAULT

    @property
    def control(self) -> str:
        """Of the proxy."""
        proxy = self.cluster.record.proxy
        assert proxy is not None, self.cluster.record
        return proxy.control

    async def begin(self) -> None:
        """Until every node is ready and a leader is known. NotReady, UnsuitableCluster."""
        if self.is_ours:
            await asyncio.to_thread(self.cluster.start)
        elif down := [name for name in self.names if not self.cluster.is_running(name)]:
            raise UnsuitableCluster(f"{', '.join(down)} of the cluster does not run; start it with `quorate start {' '.join(down)}`")
        await asyncio.to_thread(self.cluster.wait_ready, *self.names)
        await asyncio.to_thread(self.cluster.wait_leader)

    async def end(self) -> None:
        """End what was started."""
        if self.is_ours:
            await asyncio.to_thread(self.cluster.kill)
            await asyncio.to_thread(self.cluster.proxy.stop)
        elif self._keeps_frames:
            with suppress(UnsuitableCluster):  # the proxy is gone, and what it kept with it
                await self._control("DELETE", "/frames")

    async def check_sound(self) -> None:
        """UnsuitableCluster while any fault is active, or a frame does not pass."""
        if active := [*await self._faulty_links(), *await self._faulty_nodes()]:
            # Not healed here: they may still be wanted.
            raise UnsuitableCluster(f"faults live already: {', '.join(active)}; `quorate chaos heal` ends them")
        healed = await self._control("POST", "/heal", {})
        if not isinstance(healed, dict) or not healed.get("healed"):
            raise UnsuitableCluster(f"not every link of the proxy is open: {healed!r:.300}")

    async def _faulty_links(self) -> list[str]:
        """Transactions of the proxy, and links with toxics."""
        async with ProxyClient(self.control) as control:
            transactions, links = await control.faults(), await control.links()
        return [str(each["id"]) for each in transactions] + [f"toxics on {name}" for name, link in links.items() if link.counts["toxics"]]

    async def _faulty_nodes(self) -> list[str]:
        found = []
        for name in self.names:
            condition = await NodeFaults(self.cluster).state(name)
            if condition.disk:
                found.append(f"the disk of {name} ({', '.join(condition.disk)})")
            if condition.clock_offset_ms or condition.clock_drift_ppm:
                found.append(f"the clock of {name} ({condition.clock_offset_ms:+} ms, {condition.clock_drift_ppm:+} ppm)")
        return found

    async def calibration(self) -> dict[str, Fact]:
        """What an idle link costs here and now."""
        reply = await self._control("POST", "/calibrate", {"rounds": CALIBRATION_ROUNDS})
        return {str(name): fact for name, fact in reply.items()} if isinstance(reply, dict) else {}

    async def keep_frames(self, duration_s: float) -> None:
        """From now on the proxy keeps what becomes of every frame between nodes: of the whole run if it can, for a violation may show
        early."""
        self._keeps_frames = True
        wanted = round(FRAMES_PER_S * (len(self.names) - 1 or 1) * (duration_s + LOAD_S))
        await self._control("PUT", "/frames", {"keep": min(wanted, KEEP_MAX), "links": ["*"]})

    async def frames(self, around_ms: float, began_ns: int) -> tuple[tuple[Flight, ...], str]:
        """Those sent around that moment of the run; and a sentence if some of them are no longer kept."""
        low, high = (began_ns + round((around_ms + by) * NS_PER_MS) for by in (-BEFORE_MS, AFTER_MS))
        reply = await self._control("GET", f"/frames?from_ns={low}&until_ns={high}")
        rows = reply.get("frames") if isinstance(reply, dict) else None
        if not isinstance(rows, list) or not rows:
            return (), "The frames around the violation are no longer kept by the proxy."
        kept = tuple(_flight(row, began_ns) for row in rows[:FLIGHTS_MAX])
        left = len(rows) - len(kept)
        return kept, f"{left:,} more frames around the violation are not shown." if left else ""

    async def _control(self, verb: str, path: str, body: Mapping[str, object] | None = None) -> object:
        timeout = aiohttp.ClientTimeout(CALIBRATION_S_MAX)
        try:
            async with (
                aiohttp.ClientSession(timeout=timeout) as http,
                http.request(verb, f"http://{self.control}{path}", json=body) as answer,
            ):
                answered: object = await answer.json()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise UnsuitableCluster(f"the fault proxy at {self.control} does not answer: {error or 'too slow'}") from None
        if answer.status >= 400:
            raise UnsuitableCluster(f"the fault proxy refuses {path}: {answered!r:.300}")
        return answered

    async def converge(self, observer: Observer, within_s: float) -> str:
        """Wait until all nodes follow one leader and have applied everything committed; at the deadline, the reason why not."""
        try:
            async with asyncio.timeout(within_s):
                while True:
                    groups = dict(zip(self.names, await asyncio.gather(*map(observer.group, self.names)), strict=True))
                    problem = unconverged(groups)
                    if not problem:
                        return ""
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            return f"after {within_s:g} s {problem}"

    async def replicas(self, observer: Observer) -> dict[str, Replica]:
        """The digest of every node at one index. QuorateError if a node does not answer, or they never have the same index."""
        for _ in range(DIGEST_ATTEMPTS):
            replies = await asyncio.gather(*(observer.ask(name, "digest", "default", within_ms=DIGEST_MS_MAX) for name in self.names))
            found = {name: _replica(each) for name, each in zip(self.names, replies, strict=True)}
            if len({replica.index for replica in found.values()}) == 1:
                return found
            await asyncio.sleep(POLL_S)
        indexes = ", ".join(f"{name} {replica.index}" for name, replica in found.items())
        raise UnsuitableCluster(f"the nodes never stood at one index: {indexes}")


def _lacking(record: ClusterRecord, scenario: Scenario, engine: str) -> Iterator[str]:
    """What that cluster lacks for the scenario."""
    if record.proxy is None:
        yield "has no fault proxy"
    if engine and record.engine != engine:
        yield f"runs {record.engine}, not {engine}"
    if len(record.nodes) != scenario.nodes:
        yield f"has {len(record.nodes)} nodes, not {scenario.nodes}"
    has = dict(flat(record.settings))
    if not all(has.get(name) for name, _ in flat(FAULTS_ON)):
        yield "takes no faults of disks and clocks"
    if other := [f"{name}={value}" for name, value in flat(scenario.settings) if has.get(name) != value]:
        yield f"has not {', '.join(other)}"


def _command(scenario: Scenario, engine: str) -> str:
    """The command that starts a suitable cluster."""
    settings = [f"--set {name}={value}" for name, value in flat(scenario.settings)]
    return " ".join(["quorate up --proxy --faults", f"--nodes {scenario.nodes} --engine {engine}", *settings])


def flat(settings: Settings, above: str = "") -> Iterator[tuple[str, object]]:
    """("log.keep_mib", 1) ..., as `--set` has them."""
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from flat(value, f"{above}{name}.")
        else:
            yield f"{above}{name}", value


def unconverged(groups: Mapping[str, GroupStatus | None]) -> str:
    """What is missing, as text; empty if nothing is."""
    silent = [name for name, group in groups.items() if group is None]
    if silent:
        return f"{', '.join(silent)} did not answer"
    seen = {name: group for name, group in groups.items() if group is not None}
    leaders = [name for name, group in seen.items() if group.role == "leader"]
    if len(leaders) != 1:
        return f"{', '.join(leaders) or 'nobody'} led"
    if others := [name for name, group in seen.items() if group.leader != leaders[0]]:
        return f"{', '.join(others)} did not follow {leaders[0]}"
    members = {member.name for member in seen[leaders[0]].members if member.voter}
    if missing := [name for name in seen if name not in members]:
        return f"{', '.join(missing)} had no vote"
    behind = [f"{name} at {group.applied} of {group.commit}" for name, group in seen.items() if group.applied < group.commit]
    if behind or len({group.applied for group in seen.values()}) > 1:
        return "not all had applied everything: " + ", ".join(f"{name} at {group.applied}" for name, group in seen.items())
    return ""


def _flight(row: object, began_ns: int) -> Flight:
    match row:
        case [str(link), str(kind), int(term), int(number), int(sent_ns), int() | None as arrived_ns, str(fate)]:
            arrived_ms = None if arrived_ns is None else (arrived_ns - began_ns) / NS_PER_MS
            known: Fate = next((each for each in FATES if each == fate), "held")  # a frame still under way counts as held
            return Flight(link, kind, term, number, (sent_ns - began_ns) / NS_PER_MS, arrived_ms, known)
    raise UnsuitableCluster(f"no frame: {row!r:.100}")


def _replica(reply: object) -> Replica:
    match reply:
        case {"index": int(index), "digest": str(digest)}:
            return Replica(index, digest)
    raise UnsuitableCluster(f"no digest: {reply!r:.100}")
