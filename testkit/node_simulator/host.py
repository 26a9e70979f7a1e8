"""A simulated machine that runs one real node, with its own disk, clock and power supply.

Only the disk's contents and the clock survive a crash.
"""

from collections.abc import Callable
from errno import EIO
from pathlib import Path
from random import Random

import structlog

from quorate.cluster.config.settings import TICK_MS, DiskConfig, GroupConfig, HttpConfig, Listener, MemberConfig, NodeConfig
from quorate.cluster.node.capacity.memory_limits import MemoryLimit
from quorate.cluster.node.environment import Environment, MakeCore
from quorate.cluster.node.node import Node
from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.world.clock import DRIFT_MAX_PPM, NodeClock
from quorate.testkit.engine_simulator.world.policy import PPM
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_faults.faulty_files import Crash
from quorate.testkit.node_simulator.disk import JournalSteps, SimulatedDisk
from quorate.testkit.node_simulator.loop import Process, SimulatedLoop
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.testkit.node_simulator.streams import SimulatedStreams, resolve
from quorate.testkit.node_simulator.trace import Trace

PEER_PORT, CLIENT_PORT = 7000, 7001
EPOCH_MS = 1_700_000_000_000
"""The wall-clock time at which every run starts."""
# The amount by which `WorkClock` advances each time it is read. It makes time-sliced work yield after a few steps, as it would on a busy
# machine.
WORK_STEP_S = 0.0007
POWER_LOSS_STEPS_MAX = 12


class HostClock:
    """The machine's clock, which implements the `Clock` interface."""

    def __init__(self, loop: SimulatedLoop, rng: Random) -> None:
        self._loop = loop
        self._clock = NodeClock(TICK_MS * MILLISECOND, rng.randrange(1_000 * SECOND), rng.randint(-DRIFT_MAX_PPM, DRIFT_MAX_PPM))

    def now_ms(self) -> int:
        return self._clock.local_ns(self._loop.now_ns) // MILLISECOND

    def drift(self, ppm: int) -> None:
        self._clock.drift(self._loop.now_ns, ppm)


class WorkClock:
    """The clock that a node uses to divide long-running work into time slices. The clock advances each time it is read, independently of
    virtual time.
    """

    def __init__(self) -> None:
        self._work_reads = 0

    def __call__(self) -> float:
        self._work_reads += 1
        return self._work_reads * WORK_STEP_S


