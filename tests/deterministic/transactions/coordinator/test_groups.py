"""Transactions over groups while nodes and callers fail: strictly serializable, and finished without any caller."""

from random import Random

import pytest

from quorate.testkit.checkers.verdict import Validity
from quorate.testkit.engine_simulator.world.schedule import MICROSECOND, SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.model.records import State
from tests.deterministic.transactions.simulated_groups import GROUPS, World, run_transactions
from tests.support.seeds import campaign_seeds

POLL_NS = 50 * MICROSECOND
"""A branch is prepared for a few milliseconds."""


@pytest.mark.parametrize(("seed", "model"), [(1, "bank"), pytest.param(2, "list-append", marks=pytest.mark.full)])
def test_transactions_are_strictly_serializable_and_nothing_stays_locked_whatever_fails(seed: int, model: str) -> None:
    world, verdict = run_transactions(seed, model, faults=15)

    assert verdict.answer is Validity.VALID, verdict
    assert world.committed_count > 50


@pytest.mark.full
@pytest.mark.parametrize("model", ["bank", "list-append"])
@pytest.mark.parametrize("seed", campaign_seeds(range(100, 105), 1))
def test_transactions_are_strictly_serializable_in_long_runs(seed: int, model: str) -> None:
    _, verdict = run_transactions(seed, model, faults=40)

    assert verdict.answer is Validity.VALID, verdict


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("is_decided", [False, True])
def test_the_nodes_finish_a_transaction_whose_caller_died(is_decided: bool) -> None:
    with quiet_cluster(3, RunSettings(groups=len(GROUPS))) as cluster:
        world, rng = World(cluster, 3, "bank", callers=0), Random(3)
        client, process = cluster.client("caller")
        tx = Coordinator(client, make_id=lambda size: rng.randbytes(size).hex())
        keys = [tx.keys(group) for group in GROUPS]

        async def write() -> None:
            async with tx, tx.begin():
                for group in keys:
                    await group.put("x", "1")

        def is_moment() -> bool:
            """Whether the transaction is prepared in one group before the caller can know it, or is prepared in both and decided."""
            states = {transaction.state for machine in world.coordinators() for transaction in machine.unfinished.values()}
            return State.COMMITTED in states if is_decided else any(world.prepared())

        writing = process.spawn(write())
        while not is_moment():
            assert not writing.done()
            cluster.run_for(POLL_NS)
        process.kill()
        assert cluster.run_until(lambda: not any(world.left()), 20 * SECOND), list(world.left())

        reader, process = cluster.client("reader")
        items = [cluster.run(process.spawn(reader.group(group).get("x"))) for group in GROUPS]
        assert [is_decided] * 2 == [item is not None for item in items]
