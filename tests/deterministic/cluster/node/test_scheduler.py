"""The scheduler shares the event loop fairly, on a clock that only the jobs advance."""

import asyncio
import gc
import weakref
from collections import Counter
from functools import partial

import pytest

from quorate.cluster.scheduler import ACTIVE_S, NEW_COUNT, READS_MAX, STEP_S, TURN_S_MAX, Scheduler
from tests.support.waiting import until


class Machine:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.scheduler = Scheduler(lambda: self.now_s)
        self.ran: list[object] = []

    def work(self, owner: object, seconds: float) -> None:
        self.now_s += seconds
        self.ran.append(owner)

    def add(self, owner: object, seconds: float, count: int = 1) -> None:
        for _ in range(count):
            self.scheduler.add(partial(self.work, owner, seconds), owner)

    async def connect(self, owner: object, usual_s: float) -> None:
        self.scheduler.join(owner)
        for _ in range(2 * NEW_COUNT):
            self.add(owner, usual_s)
            await asyncio.sleep(0)
        self.ran.clear()

    async def iterate(self, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0)


async def test_long_work_gets_one_step_in_each_iteration() -> None:
    machine = Machine()
    machine.add("a", 0.0003, 5), machine.add("b", 0.0003, 5)
    await machine.iterate(4)

    assert ["a", "b", "a", "b"] == machine.ran


async def test_owners_get_the_same_time_and_not_the_same_number_of_jobs() -> None:
    machine = Machine()
    machine.add("short", 0.001, 100), machine.add("long", 0.004, 100)
    await machine.iterate(50)

    assert {"short": 40, "long": 10} == Counter(machine.ran)


@pytest.mark.parametrize("owner", ["light", "new", "node"])
async def test_many_heavy_connections_delay_others_by_only_one_step(owner: str) -> None:
    machine = Machine()
    await machine.connect("light", 0.00005)
    machine.add("light", 0.05)  # The process is paused once.
    machine.scheduler.join("new")
    for number in range(50):
        await machine.connect(number, 0.002)
    for number in range(50):
        machine.add(number, 0.002, 2)
    for _ in range(3):
        machine.ran.clear()
        machine.add(owner, 0.00005)
        await machine.iterate(2)
        assert owner in machine.ran


async def test_a_heavy_connection_batches_unless_a_light_one_is_active() -> None:
    machine, granted_s = Machine(), []
    await machine.connect("heavy", 0.004)
    await machine.connect("light", 0.00005)
    for _ in range(2):
        machine.scheduler.add(lambda: granted_s.append(machine.scheduler.end_s() - machine.now_s), "heavy")
        await machine.iterate(1)
        machine.now_s += 2 * ACTIVE_S

    assert pytest.approx([STEP_S, TURN_S_MAX]) == granted_s


async def test_few_long_reads_run_at_once_and_their_owners_take_turns() -> None:
    machine, views, ended = Machine(), [], []

    def read(owner: int, step_count: int):
        views.append(owner)
        try:
            for _ in range(step_count):
                machine.work(owner, 0.0003)
                yield
            ended.append(owner)
        finally:
            views.remove(owner)

    for owner in [0] * 5 + list(range(1, 8)):
        machine.scheduler.read(partial(read, owner, 10), owner)
    machine.scheduler.read(partial(read, -1, 2), -1)
    assert [-1] == ended, "a short read does not wait"
    for _ in range(200):
        assert len(set(views)) == len(views) <= READS_MAX
        await machine.iterate(1)

    assert (list(range(-1, 8)), [0] * 4) == (sorted(ended[:9]), ended[9:])


@pytest.mark.parametrize("ending", ["result", "error", "cancelled"])
async def test_a_computation_and_its_owner_are_freed_without_the_cyclic_collector(ending: str) -> None:
    machine, owner, outcomes = Machine(), Machine(), []

    def steps(owner: object):
        for _ in range(5):
            machine.work("", 0.001)
            yield
        if ending == "error":
            raise ValueError
        return "result"

    async def run(owner: object) -> None:
        try:
            outcomes.append(await machine.scheduler.run(steps(owner), owner))
        except ValueError:
            outcomes.append("error")
        except asyncio.CancelledError:
            outcomes.append("cancelled")

    gc.disable()
    try:
        task, reference = asyncio.create_task(run(owner)), weakref.ref(owner)
        del owner.scheduler, owner
        await machine.iterate(3)
        if ending == "cancelled":
            task.cancel()
        await until(task.done)
        await machine.iterate(2)
        assert ([ending], None) == (outcomes, reference())
    finally:
        gc.enable()


async def test_a_light_connection_clears_a_backlog_without_being_classified_as_heavy() -> None:
    machine = Machine()
    for number in range(30):
        await machine.connect(number, 0.004)
    await machine.connect("light", 0.0005)
    for number in range(30):
        machine.add(number, 0.004, 10)
    machine.add("light", 0.0005, 25)
    await machine.iterate(35)

    assert 25 == machine.ran.count("light")


async def test_jobs_get_more_time_when_other_work_makes_the_iterations_long() -> None:
    machine = Machine()
    machine.add("a", 0.0003, 20)
    await machine.iterate(1)
    machine.now_s += 0.02
    await machine.iterate(1)

    assert 20 == len(machine.ran)


async def test_a_job_that_a_pause_prolonged_does_not_put_its_connection_behind_later_ones() -> None:
    machine = Machine()
    for number in range(20):
        machine.scheduler.join(number)
    machine.add(0, 0.05)
    await machine.iterate(1)
    machine.ran.clear()
    for number in range(20):
        machine.add(number, 0.0001)
    await machine.iterate(20)

    assert list(range(20)) == machine.ran
