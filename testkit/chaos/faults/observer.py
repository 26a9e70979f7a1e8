"""Observes which faults are in force in a live cluster, regardless of who injected them. `ledger` decides what they mean.

Each place is asked for its own state: the proxy for its links, the operating system or Docker for processes, and a node for its devices.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from quorate.clock import NS_PER_S, BootClock
from quorate.cluster.client.faults import DISK, FAULTS_METHOD, LINK, ActiveFault, FaultReport
from quorate.cluster.client.status import decode
from quorate.cluster.targets import Capability, Target
from quorate.errors import QuorateError, Unavailable, Uncertain
from quorate.testkit.chaos.faults import claims
from quorate.testkit.chaos.faults.devices import STOPPING, device_state
from quorate.testkit.chaos.faults.kinds import Learner, Remove
from quorate.testkit.chaos.faults.ledger import (
    DEVICES,
    DOWN,
    KILLED,
    LINKS,
    MEMBERS,
    PAUSED,
    PROCESSES,
    PROXY_DOWN,
    SILENT,
    Observation,
    Place,
    Sighting,
)
from quorate.testkit.chaos.faults.links import ProxyClient
from quorate.testkit.chaos.observe import NodeConnection
from quorate.testkit.node_faults.active_faults import link_faults

POLL_S = 0.2
"""The interval between two observations of a place. A foreign fault that is shorter can go unnoticed."""
RESPONSE_S = 2.0
"""How long to wait for an observation. It also bounds how much the last observation of a fault can delay the fault's end."""
SILENCE_S = 4.0
"""How long a node or the proxy of a remote cluster may fail to respond before that counts as a foreign fault."""
DAMAGING = {*STOPPING, "skip_sync", "free_bytes"}
"""The disk fault settings that can stop a correct node, at once or after its next restart."""


