"""Seeded simulations of queues, barriers and counters under faults, with checks of what the processes observe."""

import asyncio
from collections import Counter as Tally
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from random import Random
from unittest.mock import patch

from quorate import BadRequest, Barrier, BarrierBroken, Client, Counter, DeadLetter, Job, JobLost, Queue, QuorateError, Uncertain
from quorate.cluster.kv_api.commands import Comparison, Operation as Write
from quorate.cluster.kv_api.queues import Exchanged
from quorate.cluster.kv_api.results import TxnResult
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.keys.store import ClientStore
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.history import History, Operation, Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder
from quorate.testkit.checkers.verdict import Budget, Validity
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.loop import Process
from tests.deterministic.primitives.failing_processes import FailingProcesses

TTL_S = 2.0
SIZE_MAX = 12
PARTIES = 3
ATTEMPTS_MAX = 3
QUIET_NS = 60 * SECOND

BUDGET = Budget(seconds=100, states_max=200_000)

Holds = Callable[[Comparison], bool]


class LossyClient:
    """A client that loses a share of the replies to its writes, and sends only the conditions that `keeps` accepts.

    Unless it `exchanges_jobs`, its workers claim and complete jobs with transactions, as those of 0.6.0 do.
    """

    def __init__(self, client: Client, keeps: Holds, lost_share: float, *, exchanges_jobs: bool) -> None:
        self._lost_share = lost_share
        self._client = client
        self._keeps = keeps
        self._exchanges_jobs = exchanges_jobs

    def __getattr__(self, name: str) -> object:
        return getattr(self._client, name)

    async def transaction(self, comparisons: list[Comparison], then: list[Write], otherwise: list[Write] | None = None) -> TxnResult:
        return await self._unless_lost(await self._client.transaction([each for each in comparisons if self._keeps(each)], then, otherwise))

    async def exchange_jobs(self, command: Write) -> Exchanged:
        if not self._exchanges_jobs:
            raise BadRequest("this node does not support the command")
        if self._client.rng.random() < self._lost_share:
            self._client.background.start(self._send_late(command))
            raise Uncertain("the request is delayed")
        return await self._unless_lost(await ClientStore(self._client).exchange_jobs(command))

    async def _send_late(self, command: Write) -> None:
        await asyncio.sleep(self._client.rng.choice((0, 0.5)))
        with suppress(QuorateError):
            await ClientStore(self._client).exchange_jobs(command)

    async def _unless_lost[T](self, result: T) -> T:
        if self._client.rng.random() < self._lost_share:
            await asyncio.sleep(self._client.rng.choice((0, 0.5)))
            raise Uncertain("the reply was lost")
        return result


class World(FailingProcesses):
    """The base of these simulations. `wrong` collects the violations."""

    exactly_once = False
    lost_share = 0.03
    """Faults alone rarely lose the reply to one particular write."""

    def __init__(self, cluster: SimulatedCluster, seed: int, keeps: Holds | None, processes: int) -> None:
        self.keeps = keeps
        self.wrong: list[str] = []
        self.done_count = self._backend_count = 0
        super().__init__(cluster, Random(f"{seed}/coordination"), processes)

    def backend(self, client: Client) -> KeyBackend:
        self._backend_count += 1
        exchanges_jobs = self.keeps is None and self._backend_count % 4 != 0
        return KeyBackend(LossyClient(client, self.keeps or (lambda comparison: True), self.lost_share, exchanges_jobs=exchanges_jobs))

    @contextmanager
    def recorded(self, process: RecordedProcess) -> Iterator[None]:
        """An operation whose errors go into the history."""
        try:
            yield
        except QuorateError as error:
            (process.fail if error.definite else process.unknown)(str(error))


