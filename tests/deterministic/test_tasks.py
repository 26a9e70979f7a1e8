"""The owner of background tasks keeps them alive, reports their failures, and waits for them."""

import asyncio
import gc
import weakref

import pytest

from quorate.tasks import BackgroundTasks


async def fail() -> None:
    raise ValueError("broken")


@pytest.fixture
async def reported() -> list[str]:
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(str(context["exception"])))
    return errors


async def test_a_task_survives_a_garbage_collection_until_its_owner_closes() -> None:
    tasks = BackgroundTasks()
    reference = weakref.ref(tasks.spawn(asyncio.Event().wait()))
    await asyncio.sleep(0)
    gc.collect(1)
    task = reference()
    await tasks.close()

    assert task.cancelled()
    assert [] == list(tasks.running)


@pytest.mark.parametrize(("method", "expected"), [("start", ["broken"]), ("spawn", [])])
async def test_only_an_unexpected_failure_is_reported(reported: list[str], method: str, expected: list[str]) -> None:
    with pytest.raises(ValueError, match="broken"):
        await getattr(BackgroundTasks(), method)(fail())

    assert expected == reported


async def test_waiting_includes_the_tasks_that_start_in_the_meantime() -> None:
    tasks = BackgroundTasks()

    async def start_another() -> asyncio.Task:
        return tasks.spawn(asyncio.sleep(1, "finished"))

    first = tasks.spawn(start_another())
    await tasks.wait()

    assert "finished" == first.result().result()


async def test_a_task_can_close_its_own_owner() -> None:
    tasks = BackgroundTasks()
    other = tasks.start(asyncio.Event().wait())
    await tasks.start(tasks.close())

    assert other.cancelled()
