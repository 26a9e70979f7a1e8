"""Monitors a running cluster from outside: each node's role and progress, each link's state, and whether the proxy is running.

The monitor records only what it observes. A node that does not respond is `unreachable`, `paused` or `down`, depending on the state of its
process.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import aiohttp

from quorate.cluster.client.connection import Connection
from quorate.cluster.client.probe import has_stopped
from quorate.cluster.client.status import GroupStatus, NodeStatus, decode_status
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials, connector_to
from quorate.cluster.targets import Process, Target
from quorate.cluster.wire.tcp import connect, resolve, split_address
from quorate.errors import QuorateError, Unavailable
from quorate.testkit.chaos.record import LinkState, Progress, Reachability, ResourceSample, Role, RoleSpan
from quorate.testkit.chaos.source_facts import sample_resources

POLL_S = 0.1
"""The interval between status requests to a node. It is a tenth of the default election timeout."""
RESPONSE_TIMEOUT_MS = 300
"""The response timeout. A local node that takes longer counts as unreachable."""
NO_DEADLINE_MS = 1 << 62
"""The deadline passed to the connection. It is so far away that it never expires, because callers apply their own timeouts."""
READY_POLL_S = 0.02
LINKS_POLL_S = 0.2
"""The interval between polls of the links' states. The HTML report mentions this interval next to the reachability matrix."""
RESOURCE_POLL_S = 1.0
PROXY_S = 2.0
"""The timeout for requests to the proxy. It is generous because the proxy is a busy process."""
COUNTERS = ("delivered", "dropped", "duplicated", "inverted", "corrupted", "torn", "carried_over", "resets")
ROLES: Mapping[str, Role] = {"leader": "leader", "follower": "follower", "learner": "learner", "observer": "learner", "failed": "down"}
PROCESS_ROLES: Mapping[str, Role] = {"paused": "paused", "down": "down"}
CUTTING_FIELDS = ("cut", "black_hole", "half_open", "refuse")
LOSING_FIELDS = {*CUTTING_FIELDS, "drop_ppm", "corrupt_ppm", "tear_ppm", "close_after_bytes", "reset_after_ns", "close_after_ns"}


class NodeConnection:
    """A connection to one node. The connection is opened on first use.

    Over TLS, it authenticates with `credentials`. By default, the credentials are read from the environment.
    """

    def __init__(self, address: str, credentials: Credentials | None = None) -> None:
        self._address = address
        self._credentials = credentials or Credentials.from_environment()
        self._connection: Connection | None = None
        self._opening = asyncio.Lock()

    async def ask(self, method: str, *params: object, within_ms: int = RESPONSE_TIMEOUT_MS) -> object:
        """Calls a method and returns the response. Raises QuorateError if the call fails or times out."""
        try:
            async with asyncio.timeout(within_ms / 1_000):
                async with self._opening:
                    if self._connection is None or not self._connection.is_open:
                        self._connection = await self._open()
                return await self._connection.call(method, params, NO_DEADLINE_MS)
        except (OSError, TimeoutError) as error:
            raise Unavailable(f"{self._address} did not respond: {str(error) or 'timed out'}") from None

    async def _open(self) -> Connection:
        made = Connection(on_notification=lambda *_: None, on_closed=lambda *_: None)
        host, port = split_address(self._address)
        connector = connector_to(host, self._credentials)
        await (connector.connect if connector else connect)(lambda: made, await resolve(host, port))
        if connector is not None and any(login := self._credentials.login()):
            try:
                await made.call("login", login, NO_DEADLINE_MS)
            except BaseException:
                made.abort("the login failed")
                raise
        return made

    def close(self) -> None:
        if self._connection is not None:
            self._connection.abort("monitoring stopped")


@dataclass(slots=True)
class NodeTimeline:
    """The roles and progress of one node over time."""

    spans: list[RoleSpan] = field(default_factory=list)
    progress: list[Progress] = field(default_factory=list)

    @property
    def answers(self) -> bool:
        return bool(self.spans) and self.spans[-1].state not in ("down", "unreachable")

    def see(self, at_ms: float, state: Role, term: int) -> None:
        """Records a node's observed role and term. If neither has changed, the last `RoleSpan` is extended. An unreachable node keeps its
        last known term.
        """
        last = self.spans[-1] if self.spans else None
        term = term or (last.term if last is not None else 0)
        if last is None:
            self.spans.append(RoleSpan(at_ms, at_ms, state, term))
        else:
            self.spans[-1] = replace(last, end_ms=at_ms)
            if (last.state, last.term) != (state, term):
                self.spans.append(RoleSpan(at_ms, at_ms, state, term))