class QueueWorld(World):
    """Producers put numbers and workers take them. Only first deliveries are recorded, because redeliveries are not in queue order."""

    def __init__(self, cluster: SimulatedCluster, seed: int, keeps: Holds | None = None) -> None:
        self.history = Recorder(now_ns=lambda: cluster.loop.now_ns)
        self.has_ended = False
        self.put: set[bytes] = set()
        """The jobs whose put was acknowledged."""
        self.done: Tally[bytes] = Tally()
        self.unsure: set[bytes] = set()
        """The jobs whose workers do not know whether they were completed."""
        self.working: dict[Job, Process] = {}
        super().__init__(cluster, seed, keeps, processes=4)

    def begin(self, client: Client, process: Process) -> None:
        queue = Queue("x", on=self.backend(client), ttl=TTL_S, maxsize=SIZE_MAX)
        process.spawn(self.produce(queue, process.name))
        for _ in range(self.rng.choice((1, 1, 3))):
            process.spawn(self.work(queue, process))

    async def produce(self, queue: Queue, name: str) -> None:
        writer = self.history.client()
        number = 0
        while not self.has_ended:
            number += 1
            value = f"{name}/{number}".encode()
            writer.invoke("enqueue", None, value)
            while value not in self.put:
                with suppress(QuorateError):
                    await queue.put(value, id=value.decode())
                    self.put.add(value)
            writer.ok()
            await asyncio.sleep(self.rng.choice((0, 0.01, 0.01, 2.0)))

    async def work(self, queue: Queue, process: Process) -> None:
        reader = self.history.client()
        while True:
            reader.invoke("dequeue")
            try:
                job = await queue.get()
            except QuorateError as error:
                reader.unknown(str(error))
                continue
            reader.ok(job.value) if job.attempt == 1 else reader.fail("it was taken before")
            try:
                async with job:
                    self.take(job, process)
                    try:
                        await asyncio.sleep(self.rng.choice((0, 0.01, 0.1, 3.0)))
                        if self.rng.random() < 0.1:
                            raise ValueError
                        self.unsure.add(job.value)
                    finally:
                        del self.working[job]
                self.unsure.discard(job.value)
                self.done[job.value] += 1
                self.done_count += 1
            except JobLost, ValueError:
                pass

    def take(self, job: Job, process: Process) -> None:
        for other, at in self.working.items():
            if other.value == job.value and at.alive and has(other):
                self.wrong.append(f"{process} and {at} both have {job}")
        self.working[job] = process

    def judge(self) -> None:
        """Checks that all jobs are completed after a period without faults."""
        self.wrong += [f"{value!r} was done {times} times" for value, times in self.done.items() if times > 1]
        self.wrong += [f"{value!r} was never done" for value in self.put - self.unsure if not self.done[value]]
        history = self.history.history()
        self.wrong += overtakings(history)
        self.verdict = check(history, "queue", BUDGET).answer
        if self.verdict is Validity.INVALID:
            self.wrong.append("no order of all requests explains what was answered")


def overtakings(history: History) -> list[str]:
    """Jobs that went in later and came out earlier, whatever became of the others. The checker of queues would need too long to be sure
    where many outcomes are unknown."""
    known = [each for each in history.operations if each.returned is not None and each.outcome is Outcome.OK]
    taken = {each.result: each for each in known if each.function == "dequeue"}
    went_in = [each for each in known if each.function == "enqueue" and each.argument in taken]
    return [
        f"{later.argument!r} came out before {earlier.argument!r}"
        for earlier in went_in
        for later in went_in
        if is_before(earlier, later) and is_before(taken[later.argument], taken[earlier.argument])
    ]


def is_before(one: Operation, other: Operation) -> bool:
    return one.returned is not None and one.returned < other.called


def has(job: Job) -> bool:
    """Whether the job is still held, from its worker's point of view."""
    try:
        return job.token > 0
    except JobLost:
        return False


def run_queue(seed: int, faults: int, keeps: Holds | None = None) -> QueueWorld:
    with quiet_cluster(seed) as cluster:
        world = QueueWorld(cluster, seed, keeps)
        sizes: list[int] = []

        async def look() -> None:
            while not (world.has_ended and sizes and not sizes[-1]):
                await asyncio.sleep(0.1)
                with suppress(QuorateError):
                    sizes.append(await queue.size())

        client, process = cluster.client("observer")
        queue = Queue("x", on=client)
        process.spawn(look())
        disturb(world, faults)
        world.has_ended = True
        assert cluster.run_until(lambda: bool(sizes) and not sizes[-1], QUIET_NS), f"{sizes[-1:]} jobs are never done"
        cluster.run_for(SECOND)
        world.wrong += [f"there were {size} jobs" for size in sizes if not 0 <= size <= SIZE_MAX]
        world.judge()
        assert not world.wrong, world.wrong
        return world


