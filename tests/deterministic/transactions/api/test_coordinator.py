"""A Coordinator, real nodes and databases in memory, all in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from random import Random

import pytest

from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.model.errors import Outcome
from tests.deterministic.transactions.simulated_bank import run_bank
from tests.support.seeds import campaign_seeds, first_in_gate
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server


class Bank:
    """A process with a Coordinator and two databases."""

    def __init__(self, cluster: SimulatedCluster, name: str, one: Server, two: Server) -> None:
        client, self.process = cluster.client(name)
        rng = Random(name)
        self.tx = Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop")
        self.one, self.two = MemoryDatabase("one", one), MemoryDatabase("two", two)
        self.tx._participants.add_resource(self.one)
        self.tx._participants.add_resource(self.two)

    async def transfer(self, amount: int) -> Outcome:
        async with self.tx.begin(timeout=5) as deal:
            await self.add(self.one, -amount)
            await self.add(self.two, amount)
        return deal.outcome

    async def add(self, database: MemoryDatabase, amount: int) -> None:
        async with self.tx._current().join().work_on(database) as work:
            assert isinstance(work, MemoryWork)
            balance = await work.read("a") + amount
            if balance < 0:
                raise ValueError("the balance would be negative")
            await work.write("a", balance)


def test_all_branches_commit_or_none() -> None:
    one, two = Server({"a": 10}), Server({"a": 0})
    with quiet_cluster(1) as cluster:
        bank = Bank(cluster, "c1", one, two)

        async def work() -> Outcome:
            async with bank.tx:
                outcome = await bank.transfer(4)
                with pytest.raises(ValueError, match="negative") as refused:
                    await bank.transfer(100)
                assert "rolled back" in refused.value.__notes__[0]
            return outcome

        outcome = cluster.run(bank.process.spawn(work()))

    assert Outcome.COMMITTED == outcome
    assert [{"a": 6}, {"a": 4}] == [one.values, two.values]
    assert {} == one.locks | two.locks | one.prepared_branches | two.prepared_branches


def test_a_block_in_a_generator_that_is_closed_is_rolled_back_and_its_deadline_cancels_nobody() -> None:
    one, two = Server({"a": 10}), Server({"a": 0})
    with quiet_cluster(1) as cluster:
        bank = Bank(cluster, "c1", one, two)

        async def steps() -> AsyncIterator[None]:
            async with bank.tx.begin(timeout=5):
                await bank.add(bank.one, 1)
                yield

        async def work() -> None:
            async with bank.tx:
                left = steps()
                await anext(left)
                await left.aclose()
                await asyncio.sleep(10)

        cluster.run(bank.process.spawn(work()))

    assert ({"a": 10}, {}) == (one.values, one.locks)


def test_a_cancel_that_takes_longer_than_the_coordinator_waits_is_called_once() -> None:
    calls = []
    with quiet_cluster(1) as cluster:
        bank = Bank(cluster, "c1", Server({}), Server({}))

        async def book(seat: str) -> None: ...

        async def compensate(seat: str) -> None:
            calls.append(seat)
            await asyncio.sleep(5)

        action = bank.tx.action(book)
        action.cancel(compensate)

        async def work() -> None:
            async with bank.tx:
                with pytest.raises(LookupError):
                    async with bank.tx.begin():
                        await action("12A")
                        raise LookupError

        cluster.run(bank.process.spawn(work()))

    assert ["12A"] == calls


def test_participants_are_closed_without_an_event_loop_too() -> None:
    """This happens when a Coordinator is dropped together with its event loop."""
    participants = Participants()
    participants.add_resource(MemoryDatabase("one", Server({})))

    with pytest.raises(StopIteration):
        participants.close().send(None)


@pytest.mark.parametrize("seed", first_in_gate(range(3)))
def test_money_is_conserved_and_all_transactions_finish_under_faults(seed: int) -> None:
    bank = run_bank(seed)

    assert bank.moved_count > 20


@pytest.mark.full
@pytest.mark.parametrize("seed", campaign_seeds(range(3, 23)))
def test_money_is_conserved_with_many_seeds(seed: int) -> None:
    run_bank(seed)
