"""The clients of a simulated cluster. They read, write, swap and delete keys, run transactions, grant leases, and watch all changes.

Each client records exactly the responses that it received. An operation without a response has an unknown outcome.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from random import Random

from quorate.clock import sleep
from quorate.cluster.client import transaction as txn
from quorate.cluster.client.client import Client
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_lease_grant
from quorate.cluster.kv_api.limits import VALUE_BYTES_MAX
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError
from quorate.protocols.core import NodeId
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, SimulatedTiming
from quorate.testkit.node_simulator.loop import Process

MODEL = "kv"
"""The model that the histories are checked against."""
BURST_SHARE = 0.25
"""The probability that a worker starts `RunSettings.burst` operations at once instead of one."""
LARGE_SHARE = 0.4
"""The probability that a put has a large value, until `RunSettings.large_count` is used up."""
LARGE_BYTES = (2_000, 100_000, 500_000, 1 << 20, VALUE_BYTES_MAX, VALUE_BYTES_MAX)
LEASE_TTL_S = 1.0
RETRY_DELAY_MS = 100

Change = tuple[int, bytes, bytes | None]
"""A change that a watch received: (revision, key, value or None)."""


@dataclass(frozen=True, slots=True)
class ClientBehavior:
    """The behaviour of the clients. Tests replace parts of it with faulty versions."""

    client: Callable[[Client], Client] = lambda client: client
    """A function that wraps the real client."""
    exactly_once: bool = True
    """True if the clients use sessions."""
    consistency: Consistency | None = None
    """The consistency level for all reads, or None to follow the run's settings."""


GROUP_KEY = "k"
"""The only key that the workload uses in groups other than the default group."""


