"""Executes a population in virtual time on real nodes, with a supervisor for each worker. An operator appears only at the very end."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from functools import partial
from itertools import count
from unittest.mock import patch

from quorate import Lock
from quorate.cluster.node.capacity.quota import QuotaLimit
from quorate.errors import QuorateError
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.model import values
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.sagas import records
from quorate.transactions.model.sagas.records import RunState
from quorate.transactions.node.coordinator.sagas.table import RunTable, memory_bytes
from tests.support.transactions.programs.sagas.faults import PAUSE_S, RESTART_S
from tests.support.transactions.programs.sagas.history import Disturbance, Event, What
from tests.support.transactions.programs.sagas.populations.application import RETENTION_S, Member, Receipt
from tests.support.transactions.programs.sagas.populations.history import Change, History, Life
from tests.support.transactions.programs.sagas.populations.outsiders import Customer, insist
from tests.support.transactions.programs.sagas.populations.syntax import (
    FLOODED_JOURNAL_BYTES,
    VALUE_BYTES_MAX,
    Fault,
    Flaw,
    Population,
    Release,
    Run,
    Worker,
)
from tests.support.transactions.programs.sagas.syntax import SHUTDOWN_TIMEOUT_S, FaultKind
from tests.support.transactions.programs.sagas.world import TIMING
from tests.support.transactions.programs.simulated.processes import simulation

TICK_INTERVAL_MS = 5_000
PATIENCE_S = 300.0
"""How long a population may make no progress. Space can be free only after a retention, a tick of the log's clock and a backoff.

