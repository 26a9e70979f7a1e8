"""The coordinator fails during two-phase commit on real servers: its leader is killed or paused at a chosen point of a transfer.

Whatever the point, the transfer is committed: it is whole, nothing stays prepared or locked, and its caller and all nodes report the same
outcome. The crash with phase two half done is a smoke test.
"""

import asyncio

import pytest

from quorate import connect
from quorate.errors import Unavailable
from quorate.transactions import Outcome
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.records import GROUP
from tests.support.databases import postgresql
from tests.support.transactions.live_bank import FIRST, LASTS_S, SECOND, Bank, bank
from tests.support.waiting import PATIENCE_S, until

__all__ = ["bank", "postgresql"]


async def test_a_transaction_continues_when_the_leader_dies_after_begin(bank: Bank) -> None:
    async def kill_once_it_has_begun() -> None:
        log = Administration(bank.client)
        await until(lambda: log.show(bank.gid), "BEGIN is in the log")
        await bank.kill_leader()

    assert [] == await bank.transfer(before_the_end=kill_once_it_has_begun)


async def test_a_transaction_continues_when_the_leader_dies_during_the_votes(bank: Bank) -> None:
    bank.faults[f"{SECOND} votes"] = bank.kill_leader

    assert [] == await bank.transfer()


@pytest.mark.parametrize("survives", [True, False])
async def test_the_next_leader_determines_the_outcome_of_an_unreplicated_decision(
    bank: Bank, survives: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The decision is not reported before it is replicated. If the next leader lacks it, the caller retries."""
    monkeypatch.setattr(
        "quorate.transactions.application.core.protocol.DECIDE_TIMEOUT_S", LASTS_S
    )  # two nodes may take longer to start than the caller would keep retrying
    leader = await bank.leader()
    others = [name for name in bank.cluster.names if name != leader]

    async def leave_alone() -> None:
        await asyncio.to_thread(bank.cluster.kill, *others)

    def is_proposed() -> bool:
        """Whether the decision is proposed, or can no longer be because a slow machine has outlasted an election."""
        group = bank.cluster.status(leader, timeout_s=PATIENCE_S).groups[GROUP]
        return group.last > group.commit or group.role != "leader"

    bank.faults[f"{SECOND} votes"] = leave_alone
    transfer = asyncio.create_task(bank.transfer())
    await until(lambda: not any(map(bank.cluster.is_running, others)) and is_proposed(), "the decision is proposed", blocking=True)
    assert not transfer.done()
    await asyncio.to_thread(bank.cluster.kill, leader)
    await asyncio.to_thread(bank.start, *((leader, others[0]) if survives else others))

    assert [] == await transfer


async def test_an_applied_decision_is_safely_applied_again(bank: Bank) -> None:
    async def lose() -> None:
        raise Unavailable("the answer is lost")

    async def kill_and_lose() -> None:
        await bank.kill_leader()
        await lose()

    bank.faults |= {f"{FIRST} is done": lose, f"{SECOND} is done": kill_and_lose}

    assert [] == await bank.transfer()


async def test_a_deposed_leader_that_resumes_changes_nothing(bank: Bank) -> None:
    """The deposed leader receives a rollback request for a transaction that its successor commits."""
    leader = await bank.leader()
    asked: list[asyncio.Task[tuple[Outcome, str]]] = []
    async with connect(bank.cluster.client_address(leader)) as client:
        log = Administration(client)
        await log.open()

        async def pause() -> None:
            await asyncio.to_thread(bank.cluster.pause, leader)

        async def resume() -> None:
            asked.append(asyncio.create_task(log.decide(bank.gid, commit=False, timeout=PATIENCE_S)))
            await asyncio.to_thread(bank.cluster.resume, leader)

        bank.faults |= {f"{SECOND} votes": pause, f"{SECOND} is notified": resume}

        assert [] == await bank.transfer()
        assert Outcome.COMMITTED == (await asked[0])[0]
