"""The life cycle of a transaction in the application: each scenario takes a known path through the table of transitions."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import pairwise, product
from unittest.mock import patch

import pytest

from quorate.errors import BadRequest, Unavailable
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions import Closed, Coordinator, InDoubt, Mixed, RolledBack
from quorate.transactions.application.core.calls import record_vote, request_header
from quorate.transactions.application.core.context import TransactionContext
from quorate.transactions.application.core.life_cycle import TRANSITIONS, LifeCycle, Status
from quorate.transactions.application.core.scopes import Stage
from quorate.transactions.application.topics.branch import MessagesWork
from tests.support.transactions.memory_database import MemoryDatabase, Server


class Application:
    """Each scenario is a method that returns the transaction whose path is checked."""

    def __init__(self, tx: Coordinator) -> None:
        async def email() -> None: ...

        self.tx, self.email, self.database = tx, tx.action(email), MemoryDatabase("one", Server({}))
        tx._participants.add_resource(self.database)

    async def write(self, transaction: TransactionContext) -> None:
        async with transaction._branches.work_on(self.database) as work:
            await work.write(transaction.gid, 1)

    async def commit(self) -> TransactionContext:
        async with self.tx.begin() as transaction:
            await self.write(transaction)
        with pytest.raises(Closed):
            await self.write(transaction)
        with pytest.raises(BadRequest, match="entered only once"):
            await transaction.__aenter__()
        await transaction._branches.abandon()
        return transaction

    async def empty(self) -> TransactionContext:
        async with self.tx.begin() as transaction:
            return transaction

    async def nested(self) -> TransactionContext:
        async with self.tx.begin(), (inner := self.tx.begin()):
            return inner

    async def timeout(self) -> TransactionContext:
        with pytest.raises(RolledBack):
            async with self.tx.begin(timeout=0.1) as transaction:
                await self.write(transaction)
                await asyncio.Event().wait()
        return transaction

    async def last_step(self) -> TransactionContext:
        async with self.tx.begin() as transaction:
            await asyncio.gather(self.email(), self.email())
            with pytest.raises(BadRequest, match="last step"):
                await self.write(transaction)
        return transaction

    async def failure_after_the_last_step(self) -> TransactionContext:
        with pytest.raises(Mixed):
            async with self.tx.begin() as transaction:
                await self.email()
                transaction._life.fail(LookupError())
        return transaction

    async def refused_commit(self) -> TransactionContext:
        with pytest.raises(RolledBack):
            async with self.tx.begin() as transaction:
                await transaction._registrar.announce()
                await transaction._life.log.decide(transaction.gid, commit=False, timeout=1)
        return transaction

    async def lost_decision(self) -> TransactionContext:
        with pytest.raises(InDoubt), patch.object(self.tx._opened(), "decide", side_effect=Unavailable("no leader")):
            async with self.tx.begin() as transaction:
                await self.write(transaction)
        return transaction

    async def concurrent_votes(self) -> TransactionContext:
        async with self.tx.begin() as transaction:
            await transaction._registrar.announce()
            async with self.tx.join(request_header(transaction._host)) as joined:
                await self.write(joined)
                assert 1 == len(set(await asyncio.gather(joined.vote(), joined.vote())))
            record_vote(transaction._host, await joined.vote(), "service", 200)
        return joined

    async def vote_after_the_request(self) -> TransactionContext:
        with suppress(LookupError):
            async with self.tx.join("0" * 32) as joined:
                raise LookupError
        assert (await joined.vote()).endswith("failed=1")
        return joined

    async def outlived_request(self, *, is_committed: bool = True) -> TransactionContext:
        with suppress(LookupError):
            async with self.tx.begin() as transaction:
                async with self.tx.join(await transaction.invite()) as joined:
                    transaction.record_vote(await joined.vote(), service="service")
                    late = asyncio.create_task(self.tx.send("topic", 1))
                if not is_committed:
                    raise LookupError
        with suppress(Closed):
            await late
        return joined

    async def outlived_request_of_a_rollback(self) -> TransactionContext:
        return await self.outlived_request(is_committed=False)

    async def failure_in_a_child(self) -> TransactionContext:
        async def child() -> None:
            async with self.tx.begin():
                await asyncio.sleep(0.1)
                transaction._life.fail(LookupError())

        with pytest.raises(RolledBack):
            async with self.tx.begin() as transaction:
                task = asyncio.create_task(child())
                await asyncio.sleep(0)
        await task
        return transaction

    async def abandoned_while_waiting(self) -> TransactionContext:
        async def child() -> None:
            async with self.tx.begin():
                await asyncio.sleep(0.2)

        async with self.tx.begin() as transaction:
            async with self.tx.join(await transaction.invite()) as joined:
                tasks = [asyncio.create_task(child()), asyncio.create_task(joined.vote())]
                await asyncio.sleep(0.1)
            await asyncio.gather(*tasks, return_exceptions=True)
        return joined

    async def refused_local_commit(self) -> TransactionContext:
        with pytest.raises(RolledBack), patch.object(MessagesWork, "commit", side_effect=Unavailable("no leader")):
            async with self.tx.begin() as transaction:
                await transaction.send("topic", 1)
        return transaction


PATHS = {
    Application.commit: "NEW ACTIVE WAITING PREPARING DECIDING COMMITTING COMMITTED",
    Application.empty: "NEW ACTIVE WAITING PREPARING COMMITTED",
    Application.nested: "NEW NESTED",
    Application.timeout: "NEW ACTIVE ABORTED ABANDONED ROLLING_BACK ROLLED_BACK",
    Application.last_step: "NEW ACTIVE WAITING PREPARING DECIDING COMMITTING COMMITTED",
    Application.failure_after_the_last_step: "NEW ACTIVE ABANDONED ROLLING_BACK ROLLED_BACK",
    Application.failure_in_a_child: "NEW ACTIVE WAITING PREPARING ABANDONED ROLLING_BACK ROLLED_BACK",
    Application.refused_commit: "NEW ACTIVE WAITING PREPARING DECIDING ROLLING_BACK ROLLED_BACK",
    Application.refused_local_commit: "NEW ACTIVE WAITING PREPARING DECIDING ABANDONED ROLLING_BACK ROLLED_BACK",
    Application.lost_decision: "NEW ACTIVE WAITING PREPARING DECIDING IN_DOUBT",
    Application.concurrent_votes: "NEW ACTIVE WAITING PREPARING VOTED",
    Application.vote_after_the_request: "NEW ACTIVE ABANDONED",
    Application.abandoned_while_waiting: "NEW ACTIVE WAITING ABANDONED",
    Application.outlived_request: "NEW ACTIVE WAITING PREPARING VOTED COMMITTED",
    Application.outlived_request_of_a_rollback: "NEW ACTIVE WAITING PREPARING VOTED ABANDONED",
}
DURABLE_RUN = {(Status.ACTIVE, Status.COMMITTED)}
"""Every committed run in the tests of durable sagas takes this transition."""
TAKEN = DURABLE_RUN | {(Status[old], Status[new]) for path in PATHS.values() for old, new in pairwise(path.split())}


@pytest.mark.parametrize("scenario", PATHS, ids=lambda scenario: scenario.__name__)
def test_a_scenario_takes_its_path(scenario: Callable[[Application], Awaitable[TransactionContext]]) -> None:
    with (
        quiet_cluster(1) as cluster,
        patch.object(LifeCycle, "become", autospec=True, side_effect=LifeCycle.become) as become,
    ):
        client, process = cluster.client("application")
        application = Application(Coordinator(client, service="shop"))

        async def run() -> TransactionContext:
            async with application.tx:
                return await scenario(application)

        transaction = cluster.run(process.spawn(run()))

    assert PATHS[scenario].split() == ["NEW", *(call.args[1].name for call in become.call_args_list if call.args[0] is transaction._life)]


def test_the_scenarios_take_every_transition_of_the_table_and_each_leads_forward() -> None:
    assert {(old, new) for old, (_, following) in TRANSITIONS.items() for new in following} == TAKEN
    assert all(old < new for old, new in TAKEN)


def test_no_transition_reopens_a_stage_or_changes_a_final_one() -> None:
    for old, new in TAKEN:
        before, after = TRANSITIONS[old][0], TRANSITIONS[new][0]
        assert before is after or before < min(after, Stage.RELEASED), (old, new)


def test_every_other_transition_is_refused() -> None:
    life = LifeCycle(None, "")
    for old, new in set(product(Status, Status)) - TAKEN:
        life.status = old
        with pytest.raises(AssertionError, match=f"from {old.name} to {new.name}"):
            life.become(new)