A poisonous run of a saga with a concurrency limit takes the longest, because each of its ten losses has a grace period.
"""
STUCK_S = 12.0
"""How long the stuck runs are left alone before the operator ends them, so that the workers can try them."""
CHECK_INTERVAL_S, SUPERVISOR_DELAY_S = 0.5, 0.5
LOCK_INTERVAL_S, LOCK_INTERVAL_S_MAX, LOCK_TIMEOUT_S = 1.0, 16.0, 5.0
SNAPSHOT_LEAD_S = 0.1
"""The time between a snapshot and the kill of a node, which then recovers from the snapshot and a few entries."""


def execute(population: Population) -> History:
    settings = RunSettings(engine=population.engine, nodes=population.node_count, timing=TIMING, timer_rests=True)
    with ExitStack() as stack:
        for name, value in _scaled_limits(population).items():
            stack.enter_context(patch(f"quorate.{name}", value))
        world = stack.enter_context(simulation(partial(World, population), population.seed, settings))
        with world.installed():
            world.cluster.run(world.run())
        return world.history


def _scaled_limits(population: Population) -> dict[str, object]:
    """Returns the sizes and times with which tens of runs behave as thousands do. The settings allow nothing as small."""
    is_flooded = any(each.flaw is Flaw.FLOODED for each in population.runs)
    return {
        "transactions.node.coordinator.sagas.transitions.JOURNAL_BYTES_MAX": FLOODED_JOURNAL_BYTES
        if is_flooded
        else records.JOURNAL_BYTES_MAX,
        "cluster.node.wiring.own_limit": lambda *_: QuotaLimit(population.quota_bytes, "the population"),
        "transactions.node.coordinator.sagas.space.OVERDRAFT_BYTES": population.overdraft_bytes,
        "transactions.node.coordinator.sagas.space.BRANCH_BYTES_MAX": VALUE_BYTES_MAX,
        "transactions.node.saga_service.TICK_INTERVAL_MS": TICK_INTERVAL_MS,
        "transactions.node.coordinator.sagas.decisions.RETENTION_MS_MIN": RETENTION_S * 1000,
        "transactions.application.sagas.api.RETENTION_MS_MIN": RETENTION_S * 1000,
    }


class World:
    def __init__(self, population: Population, cluster: SimulatedCluster) -> None:
        self.population, self.cluster = population, cluster
        self.history = History()
        self.runs = {each.id: each for each in population.runs}
        self.states: dict[str, Change] = {}
        """The last change of each run that the log has."""
        self.call_indexes: defaultdict[tuple[str, int], Iterator[int]] = defaultdict(count)
        self.outsider = Member(self, Release.NEW, tuple(each.name for each in population.sagas), has_actions=False)
        self._customers = {each.id: Customer(self, each) for each in population.runs}
        self._members: dict[int, Member] = {}
        """The current process of each worker."""
        self._names: dict[str, str] = {}
        """The name of the process for each id under which the coordinator knows a worker."""
        self._unfinished = set(self.runs)
        self._progress: set[tuple[str, int]] = set()
        self._began_s = self._progress_s = cluster.loop.time()
        self._tasks: list[asyncio.Task] = []

    @property
    def _now_s(self) -> float:
        return self.cluster.loop.time()

    # Observations

    def record(self, event: Event) -> None:
        self.history.events.append(event)
        if event.what is What.REACHED:
            self.outsider.process.call(self._customers[event.saga].reached[event.id].set)
        if event.what is What.OUTCOME:
            self._unfinished.discard(event.saga)
        if event.what in (What.SAW, What.OUTCOME) and (event.saga, event.id) not in self._progress:
            self._progress.add((event.saga, event.id))
            self._progress_s = event.time_s

    @contextmanager
    def installed(self) -> Iterator[None]:
        put, find, seen = RunTable.put, values._find, set[tuple]()

        def putting(table: RunTable, run: records.Run) -> None:
            put(table, run)
            self.history.peak_bytes = max(self.history.peak_bytes, table.memory_bytes)
            if (version := (run.gid, run.state, run.epoch, run.since_ms)) not in seen:  # The first replica to apply an entry reports it.
                seen.add(version)
                worker = self._names.get(run.worker.partition(".")[0], "") if run.is_held else ""
                change = Change(self._now_s, run.key.rpartition("/")[2], RunState(run.state), worker, run.reason)
                self.history.changes.append(change)
                self.states[change.run] = change

        def finding(module: str, name: str, was_main: bool) -> type | None:
            life = self.history.lives.get(self.cluster.loop.current.name)
            return None if name == Receipt.__name__ and life and life.release.is_old else find(module, name, was_main)

        with patch.object(RunTable, "put", putting), patch.object(values, "_find", finding):
            yield

    async def _try_locks(self) -> None:
        interval_s = LOCK_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            if any(host.is_up and host.node is not None and host.node.quota.is_exceeded for host in self.cluster.hosts.values()):
                from_s, interval_s = self._now_s, min(2 * interval_s, LOCK_INTERVAL_S_MAX)
                self.history.lock_count += 1
                try:
                    async with asyncio.timeout(2 * LOCK_TIMEOUT_S), Lock("unrelated", on=self.outsider.client, timeout=LOCK_TIMEOUT_S):
                        pass
                except (QuorateError, TimeoutError) as error:
                    self.history.lock_failures.append((from_s, self._now_s, repr(error)))

    # Workers

    def serving(self) -> list[Member]:
        lives = self.history.lives
        return [
            each for each in self._members.values() if lives[each.process.name].from_s <= self._now_s < lives[each.process.name].until_s
        ]

    async def _supervise(self, index: int, worker: Worker) -> None:
        await asyncio.sleep(worker.start_s)
        while True:
            release = Release.NEW if 0 < worker.upgrade_s <= self._now_s - self._began_s else worker.release
            member = self._members[index] = Member(self, release, worker.sagas)
            life = self.history.lives[member.process.name] = Life(release, worker.slot_count)
            self._tasks.append(member.process.spawn(self._serve(member, life)))
            await member.is_gone.wait()
            await asyncio.sleep(SUPERVISOR_DELAY_S)

    async def _serve(self, member: Member, life: Life) -> None:
        await insist(member.coordinator.__aenter__)
        self._names[member.coordinator._sagas.log.log.worker] = member.process.name
        async with member.coordinator.run_sagas(concurrency=life.slot_count, shutdown_timeout=SHUTDOWN_TIMEOUT_S):
            life.from_s = self._now_s
            await member.should_leave.wait()
        await member.coordinator.__aexit__(None, None, None)
        await member.client.close()
        member.is_gone.set()

    async def crash(self, member: Member, run: Run, position: int) -> None:
        """Kills the calling process."""
        member.record(run, position, What.KILLED)
        Context().run(self._kill, member)
        await asyncio.sleep(0)

    async def block(self, member: Member) -> None:
        """Blocks the calling process."""
        self._pause(member, self.population.block_s)
        await asyncio.sleep(0)

    def _kill(self, member: Member) -> None:
        self._disturb(FaultKind.KILL, member, 0)
        member.kill()
        member.is_gone.set()

    def _pause(self, member: Member, duration_s: float) -> None:
        self._disturb(FaultKind.PAUSE, member, duration_s)
        member.process.pause()
        self.cluster.loop.call_later(duration_s, member.process.resume, context=Context())

    def _disturb(self, kind: FaultKind, member: Member, duration_s: float) -> None:
        self.history.disturbances.append(Disturbance(kind, member.process.name, self._now_s, self._now_s + duration_s))
        if kind is not FaultKind.PAUSE:
            life = self.history.lives[member.process.name]
            life.until_s = min(life.until_s, self._now_s)

    # Faults

    async def _strike(self, fault: Fault) -> None:
        await asyncio.sleep(fault.time_s)
        member = self._members.get(fault.worker_index)
        if fault.kind is FaultKind.KILL_LEADER:
            await self._kill_leader()
        elif member is None or member.is_gone.is_set():
            return
        elif fault.kind is FaultKind.SHUT_DOWN:
            self._disturb(fault.kind, member, SHUTDOWN_TIMEOUT_S)
            member.should_leave.set()
        elif fault.kind is FaultKind.KILL:
            Context().run(self._kill, member)
        elif not member.process.is_paused:
            self._pause(member, PAUSE_S)

    async def _kill_leader(self) -> None:
        cluster = self.cluster
        for replica in cluster.replicas(GROUP):
            cluster.hosts[replica.node].process.call(replica.snapshots.take_soon)
        await asyncio.sleep(SNAPSHOT_LEAD_S)
        if (leader := cluster.leader(GROUP)) is not None:
            from_s, host = self._now_s, cluster.hosts[leader]
            host.crash(power_loss=False)
            await asyncio.sleep(RESTART_S)
            host.start()
            await self._until(lambda: cluster.leader(GROUP) is not None)
            self.history.disturbances.append(Disturbance(FaultKind.KILL_LEADER, host.name, from_s, self._now_s))

    # The whole population

    def _spawn(self, work: Coroutine) -> asyncio.Task:
        self._tasks.append(task := self.outsider.process.spawn(work))
        return task

    async def _until(self, condition: Callable[[], bool]) -> bool:
        """Waits for a condition while the runs make progress, and returns whether it holds."""
        from_s = self._now_s
        while not condition() and self._now_s < max(from_s, self._progress_s) + PATIENCE_S:  # noqa: ASYNC110
            await asyncio.sleep(CHECK_INTERVAL_S)
        return condition()

    def _needs_operator(self, id: str) -> bool:
        if (change := self.states.get(id)) is None or change.state is not RunState.STUCK:
            return False
        return self._now_s >= STUCK_S + max(change.time_s, self._progress_s, *(each.until_s for each in self.history.disturbances))

    def _has_come_to_rest(self) -> bool:
        """Returns True if only stuck runs are left, and those that cannot be started because the stuck runs alone fill the quota."""
        if not all(self._needs_operator(id) for id in self._unfinished if id in self.states):
            return False
        if self._unfinished <= self.states.keys():
            return True
        stuck_bytes = (sum(map(memory_bytes, each.machine.runs.unfinished.values())) for each in self.cluster.replicas(GROUP))
        return 0 < self.population.quota_bytes <= max(stuck_bytes, default=0) and not self._unfinished.isdisjoint(self.states)

    async def run(self) -> None:
        population = self.population
        await self.outsider.process.spawn(insist(self.outsider.coordinator.__aenter__))
        self._began_s = self._now_s
        for index, worker in enumerate(population.workers):
            self._spawn(self._supervise(index, worker))
        if population.quota_bytes:
            self._spawn(self._try_locks())
        upgrades = [Fault(FaultKind.SHUT_DOWN, each.upgrade_s, index) for index, each in enumerate(population.workers) if each.upgrade_s]
        faults = [self._spawn(self._strike(each)) for each in (*population.faults, *upgrades)]
        for customer in self._customers.values():
            self._spawn(customer.run())
        await self._until(lambda: all(each.done() for each in faults))
        while self._unfinished and await self._until(self._has_come_to_rest):
            stuck = set(filter(self._needs_operator, self._unfinished))
            for id in sorted(stuck):
                self._spawn(self._customers[id].end_as_operator())
            if not await self._until(partial(self._unfinished.isdisjoint, stuck)):
                break
        if self._unfinished:
            self.history.leftovers.append(f"runs do not come to rest: {' '.join(sorted(self._unfinished))}")
        elif not await self._until(lambda: not any(self._leftovers())):
            self.history.leftovers += self._leftovers()
        errors = [task.exception() for task in self._tasks if task.done()] + self.cluster.loop.problems
        errors += [host.failure or self.cluster.failure(host) for host in self.cluster.hosts.values()]
        self.history.leftovers += [f"an error was not handled: {each!r}" for each in errors if each]

    def _leftovers(self) -> Iterator[str]:
        for member in self.serving():
            if member.coordinator._sagas.worker._slots:
                yield f"a worker keeps a run: {member.process.name}"
        machines = [each.machine for each in self.cluster.replicas(GROUP)]
        if any(each.runs.unfinished or each.unfinished for each in machines):
            yield "a run or its transaction is unfinished"
        if len(machines) > 1 and len({(b"".join(each.freeze()()), each.runs.memory_bytes) for each in machines}) > 1:
            yield "the replicas disagree"
