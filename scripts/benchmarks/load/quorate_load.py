"""Load generator for Quorate that calls the public client from N coroutines in one process. Usage: quorate_load.py ENDPOINTS [spread].

With "spread", linearizable reads go to all nodes in turn instead of to the leader.

The generator reads one request per line from standard input. It accepts those of generator.py and the following:

    separate-write IN_FLIGHT WARM_S SECONDS        like write, but each loop has its own client, connections and session
    leader-read IN_FLIGHT WARM_S SECONDS           like read, but with Consistency.LEADER
    watch WATCHES WARM_S SECONDS                   one loop writes a key and waits until every watch has the event
    failover WRITERS KILL_AT_S SECONDS TIMELINE    print @kill and a JSON row; save the times (us) of successful writes in TIMELINE
    task-handover IN_FLIGHT WARM_S SECONDS         like handover, but the contenders share one client instead of having one each
    held-handover IN_FLIGHT WARM_S SECONDS         like handover, but each contender holds the lock for 5 ms
    grow KEYS                                      write this number of small keys
    snapshot IN_FLIGHT                             snapshot each node under load; report the maximum latency with and without a snapshot
    verify                                         read back every written key and check it against the ledger

Every value is unique, so a value that is read back identifies its write.
"""

import asyncio
import itertools
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from math import ceil
from pathlib import Path
from random import randrange
from time import perf_counter

import uvloop
from closed_loop import Loop, Spans, measure
from generator import KEY_COUNT, VALUE, Cell, key, lock_loops, respond, walk
from ledger import REFUSED, UNCERTAIN, Ledger, Write

from quorate import Client, Consistency, Lock, QuorateError, Watch, connect

KEYS = [key(number).encode() for number in range(KEY_COUNT)]
NUMBER_BYTES = 8
FILLERS = 64
GROWERS = 256
WATCHES_PER_CLIENT = 20
WATCHED_KEY = b"watched"
SMALL_VALUE = b"x" * 16
PROBE_EVERY_S = 0.01
LOST_SHOWN = 5
SNAPSHOT_TIMEOUT_S = 120.0
QUIET_S = 5.0
SETTLE_S = 1.0


class Writer:
    """One write loop. It writes the keys in order, and each value consists of the writer's name and the sequence number of the write."""

    def __init__(self, name: bytes, keys: list[int]) -> None:
        self._head = name.ljust(len(VALUE) - NUMBER_BYTES, b".")
        self._walk = keys
        self._acknowledged = Spans()
        self._failed: dict[int, float] = {}
        """The outcome of each failed write (REFUSED or UNCERTAIN), by write number."""

    def value(self, number: int) -> bytes:
        return self._head + number.to_bytes(NUMBER_BYTES, "big")

    def run(self, cell: Cell, client: Client, count: int | None = None) -> Loop:
        """Returns a coroutine that runs the write loop. The loop ends after `count` writes, or when the load driver (`cell`) stops."""
        put, head, chosen = client.put, self._head, itertools.islice(itertools.cycle(self._walk), count)
        puts = (put(KEYS[index], head + number.to_bytes(NUMBER_BYTES, "big")) for number, index in enumerate(chosen))
        return cell.repeat(puts, self._acknowledged, self._on_error)

    def _count(self) -> int:
        return len(self._acknowledged.ended) + len(self._failed)

    def _on_error(self, error: QuorateError) -> None:
        self._failed[self._count()] = REFUSED if error.definite else UNCERTAIN

    def writes(self) -> Iterator[Write]:
        acknowledged = iter(self._acknowledged)
        for number in range(self._count()):
            span = (0.0, self._failed[number]) if number in self._failed else next(acknowledged)
            yield Write(self._walk[number % len(self._walk)], self.value(number), *span)


def read_loop(cell: Cell, client: Client, consistency: Consistency = Consistency.LINEARIZABLE) -> Loop:
    """Returns a coroutine that performs reads in a loop."""
    return cell.repeat(client.get(each, consistency=consistency) for each in itertools.cycle([KEYS[number] for number in walk()]))


class FanOut:
    """Watches of one key, each of which is read by its own task."""

    def __init__(self, watches: list[Watch]) -> None:
        self._watches = watches
        self._waiting_count = 0
        self._delivered = asyncio.Event()

    def readers(self) -> Iterator[Loop]:
        return map(self._read, self._watches)

    async def _read(self, watch: Watch) -> None:
        async for _ in watch:
            self._waiting_count -= 1
            if not self._waiting_count:
                self._delivered.set()

    async def deliver(self, writer: Client) -> None:
        """Writes the key, and waits until every watch has received the event."""
        self._waiting_count = len(self._watches)
        self._delivered.clear()
        await writer.put(WATCHED_KEY, VALUE)
        await self._delivered.wait()


