"""The workloads `locks`, `semaphores` and `queues` of `quorate chaos run`: clients of all nodes that use a few of them, and record it.

The rules:
- What a holder of a lock believes is checked by its tokens, not by its time. A client that the machine has paused may still believe that it
  holds a lock that has expired; the resource that refuses its old token is not deceived.
- Permits have no such order, so nothing may expire there: their leases outlast every outage. The same holds for workers of queues, whose
  jobs would come back.
- Queues are short and have few clients each. The search for an order of all requests grows with the number of those that run at the same
  time.
"""

import asyncio
import secrets
from abc import abstractmethod
from collections import Counter
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from random import Random

from quorate.cluster.client import Client
from quorate.errors import QuorateError, Unavailable
from quorate.primitives.backends.interface import Backend
from quorate.primitives.coordination.locks import Lock, Semaphore
from quorate.primitives.coordination.queue import Queue
from quorate.primitives.errors import Busy
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.workload import ClientTasks, Clock
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder

EXPIRING_TTL_S = 2.0
LASTING_TTL_S = 60.0
"""Longer than any outage of a run."""
HOLD_S = 0.005
PERMITS = 3
PUT_SHARE = 0.45
"""Of the requests to a queue. More are taken than put, so that it stays short, and is empty at times."""


class PrimitivesWorkload(ClientTasks):
    """Clients that use things by their names, `load.keys` of them."""

    patience_s = 4.0  # whoever waits for a lock whose holder was cut off waits for its ttl

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._prefix = f"chaos/{secrets.token_hex(4)}/"  # not by the seed: a run may be repeated on the same cluster
        self._entered = AsyncExitStack()
        self._places: dict[str, Client | Backend] = {}
        """By the name of the node that their clients begin with."""
        self._recorded = [recorder.client() for _ in range(load.clients)]
        self._rngs = [Random(f"{seed}/client {number}") for number in range(load.clients)]

    def _connect(self, address: str) -> AbstractAsyncContextManager[Client | Backend]:
        return Client([address, *self._addresses.values()], only_given=True)

    async def __aenter__(self) -> "PrimitivesWorkload":
        async with AsyncExitStack() as entered:
            for name, address in self._addresses.items():
                self._places[name] = await entered.enter_async_context(self._connect(address))
            self._entered = entered.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.stop()
        finally:
            await self._entered.aclose()

    @abstractmethod
    async def _use(self, on: Client | Backend, number: int, process: RecordedProcess, timeout_s: float) -> None:
        """One request, or one use, of the thing of this number."""

    def _choose(self, client: int, rng: Random) -> int:
        """What this client uses next: `load.hot` is the share of the first one."""
        return 0 if self._load.keys == 1 or rng.random() < self._load.hot else rng.randrange(1, self._load.keys)

    def _work(self) -> Iterator[Coroutine[object, object, None]]:
        return map(self._use_often, range(self._load.clients))

    async def _use_often(self, client: int) -> None:
        process, rng, on = self._recorded[client], self._rngs[client], list(self._places.values())[client % len(self._places)]
        async for _ in self.turns(rng):
            called_ns, outcome = self._clock.now_ns(), Outcome.OK
            try:
                await self._use(on, self._choose(client, rng), process, self._load.timeout_s)
            except QuorateError as error:
                outcome = Outcome.FAILED if error.definite else Outcome.UNKNOWN
            self.meter.add(called_ns, self._clock.now_ns(), outcome, is_write=True)

    async def read_back(self, name: str, timeout_s: float) -> None:
        process = self._recorder.client()
        for number in range(self._load.keys):
            await self._use(self._places[name], number, process, timeout_s)


class LocksWorkload(PrimitivesWorkload):
    """Clients take a lock, hold it for a moment, and record which token they got."""

    models = ("lock",)

    @classmethod
    def facts(cls) -> Mapping[str, object]:
        return {"expires": True}

    async def _use(self, on: Client | Backend, number: int, process: RecordedProcess, timeout_s: float) -> None:
        name = f"{self._prefix}{number}"
        with asked(process, "acquire", name):
            grant = await Lock(name, on=on, ttl=EXPIRING_TTL_S, timeout=timeout_s).acquire()
            process.ok(grant.hold.token)
        try:
            await asyncio.sleep(HOLD_S)
        finally:
            process.invoke("release", name)
            await grant.release()
            process.ok()


