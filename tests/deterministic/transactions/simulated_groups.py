"""Processes that use the keys of several groups in transactions, while nodes and processes fail, by seed, in virtual time. What they have
seen is recorded as a bank, or as lists that are appended to."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from random import Random

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.errors import QuorateError
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder
from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.core.keys import Keys
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.coordinator.machine import CoordinatorMachine

GROUPS = ("g1", "g2")
KEYS = ("a", "b")
START = 100
QUIET_NS = 60 * SECOND
"""The time for all transactions to finish after the last fault."""


class Caller:
    """One process, until it is killed."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        client, self.process = world.cluster.client(name)
        self.rng = Random(f"{world.seed}/{name}")
        self.tx = Coordinator(client, make_id=lambda size: self.rng.randbytes(size).hex(), service="shop")
        self.groups = {group: self.tx.keys(group) for group in GROUPS}
        self.places = [(group, key) for group in GROUPS for key in KEYS]
        self.process.spawn(self._live())

    async def _live(self) -> None:
        recorded = self.world.recorder.client()
        act = self._bank if self.world.model == "bank" else self._lists
        while True:
            try:
                async with self.tx:
                    while True:
                        if self.world.is_open:
                            await act(recorded)
                        await asyncio.sleep(self.rng.random() * 0.05)
            except QuorateError:
                await asyncio.sleep(0.5)

    async def _bank(self, recorded: RecordedProcess) -> None:
        """Runs a transfer or reads all accounts."""
        if self.rng.random() < 0.4:
            recorded.invoke("read")
            balances: list[tuple[str, int]] = []
            async with Recorded(self, recorded) as step:
                for group, key in self.places:
                    balances.append((f"{group}/{key}", await _number(self.groups[group], key)))
                step.result = tuple(balances)
            return
        (source, one), (target, two) = self.rng.sample(self.places, 2)
        amount = self.rng.randrange(1, 30)
        recorded.invoke("transfer", None, (f"{source}/{one}", f"{target}/{two}", amount))
        async with Recorded(self, recorded):
            left = await _number(self.groups[source], one) - amount
            if left < 0:
                raise ValueError("the balance would be negative")
            await self.groups[source].put(one, str(left))
            await self.groups[target].put(two, str(await _number(self.groups[target], two) + amount))

    async def _lists(self, recorded: RecordedProcess) -> None:
        places = self.rng.sample(self.places, self.rng.randint(1, 3))
        steps = [(f"{group}/{key}", self.rng.random() < 0.5, next(self.world.numbers)) for group, key in places]
        recorded.invoke("txn", None, tuple(("append", at, number) if appends else ("r", at, None) for at, appends, number in steps))
        answers: list[object] = []
        async with Recorded(self, recorded) as step:
            for at, appends, number in steps:
                group, key = at.split("/")
                item = await self.groups[group].get(key)
                old = item.text if item else ""
                if appends:
                    await self.groups[group].put(key, f"{old} {number}")
                answers.append(("append", at, number) if appends else ("r", at, tuple(map(int, old.split()))))
            step.result = tuple(answers)


class Recorded:
    """One transaction, whose outcome is recorded as its caller learns it."""

    def __init__(self, caller: Caller, recorded: RecordedProcess) -> None:
        self.result: object = None
        self._world = caller.world
        self._recorded = recorded
        self._deal = caller.tx.begin(timeout=caller.rng.choice((1, 3, 10)))

    async def __aenter__(self) -> Recorded:
        await self._deal.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> bool:
        with suppress(QuorateError):
            await self._deal.__aexit__(*error)  # type: ignore[arg-type]
        match self._deal.outcome:
            case Outcome.COMMITTED:
                self._world.committed_count += 1
                self._recorded.ok(self.result)
            case Outcome.ROLLED_BACK:
                self._recorded.fail()
            case _:
                self._recorded.unknown()
        return isinstance(error[1], QuorateError | ValueError)


async def _number(keys: Keys, key: str) -> int:
    item = await keys.get(key)
    return int(item.text) if item is not None else START


class World:
    """The simulated world of one seed."""

    def __init__(self, cluster: SimulatedCluster, seed: int, model: str, callers: int = 4) -> None:
        self.cluster = cluster
        self.seed = seed
        self.model = model
        self.rng = Random(f"{seed}/world")
        self.numbers = count(1)
        accounts = tuple((f"{group}/{key}", START) for group in GROUPS for key in KEYS)
        facts = {"initial": accounts} if model == "bank" else {}
        self.recorder = Recorder(now_ns=lambda: cluster.loop.now_ns, model=model, seed=seed, facts=facts)
        self.is_open = True
        self.committed_count = 0
        self.callers = [Caller(self, f"p{number}") for number in range(callers)]
        self._names = iter(f"p{number}" for number in range(callers, 1_000))

    def disturb(self) -> None:
        """Injects one fault or ends all faults."""
        cluster = self.cluster
        match self.rng.choice(("caller", "caller", "node", "node", "cut", "heal")):
            case "caller":
                self.replace_caller(self.rng.randrange(len(self.callers)))
            case "node":
                host = self.rng.choice([*cluster.hosts.values()])
                if host.is_up:
                    host.crash(power_loss=self.rng.random() < 0.5)
                else:
                    host.start()
            case "cut":
                leader = cluster.leader(self.rng.choice((GROUP, *GROUPS)))
                cluster.cut([pair for pair in cluster.links() if leader in pair])
            case "heal":
                cluster.heal()

    def replace_caller(self, at: int) -> None:
        self.callers[at].process.kill()
        self.callers[at] = Caller(self, next(self._names))

    def prepared(self) -> Iterator[str]:
        """Returns the prepared branches on all nodes."""
        for replica in (replica for group in GROUPS for replica in self.cluster.replicas(group)):
            assert isinstance(replica.machine, KeyValueMachine)
            yield from replica.machine.store.locks.branches

    def coordinators(self) -> Iterator[CoordinatorMachine]:
        for replica in self.cluster.replicas(GROUP):
            assert isinstance(replica.machine, CoordinatorMachine)
            yield replica.machine

    def left(self) -> Iterator[str]:
        """Returns the unfinished work."""
        yield from self.prepared()
        for machine in self.coordinators():
            yield from machine.unfinished


def run_transactions(seed: int, model: str, faults: int = 25) -> tuple[World, Verdict]:
    """Runs with faults for a while; then all callers die, and the nodes alone must finish everything."""
    with quiet_cluster(seed, RunSettings(groups=len(GROUPS))) as cluster:
        world = World(cluster, seed, model)
        cluster.run_for(2 * SECOND)
        for _ in range(faults):
            world.disturb()
            cluster.run_for(world.rng.choice((100, 300, 1_000)) * MILLISECOND)
        cluster.heal()
        for caller in world.callers:
            caller.process.kill()
        is_quiet = cluster.run_until(lambda: not any(world.left()), QUIET_NS)
        assert is_quiet, list(world.left())
        return world, check(world.recorder.history(), model)
