"""Concurrency in transactions: commands that are batched, and branches that vote in parallel."""

import asyncio

import pytest

from quorate.transactions.log import LOOP_ITERATIONS, OPEN_MIN, WAIT_S_MAX, GroupCommit
from quorate.transactions.tasks import gather_all, gather_requests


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


async def test_requests_overlap_in_one_task_and_the_first_error_is_raised_once_all_have_ended() -> None:
    events: list[str] = []
    caller = asyncio.current_task()

    async def request(name: str, *delays_s: float) -> None:
        events.append(f"{name} began")
        for delay_s in delays_s:
            await asyncio.sleep(delay_s)
        assert caller is asyncio.current_task()
        events.append(f"{name} ended")
        raise ValueError(name)

    with pytest.raises(ValueError, match="first"):
        await gather_requests([request("first", 1, 1), request("second", 1.5)])
    assert ["first began", "second began", "second ended", "first ended"] == events


async def test_a_request_handles_the_error_of_its_own_future() -> None:
    async def retry() -> None:
        response = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(response.set_exception, OSError())
        with pytest.raises(OSError):
            await response

    await gather_requests([retry(), retry()])


async def test_a_cancellation_reaches_all_requests_and_their_futures() -> None:
    responses = [asyncio.get_running_loop().create_future() for _ in range(2)]
    cancelled = []

    async def request(response: "asyncio.Future[None]") -> None:
        try:
            await response
        except asyncio.CancelledError:
            cancelled.append(response)
            raise

    task = asyncio.create_task(gather_requests([request(response) for response in responses]))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task], timeout=5)

    assert task.cancelled()
    assert responses == cancelled
    assert all(response.cancelled() for response in responses)
