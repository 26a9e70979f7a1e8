"""The application that runs throughout the soak test, with one asyncio client, one synchronous client and one coordinator.

It reads the commands `start`, `stop` and `audit` from standard input. A fault may make an operation raise a QuorateError. Any other
exception, including a failed assertion about a result, ends the process and thereby fails the test.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple

import quorate
import quorate.sync
from quorate import Client, QuorateError
from quorate.transactions import Coordinator
from quorate.transactions.model.log import OWN_OUTCOMES_MAX
from soaking.ledgers import Ledgers
from soaking.sagas import Sagas
from soaking.sleepers import SLEEPING_GROUPS, Sleeper

INTERVAL_S = 1.0
"""The mean pause between two uses of one feature."""
AUDIT_S = 120.0
"""The time within which a healed cluster must finish every operation and transaction, and deliver every message."""
WAIT_S = 5.0

Operation = Callable[[], Awaitable[object]]
"""One use of a feature. It returns False if it had nothing to do."""


class Audit(NamedTuple):
    problems: list[str]
    operations: dict[str, int]
    task_count: int
    transaction_count: int


class Primitives:
    """Uses the primitives. Where applications would, each use has a new name, which shows whether anything is kept for each name."""

    def __init__(self, client: Client, endpoints: str) -> None:
        self._client, self._sync_client = client, quorate.sync.connect(endpoints)
        self._names = (f"soak/{number}" for number in count())
        self._counter, self._count_min, self._count_max = quorate.Counter("soak", on=client), 0, 0
        self._queue = quorate.Queue("soak", on=client)
        self._token = 0
        self._limiters = [
            quorate.DistributedRateLimiter(mode, rate="10 per second", on=client, mode=mode) for mode in ("owner", "quota", "strict")
        ]
        uses = self.lease_and_watch, self.election, self.counter, self.barrier, self.job, self.rate_limit, self.registration
        self.operations: dict[str, Operation] = {use.__name__: use for use in uses}
        self.operations["once_per_period"] = partial(quorate.OncePerPeriod("soak", period="5s", on=client)(asyncio.sleep), 0)
        self.operations["sync_lock"] = partial(asyncio.to_thread, self.sync_lock)

    async def lease_and_watch(self) -> None:
        key = next(self._names)
        async with self._client.watch(key) as events, self._client.lease(ttl=WAIT_S) as lease:
            await self._client.put(key, key, lease=lease)
            assert key.encode() == (await anext(events)).key

    async def election(self) -> None:
        term = await quorate.Election("soak", on=self._client).campaign()
        assert term.token > self._token, f"token {term.token} followed {self._token}"
        self._token = term.token
        await term.release()

    async def counter(self) -> None:
        self._count_max += 1
        value = await self._counter.add(1)
        assert self._count_min < value <= self._count_max, f"the counter went from {self._count_min} to {value}"
        self._count_min = value

    async def barrier(self) -> None:
        async with quorate.Barrier(next(self._names), parties=1, on=self._client):
            pass

    async def job(self) -> None:
        await self._queue.put("job")
        with suppress(quorate.Busy):
            while True:
                async with await self._queue.get(timeout=0):
                    pass

    async def rate_limit(self) -> None:
        for limiter in self._limiters:
            await limiter.take(next(self._names))

    async def registration(self) -> None:
        async with quorate.Registration("soak", address=f"127.0.0.1:{random.randrange(1024, 65536)}", on=self._client):
            pass

    def sync_lock(self) -> None:
        with quorate.sync.Lock(f"soak/{random.getrandbits(64)}", on=self._sync_client, timeout=WAIT_S) as grant:
            self._sync_client.put("soak/token", str(grant.token))


class Application:
    def __init__(self, ledgers: Ledgers, sagas: Sagas, primitives: Primitives, sleepers: Sequence[Sleeper]) -> None:
        self._ledgers, self._sagas, self._sleepers = ledgers, sagas, sleepers
        self._required = ledgers.operations | sagas.operations | primitives.operations
        """The operations that must succeed in every round. Faults can keep a group awake for a whole round."""
        self._operations = self._required | {f"wake_{sleeper.name}": sleeper.wake for sleeper in sleepers}
        self._started = asyncio.Event()
        self._running: set[str] = set()
        self._succeeded = Counter[str]()

    async def serve(self) -> None:
        commands = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
        async with asyncio.TaskGroup() as group:
            tasks = list(map(group.create_task, (self._ledgers.consume(), *map(self._repeat, self._operations))))
            print("started", flush=True)
            async for command in commands:
                self._started.set() if command == b"start\n" else self._started.clear()
                if command == b"audit\n":
                    print(json.dumps(await self._audit()), flush=True)
            for task in tasks:
                task.cancel()

    async def _repeat(self, name: str) -> None:
        while await self._started.wait():
            self._running.add(name)
            try:
                if await self._operations[name]() is not False:
                    self._succeeded[name] += 1
            except QuorateError as error:
                print(f"{name} raised {error!r}", file=sys.stderr)
            self._running.remove(name)
            await asyncio.sleep(random.uniform(0, 2 * INTERVAL_S))

    async def _problems(self) -> list[str]:
        return [problem for part in (self._ledgers, self._sagas, *self._sleepers) for problem in await part.problems()]

    async def _audit(self) -> Audit:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + AUDIT_S
        while problems := [f"The operation {name} hangs." for name in self._running] or await self._problems():
            if loop.time() > deadline_s:
                break
            await asyncio.sleep(INTERVAL_S)
        transaction_count = self._ledgers.transaction_count
        for part in self._ledgers, *self._sleepers:
            await part.clear()
        problems += [f"The operation {name} never succeeded." for name in self._required if not self._succeeded[name]]
        succeeded, self._succeeded = self._succeeded, Counter()
        return Audit(problems[:20], succeeded, len(asyncio.all_tasks()), transaction_count)


async def main(endpoints: str, http_addresses: str, *urls: str) -> None:
    async with quorate.connect(endpoints) as client:
        coordinator = Coordinator(endpoints, service="soak")
        ledgers = Ledgers(client, coordinator, urls)
        sagas = Sagas(coordinator, ledgers)
        sleepers = [Sleeper(client, name, http_addresses.split(",")) for name in SLEEPING_GROUPS]
        await ledgers.create()
        async with coordinator:
            for _ in range(OWN_OUTCOMES_MAX):  # The load would take hours to fill this cache, which looks like a leak.
                async with coordinator.begin():
                    pass
            await Application(ledgers, sagas, Primitives(client, endpoints), sleepers).serve()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
