"""A saga step whose thread outlives its transaction and its process's shutdown is compensated only after it has ended."""

import asyncio
import threading
from contextlib import suppress
from contextvars import Context

import pytest

from quorate import Client, QuorateError
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Outcome
from tests.support.transactions.services import cluster, until_ended
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster"]

WAITING = "closes when the thread of an overdue step has ended"


@pytest.fixture(autouse=True)
def impatience(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "ENDING_WAIT_S", "UNWIND_S":
        monkeypatch.setattr(f"quorate.transactions.application.core.open_transactions.{name}", 0.01)


def with_step(coordinator, events: list[str], release: threading.Event):
    @coordinator.action
    def charge() -> None:
        events.append("started")
        release.wait(PATIENCE_S)
        events.append("charged")

    charge.cancel(lambda: events.append("refunded"))
    return coordinator, charge


@pytest.mark.full
@pytest.mark.parametrize("is_joined", [False, True])
async def test_a_closing_coordinator_waits_for_the_thread(cluster: Client, is_joined: bool, caplog) -> None:
    events, release, gids = [], threading.Event(), []
    (closing, charge), (other, _) = [with_step(Coordinator(cluster, service="shop"), events, release) for _ in range(2)]

    async def serve(header: str) -> None:
        async with closing.join(header) as joined:
            await charge()
            await joined.vote()

    async def order() -> None:
        with suppress(QuorateError):
            async with (other if is_joined else closing).begin(timeout=1) as tx:
                gids.append(tx.gid)
                await (asyncio.shield(asyncio.create_task(serve(await tx.invite()), context=Context())) if is_joined else charge())

    async with other:
        await closing.__aenter__()
        ordering = asyncio.create_task(order())
        await until(lambda: events, "the step has started")
        leaving = asyncio.create_task(closing.__aexit__(None, None, None))
        await until(lambda: leaving.done() or WAITING in caplog.text, "the deadline has passed")
        assert not leaving.done()
        assert (await other.outcome(gids[0], timeout=2), events) in [
            (each, ["started"]) for each in (Outcome.UNDECIDED, Outcome.ROLLING_BACK)
        ]
        release.set()
        await asyncio.gather(ordering, leaving)

        assert Outcome.ROLLED_BACK == await until_ended(cluster, gids[0])
    assert (["started", "charged"], {"refunded"}) == (events[:2], set(events[2:]))


@pytest.mark.full
async def test_the_synchronous_api_waits_too(tmp_path, caplog) -> None:
    events, release = [], threading.Event()
    coordinator, charge = with_step(sync.Coordinator(data=tmp_path, service="shop"), events, release)

    def order() -> None:
        with suppress(QuorateError), coordinator.begin(timeout=1):
            charge()

    ordering = asyncio.create_task(asyncio.to_thread(order))
    await until(lambda: events, "the step has started")
    leaving = asyncio.create_task(asyncio.to_thread(coordinator.close))
    await until(lambda: leaving.done() or WAITING in caplog.text, "the deadline has passed")
    assert not leaving.done()
    release.set()
    await asyncio.gather(ordering, leaving)

    assert ["started", "charged"] == events[:2]
