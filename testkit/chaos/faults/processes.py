"""Injects the process faults `kill`, `stop`, `restart` and `pause`.

A paused process resumes when the pause expires, even if the process that paused it was killed (see pause_watchdog.py). A killed or stopped
process is restarted by `end`. A simulated power failure affects all of the selected nodes at once, so every disk is stalled before the
first node dies. Otherwise, data that survived on one node could hide a premature acknowledgement.
"""

import asyncio
from collections.abc import Coroutine, Iterable
from contextlib import suppress

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local import LocalCluster, LocalError
from quorate.cluster.local.directory import PROCESS_SUFFIX
from quorate.cluster.targets import Target
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults.devices import NodeFaults
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish, finish_in_thread
from quorate.testkit.chaos.faults.kinds import Kill, NotAFault, Pause, Restart, Stop
from quorate.testkit.chaos.faults.pause_watchdog import PauseWatchdog

STALL_S = 0.2
"""How long the disks stall before a crash that should lose data. A node under load writes every few milliseconds."""
STALL_TTL_S = 10.0
"""The time after which stalled disks resume automatically if the crash never happens."""
EXIT_S = 5.0
"""How long to wait for a process to exit after a crash request. A process that is still running after this time is killed."""
POLL_S = 0.005


class ProcessInjector(Injector):
    def __init__(self, cluster: Target, node_faults: NodeFaults) -> None:
        self._cluster = cluster
        self._node_faults = node_faults
        self._watchdogs: dict[str, PauseWatchdog] = {}
        """The watchdog of each pause, keyed by fault ID."""

    async def begin(self, injection: Injection) -> None:
        fault, names = injection.fault, injection.nodes
        for name in names:
            if not await finish_in_thread(self._cluster.is_running, name):
                raise NotAFault(f"{fault.verb}: {name} is not running; start it with `quorate start {name}`, or heal the cluster")
        injection.restore += names
        await finish_in_thread(self._record, injection)
        affected_count = len(names)
        match fault:
            case Kill(lose_unsynced=True) | Kill(torn_tail=True):
                await self._fail_power(injection, torn=fault.torn_tail)
            case Kill():
                await finish_in_thread(self._cluster.kill, *names)
            case Stop():
                await finish_in_thread(self._cluster.stop, *names)
            case Restart():
                await finish_in_thread(self._cluster.restart, *names)
            case Pause():
                # A node that is already paused belongs to the fault that paused it.
                running = [name for name in names if (await finish_in_thread(self._cluster.process, name)).state != "paused"]
                if not running and not self._watchdogs:
                    injection.restore.clear()
                    raise NotAFault(
                        f"pause: another command has paused {', '.join(names)}; wait for that to end, or run `quorate chaos heal`"
                    )
                affected_count = len(running)
                await self._pause(injection, running)
        injection.add("processes", affected_count)

    def _record(self, injection: Injection) -> None:
        """Lets `quorate status` name the fault, which the affected nodes cannot report."""
        if isinstance(self._cluster, LocalCluster):
            for name in injection.nodes:
                (self._cluster.directory.node_path(name) / f"{injection.id}.{injection.fault.verb}.{PROCESS_SUFFIX}").touch()

    def _forget(self, id: str = "*") -> None:
        if isinstance(self._cluster, LocalCluster):
            for path in self._cluster.directory.fault_paths(id, PROCESS_SUFFIX):
                path.unlink(missing_ok=True)

    async def _fail_power(self, injection: Injection, *, torn: bool) -> None:
        """Simulates a power failure in which the most recent writes are lost, either completely or in part."""
        await _all(
            _unless_unavailable(self._node_faults.set_disk(name, {"stall": True}, ttl_s=STALL_TTL_S, by=injection.id))
            for name in injection.nodes
        )
        await asyncio.sleep(STALL_S)
        # The crash requests must not be cancelled. Otherwise the injector would not know which nodes are about to exit and need a restart.
        await finish(self._crash(injection, torn=torn))

    async def _crash(self, injection: Injection, *, torn: bool) -> None:
        names = injection.nodes
        for name in names:
            self._cluster.endings.expect_exit(name, await finish_in_thread(self._cluster.process, name))
        lost = await _all(_unless_unavailable(self._node_faults.crash(name, torn=torn, seed=injection.seed, stall_ms=0)) for name in names)
        # After responding, a node truncates its last write and only then exits, so wait for the exit before killing it.
        await finish_in_thread(self._wait_exit, [name for name, count in zip(names, lost, strict=True) if count is not None])
        await finish_in_thread(self._cluster.kill, *names)
        injection.add("bytes not synced", sum(count or 0 for count in lost))
        injection.notes += [
            f"{name} wrote nothing in its last {STALL_S * 1_000:g} ms, so no data was lost; check that the cluster is under load"
            for name, count in zip(names, lost, strict=True)
            if not count
        ]

    def _wait_exit(self, names: Iterable[str]) -> None:
        deadline = monotonic() + EXIT_S
        while any(map(self._cluster.is_running, names)) and monotonic() < deadline:
            sleep_blocking(POLL_S)

    async def _pause(self, injection: Injection, names: list[str]) -> None:
        # The watchdog starts first, so that the nodes resume no matter what happens to this process.
        watchdog = self._watchdogs[injection.id] = await finish_in_thread(PauseWatchdog, self._cluster, names, injection.ttl_s)
        for name in names:
            await finish_in_thread(self._cluster.pause, name)
        watchdog.start_timer()

    async def end(self, injection: Injection) -> None:
        await finish_in_thread(self._forget, injection.id)
        match injection.fault:
            case Kill() | Stop():
                # If a node has been started since, whatever has stopped it again is not this fault.
                if names := [name for name in injection.restore if name not in injection.early_ends]:
                    await finish_in_thread(self._cluster.start, *names)
            case Pause():
                if (watchdog := self._watchdogs.pop(injection.id, None)) is not None:
                    await finish_in_thread(watchdog.resume)

    async def heal(self) -> tuple[str, ...]:
        """Resumes all paused nodes and returns their names."""
        await finish_in_thread(self._forget)
        for watchdog in self._watchdogs.values():
            await finish_in_thread(watchdog.resume)
        self._watchdogs.clear()
        paused = tuple(name for name in self._cluster.names if self._cluster.process(name).state == "paused")
        for name in paused:
            with suppress(LocalError, Unavailable):  # The process may have exited in the meantime.
                await finish_in_thread(self._cluster.resume, name)
        return paused


async def _unless_unavailable[T](work: Coroutine[object, object, T]) -> T | None:
    """Awaits a request to a node that is about to be killed. Returns the result, or None if the node does not respond.

    A node might not respond because it is still starting or is affected by another fault. The caller kills the node whether or not it
    responds.
    """
    try:
        return await work
    except Unavailable:
        return None


async def _all[T](works: Iterable[Coroutine[object, object, T]]) -> list[T]:
    """Runs all coroutines concurrently to completion, and then raises the first error, if any."""
    results: list[T] = []
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
