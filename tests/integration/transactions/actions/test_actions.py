"""Actions without a database: what the log keeps of them, and how often they are called."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from random import Random
from uuid import UUID

import pytest

from quorate.errors import BadRequest
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions import Coordinator, Refused
from tests.support.waiting import PATIENCE_S, until


def declared(tx: Coordinator, book: Callable[..., object], compensate: Callable[..., object]) -> Callable[..., object]:
    action = tx.action(book)
    action.cancel(compensate)
    return action


@pytest.mark.parametrize("seats", [{12: "A", None: [1.5, b"x"]}, {(1, 2): 2**70, UUID(int=7): Decimal("9.90")}], ids=["plain", "typed"])
async def test_arguments_round_trip_through_the_log(tmp_path: Path, seats: dict[object, object]) -> None:
    compensated: list[object] = []
    tx = Coordinator(data=tmp_path, service="shop")

    async def book(seats: object) -> None: ...

    async def compensate(seats: object) -> None:
        compensated.append(seats)

    action = declared(tx, book, compensate)
    async with tx:
        with pytest.raises(LookupError):
            async with tx.begin():
                await action(passed := dict(seats))
                passed.clear()
                raise LookupError

    assert [seats] == compensated


@pytest.mark.parametrize("argument", [object(), {(1, 2): object()}, "\ud800"], ids=["object", "nested object", "surrogate"])
async def test_arguments_that_cannot_round_trip_are_refused_before_any_action_runs(tmp_path: Path, argument: object) -> None:
    calls: list[object] = []
    tx = Coordinator(data=tmp_path, service="shop")

    async def book(seat: object) -> None:
        calls.append(seat)

    action = declared(tx, book, book)
    async with tx:
        with pytest.raises(BadRequest, match="are stored in the log"):
            async with tx.begin():
                await action(argument)

    assert [] == calls


@pytest.mark.full
async def test_a_refusal_after_an_uncertain_attempt_is_compensated(tmp_path: Path) -> None:
    """The first attempt may have taken the seat that the second one finds taken."""
    answers = [ConnectionError("the answer was lost"), Refused("that seat is taken")]
    compensated: list[str] = []
    tx = Coordinator(data=tmp_path, service="shop")

    async def book(seat: str) -> None:
        raise answers.pop(0)

    async def compensate(seat: str) -> None:
        compensated.append(seat)

    action = declared(tx, book, compensate)
    async with tx:
        with pytest.raises(Refused, match="taken"):
            async with tx.begin(timeout=10 * PATIENCE_S):  # The compensation must not wait for the deadline.
                await action("12A")
        await until(lambda: bool(compensated), "the step is compensated")

    assert ["12A"] == compensated


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("commit", [True, False])
def test_a_confirm_or_cancel_that_hangs_is_interrupted_and_called_again(commit: bool) -> None:
    events: list[str] = []

    async def book() -> None: ...

    async def finish() -> None:
        events.append("called")
        if events == ["called"]:
            await asyncio.Event().wait()

    async def trip(tx: Coordinator) -> None:
        await tx.__aenter__()
        with suppress(LookupError):
            async with tx.begin():
                await action()
                if not commit:
                    raise LookupError
        events.append("the caller continues")

    with quiet_cluster(1) as cluster:
        client, process = cluster.client("c1")
        tx = Coordinator(client, make_id=lambda size: Random(1).randbytes(size).hex(), service="shop")
        action = tx.action(book)
        action.confirm(finish)
        action.cancel(finish)
        process.spawn(trip(tx))
        cluster.run_until(lambda: len(events) == 3, 120 * SECOND)

    assert ["called", "the caller continues", "called"] == events


async def test_three_phase_commit_refuses_a_step_without_compensation_before_it_runs(tmp_path: Path) -> None:
    """The databases' actions run after it, and may fail."""
    calls: list[str] = []
    tx = Coordinator(data=tmp_path / "log", service="shop")

    @tx.action
    async def charge() -> None:
        calls.append("charge")

    async with tx:
        with pytest.raises(BadRequest, match=r"declare a compensation with `@charge.cancel`, or use phases=2"):
            async with tx.begin(phases=3):
                await charge()

    assert [] == calls


async def test_an_action_of_a_database_is_declared_before_the_coordinator_runs(tmp_path: Path) -> None:
    tx = Coordinator(data=tmp_path / "log", service="shop")
    shop = tx.database("shop", f"sqlite+aiosqlite:///{tmp_path}/shop.db", mode="local")

    async def reserve(session: object) -> None: ...

    async with tx:
        with pytest.raises(BadRequest, match="must be declared before"):
            shop.action(reserve)


async def test_an_outcome_query_with_an_invalid_id_is_refused(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path, service="shop") as tx:
        with pytest.raises(BadRequest, match="32 hexadecimal digits"):
            await tx.outcome("typo")
