"""Injects a scenario's faults at their points, and repairs each one after a while."""

import asyncio
from contextvars import Context
from typing import TYPE_CHECKING

from quorate.testkit.node_simulator.host import Host
from quorate.transactions.model.records import GROUP
from tests.support.transactions.programs.sagas.application import Member
from tests.support.transactions.programs.sagas.history import Disturbance
from tests.support.transactions.programs.sagas.syntax import SHUTDOWN_TIMEOUT_S, Fault, FaultKind

if TYPE_CHECKING:
    from tests.support.transactions.programs.sagas.world import World

PAUSE_S, OUTAGE_S, RESTART_S = 8.0, 12.0, 2.0
"""A pause outlasts the heartbeat timeout, and an outage of the cluster outlasts the timeout of a request."""
SNAPSHOT_INTERVAL = 11
"""The number of points between snapshots. A restarted node then recovers from a snapshot and a few entries, or is sent a snapshot."""


class Nemesis:
    def __init__(self, world: World) -> None:
        self._world, self._cluster = world, world.cluster
        self._victim = world.members[0]

    def on_point(self, name: str) -> None:
        world, points = self._world, self._world.history.points
        self._victim = next((each for each in world.members if each.process is self._cluster.loop.current), self._victim)
        if len(points) % SNAPSHOT_INTERVAL == 0:
            for replica in self._cluster.replicas(GROUP):
                self._cluster.hosts[replica.node].process.call(replica.snapshots.take_soon)
        for fault in world.scenario.faults:
            if fault.point_index == len(points) and fault.delay_s:
                world.spawn(self._strike_later(fault, self._victim))
            elif fault.point_index == len(points):
                Context().run(self._strike, fault, self._victim)
        points.append(name)

    async def _strike_later(self, fault: Fault, member: Member) -> None:
        await asyncio.sleep(fault.delay_s)
        self._strike(fault, member)

    def _strike(self, fault: Fault, member: Member) -> None:
        cluster, world, process = self._cluster, self._world, member.process
        if fault.kind in (FaultKind.KILL_LEADER, FaultKind.KILL_CLUSTER):
            leader = cluster.leader(GROUP)
            for host in cluster.hosts.values():
                if host.is_up and not host.process.is_paused and (host.name == leader or fault.kind is FaultKind.KILL_CLUSTER):
                    # The node may be in the middle of a callback. It is silenced at once, and dies when that callback has returned.
                    host.pause()
                    cluster.streams.died(host.process, power_loss=fault.is_power_loss)
                    world.spawn(self._restart(host, fault))
            return
        if not process.alive or process.is_paused:
            return
        self._record(fault.kind, process.name, PAUSE_S if fault.kind is FaultKind.PAUSE else 0)
        if fault.kind is FaultKind.PAUSE:
            process.pause()
            world.spawn(self._resume(member))
        elif fault.kind is FaultKind.DISCONNECT_DATABASE:
            member.disconnect()
        else:
            if fault.kind is FaultKind.KILL:
                member.kill(power_loss=fault.is_power_loss)
            if not member.should_leave.is_set():
                member.should_leave.set()
                world.spawn(self._replace(member))

    async def _resume(self, member: Member) -> None:
        await asyncio.sleep(PAUSE_S)
        member.process.resume()

    async def _replace(self, member: Member) -> None:
        self._world.add_worker()
        await asyncio.sleep(SHUTDOWN_TIMEOUT_S - 0.001)
        from_s = self._cluster.loop.time()
        if member.process.alive and member.is_serving:  # Its steps are about to be interrupted, which is as bad as a kill.
            await self._world.until(lambda: not (member.process.alive and member.is_serving))
            self._world.history.disturbances.append(Disturbance(FaultKind.KILL, member.process.name, from_s, self._cluster.loop.time()))

    async def _restart(self, host: Host, fault: Fault) -> None:
        from_s = self._cluster.loop.time()
        host.crash(power_loss=fault.is_power_loss)
        await asyncio.sleep(OUTAGE_S if fault.kind is FaultKind.KILL_CLUSTER else RESTART_S)
        host.start()
        await self._world.until(lambda: self._cluster.leader(GROUP) is not None)
        self._world.history.disturbances.append(Disturbance(fault.kind, host.name, from_s, self._cluster.loop.time()))

    def _record(self, kind: FaultKind, process: str, duration_s: float) -> None:
        now_s = self._cluster.loop.time()
        self._world.history.disturbances.append(Disturbance(kind, process, now_s, now_s + duration_s))
