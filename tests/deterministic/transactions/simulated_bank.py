"""A bank in virtual time: processes move money between databases while nodes, processes and databases fail, by seed."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from random import Random

from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server

ACCOUNTS = ("a", "b", "c")
START = 100
QUIET_NS = 120 * SECOND
"""The time for all transactions to finish after the last fault, including deadlines, retries and backoff."""


class Teller:
    """One process: it moves money until it is killed."""

    def __init__(self, bank: Bank, name: str) -> None:
        self.bank = bank
        client, self.process = bank.cluster.client(name)
        self.rng = Random(f"{bank.seed}/{name}")
        self.tx = Coordinator(client, make_id=lambda size: self.rng.randbytes(size).hex(), service="shop")
        self.databases = [MemoryDatabase(server, bank.servers[server]) for server in bank.servers]
        for database in self.databases:
            self.tx._participants.add_resource(database)
        self.process.spawn(self._live())

    def kill(self) -> None:
        self.process.kill()
        for database in self.databases:
            database.lose_connections()

    async def _live(self) -> None:
        while True:
            try:
                async with self.tx:
                    while True:
                        await self._move()
            except QuorateError:
                await asyncio.sleep(0.5)

    async def _move(self) -> None:
        """Moves money to an account in another database."""
        source, target = self.rng.sample(self.databases, 2)
        amount = self.rng.randrange(1, 30)
        if not self.bank.is_open:
            await asyncio.sleep(0.5)
            return
        try:
            async with self.tx.begin(timeout=self.rng.choice((1, 3, 10))):
                await self._add(source, -amount)
                if self.rng.random() < 0.1:
                    await asyncio.sleep(2)
                await self._add(target, amount)
            self.bank.moved_count += 1
        except QuorateError, ValueError:
            await asyncio.sleep(0.05)

    async def _add(self, database: MemoryDatabase, amount: int) -> None:
        async with self.tx._current().join().work_on(database) as work:
            assert isinstance(work, MemoryWork)
            account = self.rng.choice(ACCOUNTS)
            balance = await work.read(account) + amount
            if balance < 0:
                raise ValueError("the balance would be negative")
            await work.write(account, balance)


class Bank:
    """The world of one seed."""

    def __init__(self, cluster: SimulatedCluster, seed: int) -> None:
        self.cluster = cluster
        self.seed = seed
        self.rng = Random(f"{seed}/bank")
        self.servers = {name: Server(dict.fromkeys(ACCOUNTS, START)) for name in ("north", "south", "west")}
        self.is_open = True
        self.moved_count = 0
        self.tellers = [Teller(self, f"t{number}") for number in range(3)]
        self._names = iter(f"t{number}" for number in range(3, 1_000))

    def disturb(self) -> None:
        """Injects or ends one fault."""
        rng, cluster = self.rng, self.cluster
        match rng.choice(("teller", "teller", "node", "database", "cut", "heal")):
            case "teller":
                at = rng.randrange(len(self.tellers))
                self.tellers[at].kill()
                self.tellers[at] = Teller(self, next(self._names))
            case "node":
                host = rng.choice([*cluster.hosts.values()])
                if host.is_up:
                    host.crash(power_loss=rng.random() < 0.5)
                else:
                    host.start()
            case "database":
                server = rng.choice([*self.servers.values()])
                server.is_up = not server.is_up
            case "cut":
                leader = cluster.leader(GROUP)
                cluster.cut([pair for pair in cluster.links() if leader in pair])
            case "heal":
                self.heal()

    def heal(self) -> None:
        self.cluster.heal()
        for server in self.servers.values():
            server.is_up = True

    def machines(self) -> Iterator[CoordinatorMachine]:
        for replica in self.cluster.replicas(GROUP):
            assert isinstance(replica.machine, CoordinatorMachine)
            yield replica.machine

    def is_quiet(self) -> bool:
        return not any(machine.unfinished for machine in self.machines()) and not any(
            server.locks or server.prepared_branches for server in self.servers.values()
        )

    def check(self) -> None:
        """Checks the invariants once the system is idle."""
        assert START * len(ACCOUNTS) * len(self.servers) == sum(sum(server.values.values()) for server in self.servers.values())
        outcomes: dict[str, set[str]] = defaultdict(set)
        for server in self.servers.values():
            for what, branches in ("committed", server.committed), ("rolled back", server.rolled_back - server.committed):
                for branch in branches:
                    outcomes[branch.gid].add(what)
        assert [] == [gid for gid, found in outcomes.items() if len(found) > 1]


def run_bank(seed: int, faults: int = 30) -> Bank:
    """A minute of business with faults, then a quiet time in which everything must be finished."""
    with quiet_cluster(seed) as cluster:
        bank = Bank(cluster, seed)
        cluster.run_for(2 * SECOND)
        for _ in range(faults):
            bank.disturb()
            cluster.run_for(bank.rng.choice((100, 500, 2_000)) * MILLISECOND)
        bank.heal()
        bank.is_open = False
        is_quiet = cluster.run_until(bank.is_quiet, QUIET_NS)
        assert is_quiet, [machine.unfinished for machine in bank.machines()]
        bank.check()
        return bank