class ClusterMonitor:
    """Monitors the cluster between calls to `start` and `stop`."""

    def __init__(self, cluster: Target, now_ms: Callable[[], float]) -> None:
        self._cluster = cluster
        self._now_ms = now_ms
        self._connections = {name: NodeConnection(address, cluster.credentials) for name, address in cluster.addresses.items()}
        self._control = cluster.proxy_address
        self.timelines = {name: NodeTimeline() for name in cluster.names}
        self.held: dict[str, list[ResourceSample]] = {}
        """The resource samples of each process, including the proxy and the clients."""
        self.reachability: list[Reachability] = []
        self.links: dict[str, Mapping[str, object]] = {}
        """The last reported state of each link."""
        self.modes: dict[str, str] = {}
        self.proxy_died_ms: float | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._cluster.check_exits()
        self._tasks = [asyncio.create_task(self._watch(name)) for name in self._connections]
        self._tasks.append(asyncio.create_task(self._sample_resources()))
        if self._control:
            self._tasks.append(asyncio.create_task(self._watch_links()))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        for line in self._connections.values():
            line.close()
        for name in self._connections:
            await self._check_process(name)

    def check(self) -> None:
        """Raises the error that stopped a monitoring task, if there was one."""
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    async def status(self, name: str) -> NodeStatus | None:
        """Returns a node's current status, or None if it does not respond."""
        try:
            return decode_status(await self._connections[name].ask("status"))
        except QuorateError:
            return None

    async def group(self, name: str) -> GroupStatus | None:
        status = await self.status(name)
        return None if status is None else status.groups.get(DEFAULT_GROUP)

    async def wait_ready(self, name: str, within_s: float) -> None:
        """Waits until a restarted node is ready and has caught up with the other nodes, or until the timeout.

        The node must apply every entry that the other nodes had committed when it first reported ready. Readiness alone is not enough,
        because a node reports ready as soon as it has all the entries that it knows about. Nodes in older terms are ignored, because a
        manually replaced primary can hold entries that no other node will ever have.
        """
        goal = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while True:
                    status = await self.status(name)
                    if status is not None and status.ready:
                        mine = status.groups[DEFAULT_GROUP]
                        if not goal:
                            groups = [group for each in self._connections if (group := await self.group(each)) is not None]
                            goal = max([group.commit for group in groups if group.term >= mine.term], default=0)
                        if mine.applied >= goal:
                            return
                    await asyncio.sleep(READY_POLL_S)

    async def ask(self, name: str, method: str, *params: object, within_ms: int) -> object:
        return await self._connections[name].ask(method, *params, within_ms=within_ms)

    async def _watch(self, name: str) -> None:
        timeline = self.timelines[name]
        while True:
            asked = self._now_ms()
            status = await self.status(name)
            group = None if status is None else status.groups.get(DEFAULT_GROUP)
            now = self._now_ms()
            if status is not None and has_stopped(status):
                await self._check_stopped(name)
            if group is None:
                state = (await self._check_process(name)).state
                timeline.see(asked, PROCESS_ROLES.get(state, "unreachable"), 0)
            else:
                timeline.see(now, ROLES.get(group.role, "candidate"), group.term)
                timeline.progress.append(Progress(now, group.commit, group.applied))
            await asyncio.sleep(POLL_S)

    async def _check_stopped(self, name: str) -> None:
        """Confirms that a node's replica has stopped, and records the event.

        The node might have been restarted since it first reported the failure. This method therefore identifies the node's process first
        and then requests the status again.
        """
        process = await self._check_process(name)
        status = await self.status(name)
        if status is not None and has_stopped(status):
            self._cluster.endings.stopped(name, process, status.ready_detail)

    async def _check_process(self, name: str) -> Process:
        """Returns the state of a node's process, and records an unexpected exit."""
        try:
            process = await asyncio.to_thread(self._cluster.process, name)
        except QuorateError:
            return Process("unknown")  # The container was removed, or Docker has stopped. Healing reports that.
        self._cluster.endings.check(name, process)
        return process

    async def _sample_resources(self) -> None:
        while True:
            for name, each in sample_resources(self._cluster, self._now_ms()).items():
                if name in self.timelines and not self.timelines[name].answers:
                    continue  # A process that is still starting is not representative.
                self.held.setdefault(name, []).append(each)
            await asyncio.sleep(RESOURCE_POLL_S)

    async def _watch_links(self) -> None:
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(PROXY_S)) as http:
            while True:
                try:
                    async with http.get(f"http://{self._control}/links") as response:
                        self._record_links((await response.json())["links"])
                except aiohttp.ClientConnectorError:
                    self.proxy_died_ms = self._now_ms()
                    return
                except aiohttp.ClientError, TimeoutError, OSError:
                    pass  # The proxy is busy. If it has died, the next connection fails.
                await asyncio.sleep(LINKS_POLL_S)

    def _record_links(self, links: Sequence[Mapping[str, object]]) -> None:
        self.links = {str(link["link"]): link for link in links}
        self.modes = {"clients" if "client" in name else "peers": str(link["mode"]) for name, link in self.links.items()}
        states = {name: link_state(link) for name, link in self.links.items()}
        changed = {name: state for name, state in states.items() if state != "open"}
        if not self.reachability or dict(self.reachability[-1].links) != changed:
            self.reachability.append(Reachability(self._now_ms(), changed))

    @property
    def frames(self) -> dict[str, int]:
        """The proxy's counters, summed over all links."""
        return {name: sum(number(link.get(name)) for link in self.links.values()) for name in COUNTERS}


def link_state(link: Mapping[str, object]) -> LinkState:
    """Classifies a link by its effect on frames, based on the state that the proxy reports."""
    fault = link.get("fault")
    if link.get("state") != "faulty" or not isinstance(fault, Mapping):
        return "open"
    if any(fault.get(name) for name in CUTTING_FIELDS) and not fault.get("only") and not fault.get("first"):
        return "cut"
    if LOSING_FIELDS & fault.keys():
        return "lossy"
    return "duplicating" if "duplicate_ppm" in fault else "reordering" if "reorder_ppm" in fault else "slow"


def number(value: object) -> int:
    return value if isinstance(value, int) else 0