class Host:
    """One machine of the cluster."""

    def __init__(
        self, seed: int, number: int, settings: RunSettings, loop: SimulatedLoop, streams: SimulatedStreams, trace: Trace, core: MakeCore
    ) -> None:
        self.name: NodeId = f"n{number}"
        self.node: Node | None = None
        self.process: Process | None = None
        self.failure = ""
        """The reason why the node exited unexpectedly, or an empty string if it did not."""
        self.may_start_again = True
        """True if a node that has lost writes starts again to be rebuilt, as it does in a real process."""
        self.has_slow_disk = False
        self.sync_delay_ns = 0
        """The time that is added to every sync."""
        self.free_bytes = 1 << 40
        self.memory_limits: list[MemoryLimit] = []
        """The memory limits that the node reads on startup. If the list is empty, the node has no storage quota."""
        self.wall_clock_offset_ms = 0
        """The offset of this machine's wall clock from the true time."""
        self.life = 0
        self._is_killed = False
        """True while a process kill is interrupting a disk write. The value is False if the cause of the interruption is a power loss."""
        self._loop, self._streams, self._trace, self._settings, self._make_core = loop, streams, trace, settings, core
        self.rng = Random(f"{seed}/{self.name}")
        self.clock = HostClock(loop, self.rng)
        self.disk = SimulatedDisk(self.rng, lambda: self._down(power_loss=not self._is_killed))
        self._steps: JournalSteps
        members = {
            f"n{each}": MemberConfig(number=each, peer=f"n{each}:{PEER_PORT}", client=f"n{each}:{CLIENT_PORT}")
            for each in range(1, settings.nodes + 1)
        }
        self.config = NodeConfig(
            cluster="simulated",
            node=self.name,
            data=Path("/data"),
            peer=Listener(listen=f"{self.name}:{PEER_PORT}"),
            client=Listener(listen=f"{self.name}:{CLIENT_PORT}"),
            http=HttpConfig(enabled=False),
            members=members,
            join=self.name not in members,
            engine=settings.engine,
            groups={group: GroupConfig() for group in settings.group_names},
            timing=settings.timing,
            log=settings.log,
            disk=DiskConfig(reserve_mib=settings.reserve_mib),
        )

    def __repr__(self) -> str:
        return f"<Host {self.name} life={self.life}{'' if self.is_up else ' down'}>"

    @property
    def is_up(self) -> bool:
        return self.process is not None and self.process.alive

    @property
    def address(self) -> str:
        return self.config.client.listen

    def unix_ms(self) -> int:
        return EPOCH_MS + self._loop.now_ns // MILLISECOND + self.wall_clock_offset_ms

    def start(self) -> None:
        """Powers the machine on and starts the node with the disk's current contents."""
        assert not self.is_up, self
        self._trace.record(self.name, "starts")
        self.disk.restart()
        self._streams.powered_off.discard(self.name)
        self.life += 1
        self.process = self._loop.process(self.name)
        self.process.work_ns = self._latency
        self.process.context.run(structlog.contextvars.bind_contextvars, node=self.name)
        self._steps = JournalSteps(self._loop, self._latency)
        self._steps.in_thread = self.process.in_thread = self.disk.when_responsive
        self.process.spawn(self._run_node(self.process))

    async def _run_node(self, process: Process) -> None:
        environment = Environment(
            clock=self.clock,
            unix_ms=self.unix_ms,
            work_s=WorkClock(),
            files=self.disk,
            free_bytes=lambda directory: self.free_bytes,
            memory_limits=lambda: self.memory_limits,
            rng=Random(self.rng.getrandbits(64)),
            resolve=resolve,
            in_background=self._in_background,
            steps_journal=self._steps.put,
            make_core=self._make_core,
            build="simulated",
            timer_rests=self._settings.timer_rests,
            records_activity=False,
            on_hosting=lambda: None,
        )
        self.node = Node(self.config, environment)
        try:
            await self.node.run()
            while self.node is not None and self.node.starts_again and self.may_start_again and process.alive:
                self._steps.forget()
                self.node = Node(self.config, environment)
                await self.node.run()
            self._loop.schedule.after(1, self._exit, process)
        except Crash:
            raise
        except BaseException as error:
            if process.alive and self.disk.faults.fail_sync is not None:
                self._down(power_loss=False)  # A node with a failing disk is allowed to refuse to start or to exit.
            elif process.alive:
                self.failure = f"{self.name} exited in run {self.life}: {error!r}"
                self._trace.record(self.name, self.failure)
                self._down(power_loss=False)

    def _in_background(self, work: Callable[[], None]) -> None:
        if self.sync_delay_ns:
            self._loop.after(self.sync_delay_ns, self.disk.when_responsive, work)
        else:
            self.disk.when_responsive(work)

    def stop(self) -> None:
        """Stops the node gracefully, as SIGTERM does. The host is down once the node has exited."""
        if self.process is not None and self.node is not None:
            self.process.call(self.node.stop)

    def _exit(self, process: Process) -> None:
        if process is self.process:
            self._down(power_loss=False)

    def crash(self, *, power_loss: bool) -> None:
        """Kills the process, or cuts the machine's power. A kill resets the machine's TCP connections, but a power loss does not."""
        if self.process is not None and self.process.alive:
            self._is_killed = not power_loss
            self.process.context.run(self._steps.interrupt, self.disk, self.rng)
            self._down(power_loss=power_loss)
            self._is_killed = False

    def _down(self, *, power_loss: bool) -> None:
        process = self.process
        if process is None or not process.alive:
            return
        self._trace.record(self.name, "loses its power" if power_loss else "is killed")
        process.kill()
        self.node = None
        self.disk.freeze()
        self._streams.died(process, power_loss=power_loss)

    def lose_power_soon(self) -> None:
        """Schedules a power loss during one of the next few disk operations."""
        self.disk.crash_within(self.rng.randrange(POWER_LOSS_STEPS_MAX))

    def fail_disk(self) -> None:
        """Makes all further syncs fail."""
        self.disk.faults.fail_sync = EIO

    def pause(self) -> None:
        if self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        if self.process is not None and self.process.is_paused:
            self.process.resume()

    def _latency(self) -> int:
        settings, rng = self._settings, self.rng
        if self.has_slow_disk or (settings.slow_fsync_ppm and rng.randrange(PPM) < settings.slow_fsync_ppm):
            return self.sync_delay_ns + rng.randrange(settings.slow_fsync_ns + 1)
        return self.sync_delay_ns + rng.randrange(settings.fsync_ns + 1)
