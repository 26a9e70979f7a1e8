"""What `quorate locks` reports: holders, waiters and deadlocks."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorate import Backend, InMemoryBackend, Lock, ManualClock, ReadWriteLock, Semaphore
from quorate.primitives.coordination.lock_status import WaitQueue, deadlock_cycles, force_release, list_wait_queues
from quorate.primitives.coordination.locks import BaseLock


class Tasks:
    """Each task acquires its first lock, and requests the others once all tasks have their first. None releases anything."""

    def __init__(self) -> None:
        self.memory = InMemoryBackend(clock=ManualClock())
        self._may_continue = asyncio.Event()
        self._running: list[asyncio.Task[None]] = []

    async def begin(self, name: str, first: BaseLock, *others: BaseLock) -> None:
        async def take() -> None:
            await first.acquire()
            await self._may_continue.wait()
            for each in others:
                await each.acquire()
            await asyncio.Event().wait()

        self._running.append(asyncio.create_task(take(), name=name))
        await self.rest()

    async def proceed(self) -> None:
        self._may_continue.set()
        await self.rest()

    async def rest(self) -> None:
        for _ in range(100):
            await asyncio.sleep(0)

    async def lines(self) -> dict[str, WaitQueue]:
        lines, has_more = await list_wait_queues(self.memory)
        assert not has_more
        return {line.name: line for line in lines}

    async def waits(self) -> list[list[tuple[str, str, str]]]:
        """Returns each waiter with its lock and the contenders that block it."""
        found = deadlock_cycles(list((await self.lines()).values()))
        return [[(short(wait.who.task), wait.wait_queue.name, short(wait.blocker.task)) for wait in circle] for circle in found]

    async def end(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


def short(task: str) -> str:
    return task.rpartition("/")[2]


@pytest.fixture
async def tasks() -> AsyncIterator[Tasks]:
    tasks = Tasks()
    yield tasks
    await tasks.end()


def names(contenders: list[object]) -> list[str]:
    return [short(each.task) for each in contenders]


async def test_holders_are_listed_before_waiters(tasks: Tasks) -> None:
    memory = tasks.memory
    for name in ("a", "b", "c"):
        await tasks.begin(name, Semaphore("gpu", permits=2, on=memory))
    shared = ReadWriteLock("config", on=memory)
    for name, side in (("d", shared.read()), ("e", shared.read()), ("f", shared.write()), ("g", shared.read())):
        await tasks.begin(name, side)
    lines = await tasks.lines()

    assert (["a", "b"], ["c"]) == (names(lines["gpu"].holders), names(lines["gpu"].waiting))
    assert (["d", "e"], ["f", "g"]) == (names(lines["config"].holders), names(lines["config"].waiting))
    assert [] == await tasks.waits()


async def test_a_deadlock_cycle_excludes_the_waiters_behind_it(tasks: Tasks) -> None:
    a, b = Lock("a", on=tasks.memory), Lock("b", on=tasks.memory)
    await tasks.begin("one", a, b)
    await tasks.begin("two", b, a)
    await tasks.begin("behind one", a)
    await tasks.begin("elsewhere", Lock("c", on=tasks.memory), a)
    assert [] == await tasks.waits()
    await tasks.proceed()

    [circle] = await tasks.waits()
    assert {("one", "b", "two"), ("two", "a", "one")} == set(circle)


async def test_a_task_that_waits_for_itself_is_a_deadlock(tasks: Tasks) -> None:
    lock = Lock("a", on=tasks.memory)
    await tasks.begin("forgot the owner", lock, lock)
    await tasks.proceed()

    assert [[("forgot the owner", "a", "forgot the owner")]] == await tasks.waits()


@pytest.mark.parametrize("is_third_stuck", [False, True])
async def test_a_semaphore_waiter_is_deadlocked_only_if_all_holders_are(tasks: Tasks, is_third_stuck: bool) -> None:
    gpu, a = Semaphore("gpu", permits=2, on=tasks.memory), Lock("a", on=tasks.memory)
    await tasks.begin("one", gpu, a)
    await tasks.begin("three", gpu, *([a] if is_third_stuck else []))
    await tasks.begin("two", a, gpu)
    await tasks.proceed()

    found = await tasks.waits()
    assert ([{("two", "gpu", "one"), ("one", "a", "two")}] if is_third_stuck else []) == [set(circle) for circle in found]


async def test_a_reader_behind_a_waiting_writer_is_part_of_a_deadlock(tasks: Tasks) -> None:
    config, a = ReadWriteLock("config", on=tasks.memory), Lock("a", on=tasks.memory)
    await tasks.begin("reader", config.read(), a)
    await tasks.begin("writer", config.write())
    await tasks.begin("late reader", a, config.read())
    await tasks.proceed()

    [circle] = await tasks.waits()
    assert {("reader", "a", "late reader"), ("late reader", "config", "writer"), ("writer", "config", "reader")} == set(circle)


async def test_a_force_released_lock_goes_to_the_next_waiter_and_the_holder_is_notified(tasks: Tasks) -> None:
    await tasks.begin("before", Lock("b", on=tasks.memory))
    lock = Lock("a", on=tasks.memory)
    grant = await lock.acquire()
    await tasks.begin("next", lock)
    await force_release(tasks.memory, (await tasks.lines())["a"])
    tasks.memory.store.timing.advance(0.001)
    await tasks.rest()

    assert grant.lost.is_set()
    assert "force-released" in str(grant.loss())
    assert (["next"], []) == (names((line := (await tasks.lines())["a"]).holders), names(line.waiting))


async def test_a_process_that_closes_its_sessions_leaves_nothing_behind(tasks: Tasks) -> None:
    await tasks.begin("holder", Lock("a", on=tasks.memory))
    await tasks.begin("behind", Lock("a", on=tasks.memory))
    await tasks.memory.sessions.close()

    assert {} == await tasks.lines()


@pytest.mark.parametrize("polls", [False, True])
async def test_an_observer_sees_a_holder_come_and_go(tasks: Tasks, polls: bool) -> None:
    states = Backend.observe(tasks.memory, "lock", "x") if polls else tasks.memory.observe("lock", "x")
    assert 0 == len(await anext(states))
    async with Lock("x", on=tasks.memory):
        assert 1 == len(await anext(states))
    assert 0 == len(await anext(states))
    await states.aclose()
