"""The load of a chaos run: clients that read, put and swap a few keys, and record each call and each answer.

The rules:
- A client has one operation at a time, and starts the next only after an answer: an outage reduces the number of operations and builds up
  no backlog.
- Each client reads from its own node, so that nodes that are cut off are asked too; writes go to the leader.
- One key is hot. In addition, each client has a counter, a key that only it writes: a put that is applied twice there shows as an extra
  version.
- Every value is unique, so that the history shows which write a read saw.
- The keys of each run have a unique prefix: on a cluster that is used further, the run neither reads nor overwrites keys of other runs or
  users.
- The history is compacted meanwhile (see `compaction`): otherwise the nodes' memory would grow with the past of these keys.
- After ROUND_S all clients change to new keys, and read the old ones only at the end: a checker's memory for one key grows with the square
  of that key's operations.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from random import Random

from quorate.cluster.client import Client
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError
from quorate.testkit.chaos.checks.compaction import Compactor
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.meter import Meter
from quorate.testkit.chaos.workloads.naive import NaiveClient
from quorate.testkit.chaos.workloads.workload import ClientTasks, Clock
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Verdict

HOT = "hot"
PREFIX = "chaos/"
"""Of the keys of all runs."""
ROUND_S = 20
"""Some thousands of operations on the hot key."""
COUNTER_SHARE = 0.25
"""Of the writes that are blind puts: those to a client's own counter."""
CONNECT_S = 30.0
"""For each client's first connection, before any fault. A failure ends the run, so the short timeouts of operations do not apply."""
READ_S = 1.0
"""A read is given up sooner than a write, because it has no effect."""


class Workers(ClientTasks):
    """All clients of a run."""

    models = ("kv", "session")
    """The first searches for an order of all operations; the second looks for lost, duplicated and phantom writes without a search."""

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self.prefix = f"{PREFIX}{secrets.token_hex(4)}/"
        """All keys begin with it. Not chosen by the seed: a run may be repeated on the same cluster."""
        self._clients: list[Client] = []
        self._workers: list[_Worker] = []
        self.compactor: Compactor

    async def __aenter__(self) -> "Workers":
        everywhere = list(self._addresses.values())
        kind = Client if self._load.exactly_once else NaiveClient
        for address in everywhere:
            own = Client(address, only_given=True, spread_reads=True, timeout=min(READ_S, self._load.timeout_s))
            # The clients know all nodes by these addresses only: if a link of these is cut, they have no other way.
            self._clients += [kind(everywhere, only_given=True, timeout=self._load.timeout_s), own]
        self.compactor = Compactor(self._clients[0], lambda: f"{self.prefix}{HOT}.{round_at(self._clock)}")
        try:
            await asyncio.gather(*(client.start(timeout=CONNECT_S) for client in self._clients))
        except BaseException:
            await self._close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.stop()
        finally:
            await self._close()

    async def _close(self) -> None:
        for client in self._clients:
            await client.close()

    def _work(self) -> Iterator[Coroutine[object, object, None]]:
        yield self.compactor.work(self._driver.stopping)
        count = len(self._addresses)
        for number in range(self._load.clients):
            if number == len(self._workers):
                writing, reading = self._clients[number % count * 2 : number % count * 2 + 2]
                pair = RecordedClient(writing, self._recorder), RecordedClient(reading, self._recorder)
                dice = Random(f"{self._seed}/client {number}")
                self._workers.append(_Worker(number, pair, self._load, self.meter, self._clock, dice, self.prefix))
            worker = self._workers[number]
            yield worker.work(self.turns(worker.dice))

    @property
    def keys(self) -> list[str]:
        """All that may have been written."""
        names = [HOT, *(f"k{at}" for at in range(1, self._load.keys)), *(f"c{at}" for at in range(self._load.clients))]
        return [f"{self.prefix}{name}.{at}" for at in range(round_at(self._clock) + 1) for name in names]

    def verdicts(self) -> Sequence[Verdict]:
        """Of the compaction."""
        return () if self.compactor.verdict is None else (self.compactor.verdict,)

    async def read_back(self, name: str, timeout_s: float) -> None:
        client = self._clients[list(self._addresses).index(name) * 2 + 1]
        reader = RecordedClient(client, self._recorder)
        for key in self.keys:
            await reader.get(key, timeout=timeout_s)


class _Worker:
    """One client: it writes through `pair[0]` and reads mostly at its own node, through `pair[1]`."""

    def __init__(
        self, number: int, pair: tuple[RecordedClient, RecordedClient], load: Load, meter: Meter, clock: Clock, dice: Random, prefix: str
    ) -> None:
        self._number = number
        self._everywhere, self._own = pair
        self._load = load
        self._meter = meter
        self._clock = clock
        self.dice = dice
        self._prefix = prefix
        self._written = 0
        self._round = 0
        self._known: dict[str, bytes | None] = {}

    async def work(self, turns: AsyncIterator[None]) -> None:
        async for _ in turns:
            await self._once()

    async def _once(self) -> None:
        load, dice = self._load, self.dice
        if self._round != round_at(self._clock):
            self._round = round_at(self._clock)
            self._known.clear()
        key = self._key(HOT if load.keys == 1 or dice.random() < load.hot else f"k{dice.randrange(1, load.keys)}")
        share = dice.random()
        called_ns, outcome = self._clock.now_ns(), Outcome.OK
        try:
            if share < load.reads:
                await self._read(key)
            elif share < load.reads + load.swaps:
                await self._swap(key)
            else:
                is_counter = dice.random() < COUNTER_SHARE
                await self._everywhere.put(self._key(f"c{self._number}") if is_counter else key, self._value())
        except QuorateError as error:
            outcome = Outcome.FAILED if error.definite else Outcome.UNKNOWN
        except asyncio.CancelledError:
            self._meter.add(called_ns, self._clock.now_ns(), Outcome.UNKNOWN, is_write=share >= load.reads)
            raise
        self._meter.add(called_ns, self._clock.now_ns(), outcome, is_write=share >= load.reads)

    def _key(self, name: str) -> str:
        return f"{self._prefix}{name}.{self._round}"

    async def _read(self, key: str) -> None:
        if self.dice.random() < self._load.lease_reads:
            found = await self._everywhere.get(key, consistency=Consistency.LEADER)
        else:
            if self.dice.random() < COUNTER_SHARE:
                key = self._key(f"c{self.dice.randrange(self._load.clients)}")
            found = await self._own.get(key)
        self._known[key] = None if found is None else found.value

    async def _swap(self, key: str) -> None:
        swapped = await self._everywhere.compare_and_swap(key, expected=self._known.get(key), value=self._value())
        self._known[key] = None if swapped.current is None else swapped.current.value

    def _value(self) -> str:
        self._written += 1
        return f"{self._number}-{self._written}".ljust(self._load.value_bytes, ".")


def round_at(clock: Clock) -> int:
    """Counts from the run's start."""
    return clock.now_ns() // (ROUND_S * 1_000_000_000)
