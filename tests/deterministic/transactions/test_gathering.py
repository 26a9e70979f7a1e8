"""Concurrency in transactions: commands that are batched, and branches that vote in parallel."""

import asyncio

import pytest

from quorate.tasks import gather_all
from quorate.transactions.model.batches import LOOP_ITERATIONS, OPEN_MIN, WAIT_S_MAX, GroupCommit


async def leaving_turns(monkeypatch: pytest.MonkeyPatch, *, open_count: int, turn_s: float) -> list[int]:
    """Returns the turns in which three commands from three consecutive turns are sent."""
    group_commit, turn = GroupCommit(), 0
    group_commit.open_count = open_count

    async def command() -> int:
        await group_commit.wait()
        return turn

    commands = []
    with monkeypatch.context() as patched:
        patched.setattr(asyncio.get_running_loop(), "time", lambda: turn * turn_s)
        for turn in range(2 * LOOP_ITERATIONS):
            if turn < 3:
                commands.append(asyncio.create_task(command()))
            await asyncio.sleep(0)
    return [each.result() for each in commands]


async def test_commands_of_few_transactions_are_sent_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [0, 1, 2] == await leaving_turns(monkeypatch, open_count=OPEN_MIN - 1, turn_s=0)


async def test_commands_of_many_transactions_are_sent_in_one_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [LOOP_ITERATIONS + 1] * 3 == await leaving_turns(monkeypatch, open_count=OPEN_MIN, turn_s=0)


async def test_long_turns_end_the_wait_early(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 2 == (await leaving_turns(monkeypatch, open_count=OPEN_MIN, turn_s=WAIT_S_MAX))[0]


async def test_a_decision_flushes_the_waiting_commands() -> None:
    group_commit = GroupCommit()
    group_commit.open_count = OPEN_MIN
    waiting = asyncio.create_task(group_commit.wait())
    await asyncio.sleep(0)
    group_commit.end()
    await asyncio.sleep(0)

    assert waiting.done()


async def test_the_first_error_is_raised_once_all_tasks_have_finished() -> None:
    ended = []

    async def fail(name: str) -> None:
        await asyncio.sleep(0)
        ended.append(name)
        raise ValueError(name)

    with pytest.raises(ValueError, match="first"):
        await gather_all([fail("first"), fail("second")])
    assert {"first", "second"} == set(ended)


async def test_a_cancellation_reaches_all_tasks_and_takes_precedence_over_their_errors() -> None:
    all_began = asyncio.Barrier(3)
    cancelled = []

    async def fail() -> None:
        raise ValueError

    async def wait(name: str) -> None:
        try:
            await all_began.wait()
            await asyncio.Event().wait()
        finally:
            cancelled.append(name)

    task = asyncio.create_task(gather_all([fail(), wait("second"), wait("third")]))
    await all_began.wait()
    task.cancel()
    await asyncio.wait([task], timeout=5)

    assert task.cancelled()
    assert {"second", "third"} == set(cancelled)


@pytest.mark.parametrize("error", [None, OSError])
async def test_a_cancellation_reaches_all_tasks_even_if_the_first_suppresses_it(error: type[Exception] | None) -> None:
    async def hide() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if error is not None:
                raise error from None

    task = asyncio.create_task(gather_all([hide(), asyncio.Event().wait()]))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=5)

    assert task.cancelled()