class FaultObserver:
    """Passes each observation to `record`. A place that does not respond yields none, except for a long silence."""

    def __init__(self, cluster: Target, proxy: ProxyClient | None, record: Callable[[Observation], None]) -> None:
        self._cluster = cluster
        self._proxy = proxy
        self._record = record
        self._clock = BootClock()
        self._connections: dict[str, NodeConnection] = {}
        self._heard_ns: dict[str, int] = {}
        """When each node last responded. The proxy has the empty name."""
        self._unresponsive: set[str] = set()
        self._exits_seen = set(cluster.endings.unexpected)
        self._readers: dict[str, Callable[[str], Awaitable[list[Sighting]]]] = {
            LINKS: self._links,
            PROCESSES: self._process,
            DEVICES: self._devices,
            MEMBERS: self._members,
        }

    @property
    def places(self) -> list[Place]:
        kinds = (PROCESSES, DEVICES) if self._cluster.has(Capability.PROCESSES) else (DEVICES,)
        return [Place(LINKS), Place(MEMBERS), *(Place(what, name) for what in kinds for name in self._cluster.names)]

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def observe(self, places: Iterable[Place]) -> None:
        await asyncio.gather(*map(self._observe, places))

    async def poll(self, place: Place) -> None:
        """Observes a place until the task is cancelled. Each place has its own task, so that a silent one delays no other."""
        while True:
            await asyncio.sleep(POLL_S)
            await self._observe(place)

    async def _observe(self, place: Place) -> None:
        began_ns = self._clock.now_ns()
        has_responded = True
        try:
            async with asyncio.timeout(RESPONSE_S):
                sightings = await self._readers[place.what](place.node)
        except (QuorateError, TimeoutError) as error:
            has_responded = not isinstance(error, Unavailable | Uncertain | TimeoutError)
        else:
            self._record(Observation(place, began_ns, self._clock.now_ns(), sightings))
        if not self._cluster.has(Capability.PROCESSES) and (place.what == DEVICES or (place.what == LINKS and self._proxy is not None)):
            self._track_silence(place.node, began_ns, has_responded=has_responded)

    def _track_silence(self, name: str, asked_ns: int, *, has_responded: bool) -> None:
        place, now_ns = Place(SILENT, name), self._clock.now_ns()
        heard_ns = self._heard_ns.setdefault(name, asked_ns)
        if has_responded:
            self._heard_ns[name] = now_ns
            self._unresponsive.discard(name)
            self._record(Observation(place, now_ns, now_ns, []))
            return
        if name in self._connections:
            self._connections[name].close()  # TCP's backoff would keep this connection silent long after the network has recovered.
        if name not in self._unresponsive:
            self._unresponsive.add(name)  # One timeout can also mean that this process was held up.
        elif now_ns - heard_ns >= SILENCE_S * NS_PER_S:
            silence = Sighting(SILENT, "", f"{name or 'the fault proxy'} did not respond to the run", (name,) if name else ())
            self._record(Observation(place, heard_ns, heard_ns, [silence]))

    async def _links(self, _: str) -> list[Sighting]:
        if self._proxy is None:
            return await self._links_known_to_nodes()
        if await asyncio.to_thread(lambda: self._cluster.is_proxy_down):
            return [Sighting(PROXY_DOWN, "", "the fault proxy was not running")]
        transactions, links = await self._proxy.faults(), await self._proxy.links()
        toxics = {name: link.counts["toxics"] for name, link in links.items()}
        affected = {each["id"]: tuple(names) for each in transactions if isinstance(names := each["links"], dict)}
        affected[""] = tuple(name for name, count in toxics.items() if count)
        described = link_faults(transactions, [{"link": name, "toxics": count} for name, count in toxics.items()])
        return [Sighting(LINK, fault.id, fault.text, links=affected[fault.id]) for fault in described]

    async def _links_known_to_nodes(self) -> list[Sighting]:
        """Asks the nodes, which can be behind a proxy whose address was not given."""
        for name in self._cluster.names:
            with suppress(QuorateError):
                return [Sighting(LINK, fault.id, fault.text) for fault in await self._reported(name) if fault.kind == LINK]
        raise Unavailable("no node reports link faults")

    async def _process(self, name: str) -> list[Sighting]:
        process = await asyncio.to_thread(self._cluster.process, name)
        await asyncio.to_thread(self._cluster.endings.check, name, process)
        found = {"paused": [Sighting(PAUSED, "", f"{name} was paused", (name,))], "down": [Sighting(DOWN, "", "", (name,))]}
        exits = {each for each in self._cluster.endings.unexpected if each.node == name and each.was_requested}
        # A node that was restarted between two observations is reported once.
        is_killed = exits - self._exits_seen or any(each.identity == process.identity for each in exits)
        self._exits_seen |= exits
        return found.get(process.state, []) + ([Sighting(KILLED, "", f"{name} was killed or stopped", (name,))] if is_killed else [])

    async def _devices(self, name: str) -> list[Sighting]:
        if self._cluster.has(Capability.PROCESSES):
            match (await asyncio.to_thread(self._cluster.process, name)).state:
                case "down":
                    return []  # These faults end with the process.
                case "paused":
                    raise Unavailable(f"{name} is paused")
        state = device_state(name, await self._ask(name, "fault_status"))
        if state.is_healthy:
            return []  # The full report is more expensive, because the node queries the proxy for it.
        is_damaging = not DAMAGING.isdisjoint(state.disk)
        return [
            Sighting(fault.kind, fault.id, fault.text, (name,), can_stop_node=fault.kind == DISK and is_damaging)
            for fault in await self._reported(name)
            if fault.kind != LINK
        ]

    async def _members(self, _: str) -> list[Sighting]:
        held = await asyncio.to_thread(claims.active, self._cluster)
        return [
            Sighting(verb, id, f"{verb} {node}", (node,), can_stop_node=verb not in (Remove.verb, Learner.verb)) for verb, node, id in held
        ]

    async def _reported(self, name: str) -> tuple[ActiveFault, ...]:
        return decode(FaultReport, await self._ask(name, FAULTS_METHOD)).active

    async def _ask(self, name: str, method: str) -> object:
        if name not in self._connections:
            self._connections[name] = NodeConnection(self._cluster.client_address(name), self._cluster.credentials)
        return await self._connections[name].ask(method, within_ms=round(RESPONSE_S * 1_000))