class Workload:
    """All clients of a run."""

    def __init__(self, cluster: SimulatedCluster, behavior: ClientBehavior) -> None:
        self._cluster = cluster
        self._settings = cluster.settings
        self._behavior = behavior
        self._timing = SimulatedTiming(cluster.loop)
        self.recorder = Recorder(now_ns=lambda: cluster.loop.now_ns, model=MODEL, seed=cluster.seed)
        self.group_recorders = {
            group: Recorder(now_ns=lambda: cluster.loop.now_ns, model=MODEL, seed=cluster.seed) for group in cluster.settings.group_names
        }
        """A separate history for each group, because the revisions of different groups are unrelated."""
        self.on = True
        self.running = 0
        """The number of workers that are still running."""
        self.counts: dict[str, int] = {}
        """The number of operations of each kind and outcome. A key has the form "put ok"."""
        self.written: dict[tuple[int, bytes], bytes] = {}
        """The value of each acknowledged write, keyed by (revision, key)."""
        self.seen: list[list[Change]] = []
        """The changes that each watch has received."""
        self.errors: list[str] = []
        """A description of each failed operation on keys."""
        self.large_left = self._settings.large_count

    def start_watches(self) -> None:
        """Creates clients that only watch, and leaves their requests to the caller."""
        for number in range(1, self._settings.clients + 1):
            self._start_client(f"c{number}")

    def _start_client(self, name: str) -> tuple[Client, Process]:
        client, process = self._cluster.client(name, exactly_once=self._behavior.exactly_once)
        process.spawn(self._watch(client))
        return client, process

    def start(self) -> None:
        for number in range(1, self._settings.clients + 1):
            client, process = self._start_client(f"c{number}")
            for worker in range(1, self._settings.workers + 1):
                process.spawn(self._work(client, f"c{number}.{worker}"))
            process.spawn(self._lease(client, f"c{number}"))
            self.running += self._settings.workers + 1
            for group, recorder in self.group_recorders.items():
                if number == 1:
                    process.spawn(self._work_in_group(client, group, recorder))
                    self.running += 1

    def done(self, function: str) -> int:
        return self.counts.get(f"{function} ok", 0)

    def watches_have_caught_up(self) -> bool:
        """Returns whether all watches are at the same revision and have seen the last acknowledged write."""
        newest = max((revision for revision, _ in self.written), default=0)
        positions = [seen[-1][0] if seen else 0 for seen in self.seen]
        return min(positions) == max(positions) >= newest

    def _count(self, function: str, outcome: Outcome) -> None:
        name = f"{function} {outcome.value}"
        self.counts[name] = self.counts.get(name, 0) + 1

    async def _continues(self) -> bool:
        """Waits for the end of the clients' break, and returns False if the workload has ended."""
        now_ns, break_ns = self._cluster.loop.now_ns, self._settings.break_ns
        rested_ns = now_ns % (SECOND + break_ns) - SECOND
        if rested_ns >= 0 and now_ns < self._settings.faults_ns:
            await sleep(self._timing, min(break_ns - rested_ns, self._settings.faults_ns - now_ns) // MILLISECOND + 1)
        return self.on

    async def _work(self, client: Client, name: str) -> None:
        settings, rng = self._settings, Random(f"{self._cluster.seed}/{name}")
        first, *others = (RecordedClient(self._behavior.client(client), self.recorder) for _ in range(settings.burst))
        for number in count(1):
            if not await self._continues():
                break
            if others and rng.random() < BURST_SHARE:
                await asyncio.gather(*(self.operate(each, f"{name}/{number}.{at}", rng) for at, each in enumerate((first, *others))))
            else:
                await self.operate(first, f"{name}/{number}", rng)
            await sleep(self._timing, rng.randrange(2 * settings.think_ns // MILLISECOND + 1))
        self.running -= 1

    async def operate(self, recorded: RecordedClient, unique: str, rng: Random) -> None:
        """Performs one random operation. A value that it writes begins with `unique`."""
        settings = self._settings
        acts = {"put": self._put, "cas": self._swap, "delete": self._delete, "txn": self._two_key_transaction}
        key, value = f"k{rng.randrange(settings.keys)}", unique.ljust(settings.value_bytes)
        if rng.random() < settings.read_share:
            act = "range" if rng.random() < settings.ranges else "get"
        else:
            act = rng.choices(list(acts), (6, 2, 1, 1 if settings.ranges else 0))[0]
        outcome = Outcome.OK
        try:
            if act == "get":
                leased = rng.random() < settings.lease_reads
                await self.read(recorded, key, Consistency.LEADER if leased else Consistency.LINEARIZABLE)
            elif act == "range":
                await recorded.range(prefix="k", consistency=self._behavior.consistency or Consistency.LINEARIZABLE)
            else:
                await acts[act](recorded, key, value, rng)
        except QuorateError as error:
            outcome = Outcome.FAILED if error.definite else Outcome.UNKNOWN
            self.errors.append(f"the {act} {unique} failed with {error!r}")
        self._count(act, outcome)

    async def _work_in_group(self, client: Client, group: str, recorder: Recorder) -> None:
        """Reads and writes a key in a group other than the default group, using the first client's connections."""
        rng = Random(f"{self._cluster.seed}/{group}")
        recorded = RecordedClient(self._behavior.client(client.group(group)), recorder)
        for number in count(1):
            if not await self._continues():
                break
            outcome = Outcome.OK
            try:
                if rng.random() < self._settings.read_share:
                    await self.read(recorded, GROUP_KEY, Consistency.LINEARIZABLE)
                else:
                    await recorded.put(GROUP_KEY, f"{group}/{number}")
            except QuorateError as error:
                outcome = Outcome.FAILED if error.definite else Outcome.UNKNOWN
            self._count(group, outcome)
            await sleep(self._timing, rng.randrange(2 * self._settings.think_ns // MILLISECOND + 1))
        self.running -= 1

    async def read(self, recorded: RecordedClient, key: str, consistency: Consistency) -> None:
        await recorded.get(key, consistency=consistency if self._behavior.consistency is None else self._behavior.consistency)

    async def _put(self, recorded: RecordedClient, key: str, value: str, rng: Random) -> None:
        if self.large_left and rng.random() < LARGE_SHARE:
            self.large_left -= 1
            value = value.ljust(rng.choice(LARGE_BYTES))
        put = await recorded.put(key, value)
        self.written[put.revision, key.encode()] = value.encode()

    async def _swap(self, recorded: RecordedClient, key: str, value: str, rng: Random) -> None:
        """Reads a key and then runs a compare-and-swap, using the result of the read as the expected value."""
        item = await recorded.get(key)
        expected = None if item is None else item.mod_revision if rng.random() < 0.5 else item.text
        swap = await recorded.compare_and_swap(key, expected=expected, value=value)
        if swap.succeeded:
            self.written[swap.revision, key.encode()] = value.encode()

    async def _delete(self, recorded: RecordedClient, key: str, value: str, rng: Random) -> None:
        await recorded.delete(key)

    async def _two_key_transaction(self, recorded: RecordedClient, key: str, value: str, rng: Random) -> None:
        """Runs a conditional transaction on two keys. The condition is whether the first key exists."""
        other = f"k{rng.randrange(self._settings.keys)}"
        await recorded.transaction([txn.exists(key)], [txn.put(other, value), txn.get(key)], [txn.put(key, value), txn.get(other)])

    async def _watch(self, client: Client) -> None:
        seen: list[Change] = []
        self.seen.append(seen)
        while True:
            try:
                async for event in client.watch(prefix="k", from_revision=1):
                    seen.append((event.revision, event.key, None if event.current is None else event.current.value))
            except QuorateError:
                assert not seen, "a watch that has started must resume automatically"
                await sleep(self._timing, RETRY_DELAY_MS)

    async def _lease(self, client: Client, name: str) -> None:
        """Grants leases in a loop. Half of the leases are revoked, and the rest are left to expire. In both cases, the cluster must delete
        the lease's keys.
        """
        for number in count(1):
            if not await self._continues():
                break
            key = f"lease/{name}/{number}"
            try:
                if number % 2:
                    async with client.lease(ttl=LEASE_TTL_S) as lease:
                        await client.put(key, "held", lease=lease)
                        await sleep(self._timing, round(LEASE_TTL_S * 2_000))
                else:
                    grant = commands.encode(commands.lease_grant(round(LEASE_TTL_S * 1_000)))
                    granted = decode_lease_grant(await client.propose(grant, timeout=self._settings.timeout_ms / 1_000))
                    await client.put(key, "forgotten", lease=granted.id)
                self._count("lease", Outcome.OK)
            except QuorateError:
                self._count("lease", Outcome.FAILED)
                await sleep(self._timing, RETRY_DELAY_MS)
        self.running -= 1

    def request(self, what: str, name: NodeId) -> None:
        """Makes a client request a leadership transfer or a snapshot, on behalf of the fault injector."""
        client = self._cluster.clients["c1"]
        process = next(process for process in self._cluster.loop.processes if process.name == "c1")
        process.spawn(self._run_request(client, what, name))

    async def _run_request(self, client: Client, what: str, name: NodeId) -> None:
        outcome = Outcome.OK
        try:
            if what == "transfer":
                await client.transfer_leadership(to=name)
            else:
                await client.snapshot(name)
        except QuorateError:
            outcome = Outcome.FAILED
        self._count(what, outcome)