class SemaphoresWorkload(PrimitivesWorkload):
    """Clients take one of PERMITS permits, and give it back after a moment."""

    models = ("semaphore",)

    @classmethod
    def facts(cls) -> Mapping[str, object]:
        return {"permits": PERMITS}

    async def _use(self, on: Client | Backend, number: int, process: RecordedProcess, timeout_s: float) -> None:
        name = f"{self._prefix}{number}"
        with asked(process, "acquire", name):
            grant = await self._semaphore(name, on, timeout_s).acquire()
            process.ok(True)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(HOLD_S):
                    await grant.lost.wait()
        finally:
            process.invoke("release", name)
            is_valid = grant.hold.is_valid
            await grant.release()
            process.ok() if is_valid else process.unknown("the permit may have ended before")

    def _semaphore(self, name: str, on: Client | Backend, timeout_s: float) -> Semaphore:
        return Semaphore(name, permits=PERMITS, on=on, ttl=LASTING_TTL_S, timeout=timeout_s)


class QueuesWorkload(PrimitivesWorkload):
    """Clients put jobs and take them, always the same clients at each queue.

    A job is dequeued when it is taken for the first time. Where its worker did not learn that it has it, or that it is done, it may come
    back once, and that is no dequeue of its own."""

    models = ("queue",)

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._rng = Random(f"{seed}/requests")
        self._queues: dict[tuple[Client | Backend, int], Queue] = {}
        self._put_count = 0
        self._may_return = Counter[int]()
        """So many jobs of each queue."""

    def _choose(self, client: int, rng: Random) -> int:
        return client % self._load.keys

    async def _use(self, on: Client | Backend, number: int, process: RecordedProcess, timeout_s: float) -> None:
        if self._rng.random() >= PUT_SHARE:
            await self._take(on, number, process)
            return
        self._put_count += 1
        job = str(self._put_count)
        with asked(process, "enqueue", number, job):
            await self._queue(on, number).put(job)
            process.ok()

    async def read_back(self, name: str, timeout_s: float) -> None:
        """Take all that is left."""
        process = self._recorder.client()
        for number in range(self._load.keys):
            try:
                async with asyncio.timeout(timeout_s):
                    while await self._take(self._places[name], number, process):
                        pass
            except TimeoutError:
                raise Unavailable(f"{name}: queue {number} could not be emptied within {timeout_s:g} s") from None

    async def _take(self, on: Client | Backend, number: int, process: RecordedProcess) -> bool:
        """False if there is no job."""
        process.invoke("dequeue", number)
        try:
            job = await self._queue(on, number).get(timeout=0)
        except Busy:
            process.ok()
            return False
        except BaseException as error:  # also a definite one: an earlier try of the same request may have taken a job
            self._may_return[number] += 1
            process.unknown(str(error))
            raise
        if job.attempt > 1 and self._may_return[number]:
            self._may_return[number] -= 1
            process.fail("it was taken before")
        else:
            process.ok(job.value)
        try:
            async with job:
                return True
        except BaseException:
            self._may_return[number] += 1
            raise

    def _queue(self, on: Client | Backend, number: int) -> Queue:
        """The tasks of a client share it, as those of a program do."""
        if (on, number) not in self._queues:
            self._queues[on, number] = Queue(f"{self._prefix}{number}", on=on, ttl=LASTING_TTL_S)
        return self._queues[on, number]


@contextmanager
def asked(process: RecordedProcess, function: str, key: str | int, argument: object = None) -> Iterator[None]:
    """Record the request of the block, and an error in the place of the answer."""
    process.invoke(function, key, argument)
    try:
        yield
    except BaseException as error:
        if isinstance(error, QuorateError) and error.definite:
            process.fail(str(error))
        else:
            process.unknown(str(error))
        raise