class RetryWorld(World):
    """Jobs are delayed, fail, die and are revived. A job's value tells whether it always fails, and when it may run at the earliest."""

    def __init__(self, cluster: SimulatedCluster, seed: int, keeps: Holds | None = None) -> None:
        self.has_ended = False
        self.put: set[bytes] = set()
        self.done: Tally[bytes] = Tally()
        self.unsure: set[bytes] = set()
        self.failures: Tally[bytes] = Tally()
        self.revivals: Tally[bytes] = Tally()
        """How often each job may have been revived."""
        self.revived_numbers: set[int] = set()
        self.working: dict[Job, Process] = {}
        super().__init__(cluster, seed, keeps, processes=4)

    def begin(self, client: Client, process: Process) -> None:
        queue = Queue("x", on=self.backend(client), ttl=TTL_S, maxsize=SIZE_MAX, max_attempts=ATTEMPTS_MAX, backoff=0.1)
        for work in (self.produce(queue, process.name), self.work(queue, process), self.work(queue, process), self.revive(queue)):
            process.spawn(work)

    async def produce(self, queue: Queue, name: str) -> None:
        number = 0
        while not self.has_ended:
            number += 1
            delay, kind = self.rng.choice((0, 0, 0.3, 2.0)), self.rng.choice(("good", "good", "flaky", "bad"))
            value = f"{kind} {name}/{number} {self.cluster.loop.now_ns // MILLISECOND + round(delay * 1000)}".encode()
            while value not in self.put:
                with suppress(QuorateError):
                    await queue.put(value, id=value.decode(), delay=delay)
                    self.put.add(value)
            await asyncio.sleep(self.rng.choice((0, 0.01, 1.0)))

    async def work(self, queue: Queue, process: Process) -> None:
        while True:
            with suppress(QuorateError, ValueError):
                async with await queue.get() as job:
                    kind, _, due_ms = job.value.split()
                    if self.cluster.loop.now_ns < int(due_ms) * MILLISECOND:
                        self.wrong.append(f"{job} has run early")
                    if any(other.value == job.value and at.alive and has(other) for other, at in self.working.items()):
                        self.wrong.append(f"two workers have {job}")
                    self.working[job] = process
                    try:
                        await asyncio.sleep(self.rng.choice((0, 0.01, 0.3)))
                    finally:
                        del self.working[job]
                    if kind == b"bad" or (kind == b"flaky" and self.rng.random() < 0.5):
                        self.failures[job.value] += 1
                        raise ValueError
                    self.unsure.add(job.value)
                self.unsure.discard(job.value)
                self.done[job.value] += 1
                self.done_count += 1

    async def revive(self, queue: Queue) -> None:
        """All processes revive the same letters at the same moments."""
        while True:
            await asyncio.sleep(2 - self.cluster.loop.now_ns % (2 * SECOND) / SECOND)
            with suppress(QuorateError):
                for letter in [] if self.has_ended else await queue.dead_letters(limit=1):
                    self.revivals[letter.value] += letter.number not in self.revived_numbers
                    self.revived_numbers.add(letter.number)
                    await queue.revive([letter.number])

    def judge(self, letters: list[DeadLetter]) -> None:
        """Once the queue is empty, each job is either done or a dead letter."""
        ends = self.done + Tally(letter.value for letter in letters)
        self.wrong += [f"{value!r} has ended {times} times" for value, times in ends.items() if times > 1]
        self.wrong += [f"{value!r} was lost" for value in self.put - self.unsure if not ends[value]]
        self.wrong += [f"{letter} has died early or late" for letter in letters if letter.attempts != ATTEMPTS_MAX]
        for value, times in self.failures.items():
            if times > ATTEMPTS_MAX * (1 + self.revivals[value]):
                self.wrong.append(f"{value!r} has failed {times} times")


def run_retries(seed: int, faults: int, keeps: Holds | None = None) -> RetryWorld:
    with quiet_cluster(seed) as cluster:
        world = RetryWorld(cluster, seed, keeps)
        disturb(world, faults)
        world.has_ended = True

        async def drain() -> list[DeadLetter]:
            empty_count = 0
            while empty_count < 3:  # A put or a revival may still be in flight.
                await asyncio.sleep(2)
                with suppress(QuorateError):
                    empty_count = 0 if await queue.size() else empty_count + 1
            return await queue.dead_letters(limit=10_000)

        client, process = cluster.client("observer")
        queue = Queue("x", on=client)
        draining = process.spawn(drain())
        assert cluster.run_until(draining.done, QUIET_NS), "some jobs never end"
        world.judge(draining.result())
        assert not world.wrong, world.wrong
        return world