class Load:
    """Handles the requests of the benchmark harness, and tracks the values written so far."""

    def __init__(self, endpoints: list[str], *, spread_reads: bool) -> None:
        self._endpoints = endpoints
        self._spread_reads = spread_reads
        self._ledger = Ledger()
        self._names = itertools.count()
        self.errors = 0
        """The number of errors during the most recent failover."""

    def _writer(self, keys: list[int]) -> Writer:
        return Writer(b"writer-%d" % next(self._names), keys)

    def _settle(self, writers: list[Writer]) -> None:
        """Records the writes in the ledger. All writers must have finished."""
        self._ledger.settle(itertools.chain.from_iterable(writer.writes() for writer in writers))

    @asynccontextmanager
    async def _clients(self, count: int) -> AsyncIterator[list[Client]]:
        """Returns a context manager for `count` clients, each of which has found the leader and opened its session."""
        async with AsyncExitStack() as opened:
            clients = [await opened.enter_async_context(connect(self._endpoints)) for _ in range(count)]
            for first in range(0, count, FILLERS):
                await asyncio.gather(*(client.put(b"connected", b"") for client in clients[first : first + FILLERS]))
            yield clients

    async def write(self, client_count: int, in_flight: int, warm_s: float, measured_s: float) -> None:
        cell = Cell(QuorateError)
        writers = [self._writer(walk()) for _ in range(in_flight)]
        async with self._clients(client_count) as clients:
            loops = (writer.run(cell, client) for writer, client in zip(writers, itertools.cycle(clients)))
            await cell.measure(loops, measured_s, warm_s=warm_s)
        self._settle(writers)
        cell.report()

    async def read(self, consistency: Consistency, in_flight: int, warm_s: float, measured_s: float) -> None:
        cell = Cell(QuorateError)
        async with connect(self._endpoints, spread_reads=self._spread_reads) as client:
            await cell.measure((read_loop(cell, client, consistency) for _ in range(in_flight)), measured_s, warm_s=warm_s)
        cell.report()

    async def watch(self, count: int, warm_s: float, measured_s: float) -> None:
        cell = Cell()
        async with self._clients(1 + ceil(count / WATCHES_PER_CLIENT)) as (writer, *clients), asyncio.TaskGroup() as readers:
            watches = [clients[number // WATCHES_PER_CLIENT].watch(WATCHED_KEY) for number in range(count)]
            for first in range(0, count, GROWERS):
                await asyncio.gather(*(watch.__aenter__() for watch in watches[first : first + GROWERS]))
            fan_out = FanOut(watches)
            for reader in fan_out.readers():
                readers.create_task(reader)
            await cell.measure([cell.repeat(map(fan_out.deliver, itertools.repeat(writer)))], measured_s, warm_s=warm_s)
            for watch in watches:
                watch.close()
        cell.report()

    async def lock(self, op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
        async with self._clients(in_flight if op in ("handover", "held-handover") else 1) as clients:
            await lock_loops(op, [partial(Lock, on=client) for client in clients], in_flight, warm_s, measured_s)

    async def fill(self) -> None:
        async with connect(self._endpoints) as client:
            for first in range(0, KEY_COUNT, FILLERS):
                await asyncio.gather(*(client.put(name, VALUE) for name in KEYS[first : first + FILLERS]))
        self._ledger.settle(Write(number, VALUE, 0.0, 0.0) for number in range(KEY_COUNT))
        respond(filled=KEY_COUNT)

    async def failover(self, count: int, kill_at_s: float, seconds: float) -> str:
        """Runs several write loops during a leader failure. `count` is the number of loops.

        This method also starts a probe write every 10 ms, without waiting for the previous probe. Returns the wall-clock times of the
        successful writes in microseconds, one per line.
        """
        cell = Cell(QuorateError)
        writers = [self._writer(walk()) for _ in range(count)]
        offset = time.time() - perf_counter()
        async with connect(self._endpoints) as client, cell.running(writer.run(cell, client) for writer in writers):
            begun, killed = perf_counter(), False
            while (elapsed := perf_counter() - begun) < seconds:
                if not killed and elapsed > kill_at_s:
                    killed = True
                    print("@kill", flush=True)
                writers.append(self._writer([randrange(KEY_COUNT)]))
                cell.start([writers[-1].run(cell, client, count=1)])
                await asyncio.sleep(PROBE_EVERY_S)
        self._settle(writers)
        self.errors = cell.error_count()
        return "".join(f"{round((end + offset) * 1e6)}\n" for _, end in cell.spans())

    async def grow(self, count: int) -> None:
        async with connect(self._endpoints) as client:
            await measure((client.put(b"small-%08d" % number, SMALL_VALUE) for number in range(count)), GROWERS)
        respond(raw_bytes=count * (len(b"small-%08d" % 0) + len(SMALL_VALUE)))

    async def snapshot(self, in_flight: int) -> None:
        """Measures latency first without a snapshot, and then while each node in turn takes a snapshot.

        The leader takes its snapshot last. Half of the load loops write, and the other half read.
        """
        cell = Cell(QuorateError)
        writers = [self._writer(walk()) for _ in range(in_flight // 2)]
        async with connect(self._endpoints) as client, connect(self._endpoints, timeout=SNAPSHOT_TIMEOUT_S) as admin:
            cell.start(writer.run(cell, client) for writer in writers)
            cell.start(read_loop(cell, client) for _ in writers)
            await asyncio.sleep(SETTLE_S)
            quiet = (perf_counter(), perf_counter() + QUIET_S)
            await asyncio.sleep(QUIET_S)
            leader = (await admin.status()).node
            taken = {}
            for name in sorted([member.name for member in await admin.members()], key=lambda name: name == leader):
                begun = perf_counter()
                await admin.snapshot(name)
                taken["leader" if name == leader else name] = (begun, perf_counter())
                await asyncio.sleep(SETTLE_S)
            await cell.stop()
        self._settle(writers)
        respond(
            errors=cell.error_count(),
            longest_quiet_ms=cell.longest_ms(*quiet),
            longest_during_snapshot_ms={name: cell.longest_ms(*span) for name, span in taken.items()},
            snapshot_s={name: round(end - begun, 2) for name, (begun, end) in taken.items()},
        )

    async def verify(self) -> None:
        numbers = iter(self._ledger.keys)
        lost: list[str] = []

        async def verify_some(client: Client) -> None:
            for number in numbers:
                item = await client.get(KEYS[number])
                value = item.value if item is not None else None
                if not self._ledger.explains(number, value):
                    lost.append(f"{key(number)} holds {value!r}")

        async with connect(self._endpoints) as client:
            await asyncio.gather(*(verify_some(client) for _ in range(FILLERS)))
        respond(
            acknowledged=self._ledger.acknowledged_count,
            uncertain=self._ledger.uncertain_count,
            keys=len(self._ledger.keys),
            lost=len(lost),
            examples=lost[:LOST_SHOWN],
        )


def main() -> None:
    load = Load(sys.argv[1].split(","), spread_reads=sys.argv[2:] == ["spread"])
    for line in sys.stdin:
        match line.split():
            case ["fill"]:
                uvloop.run(load.fill())
            case ["write", in_flight, warm_s, measured_s]:
                uvloop.run(load.write(1, int(in_flight), float(warm_s), float(measured_s)))
            case ["separate-write", in_flight, warm_s, measured_s]:
                uvloop.run(load.write(int(in_flight), int(in_flight), float(warm_s), float(measured_s)))
            case ["read", in_flight, warm_s, measured_s]:
                uvloop.run(load.read(Consistency.LINEARIZABLE, int(in_flight), float(warm_s), float(measured_s)))
            case ["leader-read", in_flight, warm_s, measured_s]:
                uvloop.run(load.read(Consistency.LEADER, int(in_flight), float(warm_s), float(measured_s)))
            case ["watch", count, warm_s, measured_s]:
                uvloop.run(load.watch(int(count), float(warm_s), float(measured_s)))
            case [("lock" | "handover" | "held-handover" | "task-handover") as op, in_flight, warm_s, measured_s]:
                uvloop.run(load.lock(op, int(in_flight), float(warm_s), float(measured_s)))
            case ["failover", writers, kill_at_s, seconds, timeline]:
                Path(timeline).write_text(uvloop.run(load.failover(int(writers), float(kill_at_s), float(seconds))))
                respond(errors=load.errors)
            case ["grow", count]:
                uvloop.run(load.grow(int(count)))
            case ["snapshot", in_flight]:
                uvloop.run(load.snapshot(int(in_flight)))
            case ["verify"]:
                uvloop.run(load.verify())
            case _:
                raise SystemExit(f"the load generator does not recognize the request {line!r:.80}")


if __name__ == "__main__":
    main()
