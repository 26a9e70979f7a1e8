"""A transaction writes a key and sends a message, and its caller dies. The nodes alone must finish both branches in the same way."""

import asyncio
from random import Random

import pytest

from quorate.cluster.simulation.cluster import SimulatedCluster, quiet_cluster
from quorate.protocols.simulation.schedule import SECOND
from quorate.transactions import Coordinator, groups
from quorate.transactions.log import CoordinatorLog
from quorate.transactions.topics.administration import TopicsAdministration
from quorate.transactions.topics.service import TopicsService

SETTLE_NS = 8 * SECOND
"""More than the two looks after which the coordinator rolls back a transaction that it has never heard of."""


def has_undecided_branch(cluster: SimulatedCluster) -> bool:
    prepared = any(replica.machine.store.locks.branches for replica in cluster.replicas())
    return prepared or any(replica.machine.held for replica in cluster.replicas("_topics"))


def abandon(patch: pytest.MonkeyPatch, *, is_decided: bool) -> tuple[bool, int, bool]:
    """Returns whether the key is written, how many messages are published, and whether a branch is still undecided."""
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("caller")
        commit, rng = CoordinatorLog.commit, Random(1)

        async def die_at_the_decision(log: CoordinatorLog, *arguments: object, **options: object) -> None:
            if is_decided:
                await commit(log, *arguments, **options)
            process.kill()
            await asyncio.Event().wait()

        patch.setattr(CoordinatorLog, "commit", die_at_the_decision)
        tx = Coordinator(client, make_id=lambda size: rng.randbytes(size).hex())
        keys = tx.keys()

        async def book() -> None:
            async with tx, tx.begin() as deal:
                await keys.put("seat", "12A")
                await deal.send("seats", "12A")

        process.spawn(book())
        assert cluster.run_until(lambda: not process.alive, SETTLE_NS)
        assert has_undecided_branch(cluster)
        cluster.run_until(lambda: not has_undecided_branch(cluster), SETTLE_NS)

        reader, reading = cluster.client("reader")
        item = cluster.run(reading.spawn(reader.get("seat")))
        survey = cluster.run(reading.spawn(TopicsAdministration(reader, "", lambda size: rng.randbytes(size).hex()).survey()))
        return item is not None, sum(topic.message_count for topic in survey.topics), has_undecided_branch(cluster)


async def nothing(*_: object) -> None: ...


@pytest.mark.parametrize("is_decided", [False, True])
def test_the_key_and_the_message_both_follow_the_decision(is_decided: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (is_decided, int(is_decided), False) == abandon(monkeypatch, is_decided=is_decided)


def test_if_the_topics_do_not_ask_for_the_decision_the_key_is_written_without_its_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TopicsService, "_decide", nothing)

    assert (True, 0, True) == abandon(monkeypatch, is_decided=True)


def test_if_the_group_does_not_ask_for_the_decision_the_message_is_published_without_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(groups, "_finish_as_decided", nothing)

    assert (False, 1, True) == abandon(monkeypatch, is_decided=True)


def test_without_presumed_abort_the_branches_stay_undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.service.roll_back_unknown", nothing)

    assert (False, 0, True) == abandon(monkeypatch, is_decided=False)
