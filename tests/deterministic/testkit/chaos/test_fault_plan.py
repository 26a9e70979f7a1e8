"""Faults run in plan order and end when their node is ready. Those that last to the end are left to the final healing."""

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from random import Random

import pytest

from quorate.errors import Unavailable, Uncertain
from quorate.testkit.chaos.fault_plan import FaultPlan
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import Fault
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.record import FaultBand
from quorate.testkit.chaos.schedule import PlannedFault
from quorate.testkit.engine_simulator.world.schedule import Schedule
from quorate.testkit.node_simulator.loop import SimulatedLoop


def in_virtual_time[T](work: Coroutine[object, object, T]) -> T:
    loop = SimulatedLoop(Schedule(Random(1)))  # type: ignore[abstract]
    try:
        return loop.run_until_complete(work)
    finally:
        loop.close()


class Fakes:
    """FaultInjector and observer in one: what was done, in order. Nodes in `silent` are ready when their event is set."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.impossible: set[str] = set()
        self.uncertain: set[str] = set()
        self.silent: dict[str, asyncio.Event] = {}
        self.touches = "processes"
        self.refused = 0
        """The number of attempts to end a fault that fail. A retry has to take the fault over."""
        self.held: set[str] = set()

    async def begin(self, fault: Fault, *, ttl_s: float, seed: int) -> Injection:
        if str(fault) in self.impossible:
            raise Unavailable("there is no leader")
        self.done.append(f"begin {fault}")
        if str(fault) in self.uncertain:
            raise Uncertain("it may have been carried out")
        words = str(fault).split()
        links = ("n1>n2",) if words[0] in ("cut", "drop") else ()
        injection = Injection(f"{seed}", fault, seed, ttl_s, () if links else (words[1],), 0, links)
        injection.add(self.touches, 1)
        self.held.add(injection.id)
        return injection

    async def take_over(self, injection: Injection) -> None:
        self.held.add(injection.id)

    async def end(self, injection: Injection) -> Injection:
        self.held.remove(injection.id)
        if self.refused:
            self.refused -= 1
            raise Unavailable("the members are unknown")
        self.done.append(f"end {injection.fault}")
        return injection

    async def wait_ready(self, name: str, within_s: float) -> None:
        if name in self.silent:
            await self.silent[name].wait()


def plan(*rows: tuple[str, float, float], drawn: bool = False) -> list[PlannedFault]:
    return [PlannedFault(number, text, parse(text), at_s, for_s, number, drawn) for number, (text, at_s, for_s) in enumerate(rows, 1)]


@pytest.fixture
def fakes() -> Fakes:
    return Fakes()


def strikes(fakes: Fakes) -> FaultPlan:
    return FaultPlan(fakes, fakes, ("n1", "n2", "n3"), lambda: float(len(fakes.done)), lambda words: None)


def carried_out(fakes: Fakes, planned: Sequence[PlannedFault], duration_s: float) -> FaultPlan:
    made = strikes(fakes)
    in_virtual_time(made.carry_out(planned, duration_s))
    return made


def test_faults_run_in_plan_order_and_the_last_one_lasts_until_healing(fakes: Fakes) -> None:
    made = carried_out(fakes, plan(("kill n1", 0, 1), ("kill n2", 2, 1), ("kill n3", 4, 2)), 6)

    assert ["begin kill n1", "end kill n1", "begin kill n2", "end kill n2", "begin kill n3"] == fakes.done
    assert ["1", "2"] == [band.id for band in made.bands]

    made.close()

    assert ["1", "2", "3"] == [band.id for band in made.bands]
    assert FaultBand("1", "kill", "kill n1", ("n1",), (), 0.0, 2.0, {"processes": 1}) == made.bands[0]


def test_a_fault_waits_until_the_nodes_of_earlier_faults_are_ready(fakes: Fakes) -> None:
    """1. n1 is down from 0 to 1 s. 2. It is not ready. 3. n2 is to be killed at 2 s, and is not. 4. n1 is ready at 5 s; n2 is killed."""

    async def slowly() -> tuple[FaultPlan, list[str]]:
        fakes.silent["n1"] = asyncio.Event()
        made = strikes(fakes)
        carrying = asyncio.ensure_future(made.carry_out(plan(("kill n1", 0, 1), ("kill n2", 2, 1)), 60))
        await asyncio.sleep(5)
        before = list(fakes.done)
        assert () == made.bands, "n1 is not ready yet"
        fakes.silent["n1"].set()
        await carrying
        return made, before

    made, before = in_virtual_time(slowly())

    assert ["begin kill n1", "end kill n1"] == before
    assert ["begin kill n2", "end kill n2"] == fakes.done[2:]
    assert ["1", "2"] == [band.id for band in made.bands]


def test_after_the_plan_ends_repetitions_are_skipped_and_reported_but_steps_still_run(fakes: Fakes) -> None:
    """1. n1 is ready again at 10 s, 4 s after the plan ended. 2. n2 is killed now, and the skipped second kill of n1 is reported."""

    async def slowly() -> FaultPlan:
        fakes.silent["n1"] = asyncio.Event()
        made = strikes(fakes)
        asyncio.get_running_loop().call_later(10, fakes.silent["n1"].set)
        first, second, again = plan(("kill n1", 0, 1), ("kill n2", 2, 1), ("kill n1", 4, 1))
        await made.carry_out([first, second, replace(again, repeats=True)], 6)
        return made

    made = in_virtual_time(slowly())

    assert ["begin kill n1", "end kill n1", "begin kill n2", "end kill n2"] == fakes.done
    assert ["`kill n1` was planned for 4 s, but earlier faults used up the remaining time."] == made.left_out
    assert [] == made.troubles


def test_the_last_fault_is_never_skipped_however_long_it_has_waited(fakes: Fakes) -> None:
    """On a busy machine, the third of four kills once started too late for the last one, so the load stopped without an active fault.

    Here n1 is ready at 10 s, 4 s after the plan ended.
    """

    async def slowly() -> tuple[FaultPlan, float]:
        loop = asyncio.get_running_loop()
        fakes.silent["n1"] = asyncio.Event()
        loop.call_later(10, fakes.silent["n1"].set)
        made, began_s = strikes(fakes), loop.time()
        first, second, third = plan(("kill n1", 0, 1), ("kill n2", 2, 1), ("kill n3", 4, 2))
        await made.carry_out([first, replace(second, repeats=True), replace(third, repeats=True)], 6)
        return made, loop.time() - began_s

    made, took_s = in_virtual_time(slowly())

    assert ["begin kill n1", "end kill n1", "begin kill n3"] == fakes.done
    assert 12 == round(took_s, 3)
    assert ["1"] == [band.id for band in made.bands], "the healing ends it"


def test_ending_a_fault_is_retried_until_it_succeeds(fakes: Fakes) -> None:
    """Found by a run that killed the leader while another node had a damaged disk. The replacement failed and was never retried."""
    fakes.refused = 3
    made = carried_out(fakes, plan(("flip-bit n1", 0, 1), ("kill n2", 2, 1), ("kill n3", 5, 1)), 6)

    assert ["begin flip-bit n1", "end flip-bit n1", "begin kill n2", "end kill n2", "begin kill n3"] == fakes.done
    assert [] == made.troubles


def test_a_fault_that_cannot_be_ended_is_reported(fakes: Fakes) -> None:
    fakes.refused = 1_000
    made = carried_out(fakes, plan(("flip-bit n1", 0, 1), ("kill n3", 5, 1)), 6)

    assert ["`flip-bit n1` could not be ended: the members are unknown."] == made.troubles


def test_faults_that_overlap_in_the_plan_do_not_wait(fakes: Fakes) -> None:
    carried_out(fakes, plan(("kill n1", 0, 2), ("cut --link n1>n2", 1, 2)), 5)

    assert ["begin kill n1", "begin cut --link n1>n2"] == fakes.done[:2]


def test_link_faults_do_not_mark_nodes_as_faulty(fakes: Fakes) -> None:
    made = carried_out(fakes, plan(("cut --link n1>n2", 0, 1)), 2)

    assert [((), ("n1>n2",))] == [(band.nodes, band.links) for band in made.bands]


def test_faults_that_blocked_all_traffic_on_their_links_are_recorded(fakes: Fakes) -> None:
    made = carried_out(fakes, plan(("cut --link n1>n2", 0, 1), ("drop 10%", 2, 1), ("kill n1", 4, 1)), 6)

    assert {"1"} == made.severing


def test_a_mixed_fault_with_an_ineffective_part_is_recorded(fakes: Fakes) -> None:
    fakes.touches = "frames delayed"
    made = carried_out(fakes, plan(("delay 5ms + drop 1%", 0, 1), ("delay 5ms", 2, 1), ("drop 1%", 4, 1)), 6)
    made.close()

    assert {"1"} == made.idle


def test_scripted_faults_must_be_applicable_and_random_faults_need_not_be(fakes: Fakes) -> None:
    fakes.impossible = {"kill n1"}
    reported = carried_out(fakes, plan(("kill n1", 0, 1)), 2)
    drawn = carried_out(fakes, plan(("kill n1", 0, 1), drawn=True), 2)

    assert (["`kill n1` could not be injected: there is no leader."], []) == (reported.troubles, reported.left_out)
    assert ([], ["`kill n1` could not be injected: there is no leader."]) == (drawn.troubles, drawn.left_out)
    assert () == reported.bands + drawn.bands


def test_no_node_counts_as_healthy_while_a_failed_injection_may_have_taken_effect(fakes: Fakes) -> None:
    """Found by a run in which a follower was removed just when the leader died: the change was in the log, the two that were left could
    not elect without the dead one, and the service was called too slow."""
    fakes.uncertain = {"remove n1"}
    made = carried_out(fakes, plan(("remove n1", 0, 1), drawn=True), 2)
    text = "remove n1 (failed partway)"

    assert (FaultBand("1", "remove", text, ("n1", "n2", "n3"), (), 0.0, 1.0, {"attempts": 1}),) == made.bands
    assert {"1"} == made.drawn == made.idle


def test_randomly_drawn_faults_are_recorded_as_such(fakes: Fakes) -> None:
    made = carried_out(fakes, plan(("kill n1", 0, 1), drawn=True), 2)

    assert ({"1"}, ["1"]) == (made.drawn, [band.id for band in made.bands])