class BarrierWorld(World):
    """One process for each party goes through the barrier's rounds. A round is identified by the barrier's name for it."""

    def __init__(self, cluster: SimulatedCluster, seed: int, keeps: Holds | None = None) -> None:
        self.began_ns: dict[int, int] = {}
        """When the first party of a round began."""
        self.numbers: dict[int, list[int]] = {}
        self.ended: Tally[int] = Tally()
        """Blocks of a round that have ended."""
        self.broken_count = 0
        super().__init__(cluster, seed, keeps, processes=PARTIES)

    def begin(self, client: Client, process: Process) -> None:
        process.spawn(self.meet(Barrier("x", parties=PARTIES, on=self.backend(client), ttl=TTL_S, timeout=self.rng.choice((None, 5)))))

    async def meet(self, barrier: Barrier) -> None:
        while True:
            came_ns = self.cluster.loop.now_ns
            try:
                async with barrier as number:
                    round = next(iter(barrier._blocks._open.values()))[0][0].round
                    if came_ns > self.began_ns.setdefault(round, self.cluster.loop.now_ns):
                        self.wrong.append(f"round {round} began before party {number} had come")
                    self.numbers.setdefault(round, []).append(number)
                    await asyncio.sleep(self.rng.choice((0, 0.01, 0.5)))
                    if self.rng.random() < 0.02:
                        raise ValueError
                    self.ended[round] += 1
                if self.ended[round] != PARTIES:
                    self.wrong.append(f"a party has left round {round} when {self.ended[round]} were done")
                self.done_count += 1
            except (QuorateError, ValueError) as error:
                self.broken_count += isinstance(error, BarrierBroken)
                await asyncio.sleep(self.rng.choice((0, 0.1)))

    def judge(self) -> None:
        self.wrong += [f"round {round}: {numbers}" for round, numbers in self.numbers.items() if len(set(numbers)) != len(numbers)]


def run_barrier(seed: int, faults: int, keeps: Holds | None = None) -> BarrierWorld:
    with quiet_cluster(seed) as cluster:
        world = BarrierWorld(cluster, seed, keeps)
        disturb(world, faults)
        before = world.done_count
        assert cluster.run_until(lambda: world.done_count >= before + 5 * PARTIES, QUIET_NS), "the parties no longer pass the barrier"
        world.judge()
        assert not world.wrong, world.wrong
        return world


def run_chained_barrier(seed: int, faults: int, keeps: Holds | None = None) -> BarrierWorld:
    """The parties wait in a chain, as those of a large barrier do."""
    with patch("quorate.primitives.coordination.barrier.SMALL_PARTIES_MAX", 1):
        return run_barrier(seed, faults, keeps)


class CounterWorld(World):
    """All processes add to one counter, read it, and swap it."""

    lost_share = 0

    def __init__(self, cluster: SimulatedCluster, seed: int, keeps: Holds | None = None) -> None:
        self.history = Recorder(now_ns=lambda: cluster.loop.now_ns)
        super().__init__(cluster, seed, keeps, processes=3)

    def begin(self, client: Client, process: Process) -> None:
        process.spawn(self.count(Counter("x", on=self.backend(client))))

    async def count(self, counter: Counter) -> None:
        """A successful swap is recorded as an addition. A failed swap is not recorded."""
        process = self.history.client()
        while True:
            amount = self.rng.randrange(-20, 100)
            match self.rng.choice(("add", "read", "swap")):
                case "add":
                    process.invoke("add", None, amount)
                    with self.recorded(process):
                        process.ok(await counter.add(amount))
                case "read":
                    process.invoke("read")
                    with self.recorded(process):
                        process.ok(await counter.get())
                case "swap":
                    with suppress(QuorateError):
                        expected = await counter.get()
                        process.invoke("add", None, amount)
                        with self.recorded(process):
                            if await counter.compare_and_swap(expected=expected, value=expected + amount):
                                process.ok(expected + amount)
                            else:
                                process.fail("it was changed")
            self.done_count += 1
            await asyncio.sleep(self.rng.choice((0, 0.01, 0.3)))


def run_counter(seed: int, faults: int, keeps: Holds | None = None) -> CounterWorld:
    with quiet_cluster(seed) as cluster:
        world = CounterWorld(cluster, seed, keeps)
        disturb(world, faults)
        cluster.run_for(SECOND)
        verdict = check(world.history.history(), "counter", BUDGET)
        assert verdict.answer is Validity.VALID, verdict
        return world


def disturb(world: World, faults: int) -> None:
    world.cluster.run_for(SECOND)
    for _ in range(faults):
        world.disturb()
        world.cluster.run_for(world.rng.choice((100, 500, 2_000)) * MILLISECOND)
    world.heal()
