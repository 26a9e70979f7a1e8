"""One tick and one turn for all groups of a node. The tests step them manually."""

import asyncio
from collections.abc import Callable, Sequence

from quorate.cluster.config.settings import TICK_MS
from quorate.cluster.replica.driver import Driver
from quorate.cluster.replica.turns import CHECK_INTERVAL, TURN_BYTES_MAX
from quorate.protocols.core import Effects, Message, NodeId, Recovered, Send
from quorate.protocols.raft.messages import Heartbeat
from tests.deterministic.cluster.replica.scripted_core import ScriptedCore
from tests.support.clocks import VirtualClock
from tests.support.cluster.node.world import turn_scheduler


class IdleCore(ScriptedCore):
    """A core that reports how long it stays idle."""

    def __init__(self, due_ticks: int) -> None:
        super().__init__()
        self.due_ticks = due_ticks

    def tick(self, elapsed: int = 1, turns: int = 1) -> None:
        self.fed.append(("tick", elapsed, turns))


class HeartbeatAnsweringCore(IdleCore):
    """An idle core that answers the heartbeats of term 1 directly."""

    def answer_heartbeat(self, sender: NodeId, message: Message) -> Sequence[Message] | None:
        self.fed.append(("answer_heartbeat",))
        return (message,) if message == Heartbeat(1, 0, 0) else None


class Group:
    """EffectHandler, disk and network of one driver; all groups write into one event list."""

    def __init__(self, name: str, core: ScriptedCore, world: World) -> None:
        self.name, self.core, self.world = name, core, world
        self.applied = 0
        self.check_count = 0
        self.slices = 0
        self.driver = Driver(core, self, self, world.scheduler, self)

    def load(self) -> Recovered:
        return Recovered()

    def write(self, effects: Effects, synced: Callable[[int], None]) -> None: ...

    def send(self, to: NodeId, message: Message) -> None:
        self.world.events.append(f"{self.name} sends")

    def start_writes(self) -> None: ...

    def start_reads(self) -> None:
        self.world.events.append(f"{self.name} works")

    def handle_effects(self, effects: Effects) -> None: ...

    def fail(self, error: Exception) -> None:
        raise error

    def check_deadlines(self) -> None:
        self.check_count += 1

    def apply(self) -> None:
        self.world.events.append(f"{self.name} applies")
        self.world.work_s += 0.0015 if self.slices else 0
        self.slices = max(0, self.slices - 1)
        if self.slices:
            self.driver.wake()


class World:
    def __init__(self, timer_ticks: int = 1) -> None:
        self.clock = VirtualClock()
        self.events: list[str] = []
        self.work_s = 0.0
        self.scheduler = turn_scheduler(self.clock, lambda: self.events.append("flush"), lambda: self.work_s, timer_ticks)

    def group(self, name: str, due_ticks: int | None = None) -> Group:
        return Group(name, ScriptedCore() if due_ticks is None else IdleCore(due_ticks), self)

    def _stop_timer(self) -> None:
        """Stops the real timer, which could otherwise fire on a slow machine."""
        if self.scheduler._timer is not None:
            self.scheduler._timer.cancel()

    async def tick(self, ms: int = TICK_MS) -> None:
        """Advances the time, fires the timer and runs the resulting work."""
        self.clock.pass_ms(ms)
        self._stop_timer()
        self.scheduler._on_timer()
        self._stop_timer()
        await asyncio.sleep(0)


async def test_the_groups_of_a_turn_all_work_before_anything_is_written_and_apply_after_it() -> None:
    world = World()
    for name in ("a", "b"):
        world.group(name).driver.wake()
    await asyncio.sleep(0)

    assert ["a works", "b works", "flush", "a applies", "b applies", "flush"] == world.events


async def test_a_group_that_misses_the_time_slice_applies_first_in_the_next_turn() -> None:
    """A group with much to apply must not starve the others: a takes 1.5 ms each time, as do b and c."""
    world = World()
    groups = [world.group(name) for name in ("a", "b", "c")]
    for group in groups:
        group.slices = 3
        group.driver.wake()
    await asyncio.sleep(0)
    assert ["a", "b"] == [line[0] for line in world.events if "applies" in line]
    world.events.clear()
    await asyncio.sleep(0)

    assert ["c", "a"] == [line[0] for line in world.events if "applies" in line]


async def test_a_group_that_the_slice_does_not_reach_does_not_run_its_core_again() -> None:
    world = World()
    for name in ("a", "b", "c", "d", "e"):
        group = world.group(name)
        group.slices = 1
        group.driver.wake()
    for _ in range(4):
        await asyncio.sleep(0)

    assert [f"{name} {what}" for what in ("works", "applies") for name in "abcde"] == [line for line in world.events if line != "flush"]


async def resting_group() -> tuple[World, Group]:
    world = World()
    group = Group("a", HeartbeatAnsweringCore(50), world)
    group.driver.wake()
    await asyncio.sleep(0)
    world.events.clear()
    group.core.fed.clear()
    return world, group


async def test_a_routine_heartbeat_is_answered_without_a_turn_but_after_the_clock_has_been_read() -> None:
    """A promise that started at an older reading of the clock would end before the leader's lease does."""
    world, group = await resting_group()
    for _ in range(2):
        world.clock.pass_ms(20 * TICK_MS)
        group.driver.receive("n2", Heartbeat(1, 0, 0))
        await asyncio.sleep(0)

    assert 2 * [("tick", 20, 1), ("answer_heartbeat",)] == group.core.fed
    assert ["a sends", "a sends"] == world.events


async def test_a_heartbeat_gets_a_turn_if_it_is_not_routine_or_the_core_has_other_work() -> None:
    for term, passed_ticks, is_woken in ((2, 0, False), (1, 50, False), (1, 0, True)):
        world, group = await resting_group()
        world.clock.pass_ms(passed_ticks * TICK_MS)
        if is_woken:
            group.driver.wake()
        group.driver.receive("n2", Heartbeat(term, 0, 0))
        await asyncio.sleep(0)

        assert "receive" in [event[0] for event in group.core.fed]
        assert ["a works", "flush", "a applies", "flush"] == world.events


async def test_a_resting_core_gets_no_second_turn_for_a_batch_that_only_sends() -> None:
    world, group = await resting_group()
    group.core.script.append(Effects(1, sends=[Send("n2", Heartbeat(1, 0, 0))]))
    group.driver.wake()
    for _ in range(3):
        await asyncio.sleep(0)

    assert 1 == world.events.count("a works")


async def test_a_core_that_reports_no_idle_time_receives_every_tick() -> None:
    world = World()
    group = world.group("a")
    group.driver.start()
    for _ in range(5):
        await world.tick()

    assert [1] * 5 == [fed[1] for fed in group.core.fed if fed[0] == "tick"]


async def test_an_idle_core_receives_its_ticks_together_when_something_is_due() -> None:
    world = World()
    group = world.group("a", due_ticks=4)
    group.driver.start()
    for _ in range(9):
        await world.tick()

    assert [("tick", 1, 1), ("tick", 4, 4), ("tick", 4, 4)] == [fed for fed in group.core.fed if fed[0] == "tick"]


async def test_an_idle_core_catches_up_on_ticks_before_it_handles_an_event() -> None:
    """Otherwise its election timer would count from too early, and fire while the leader is reachable."""
    world = World()
    group = world.group("a", due_ticks=100)
    group.driver.start()
    await world.tick()
    for _ in range(30):
        await world.tick()
    group.core.fed.clear()
    group.driver.receive("n2", Heartbeat(1, 0, 1))

    assert [("tick", 30, 30), ("receive", "n2")] == group.core.fed

    await asyncio.sleep(0)
    group.core.fed.clear()
    group.driver.unreachable("n2")
    assert [("unreachable", "n2")] == group.core.fed, "earlier events are not reported again"


async def test_a_stall_counts_for_an_idle_core_as_one_turn_and_all_its_ticks() -> None:
    """Leases count every elapsed tick, election timers one per turn at most."""
    world = World()
    group = world.group("a", due_ticks=100)
    group.driver.start()
    await world.tick()
    for _ in range(3):
        await world.tick()
    group.core.fed.clear()
    await world.tick(2_000)

    assert [("tick", 203, 4)] == [fed for fed in group.core.fed if fed[0] == "tick"]


async def test_groups_check_their_deadlines_periodically_and_at_different_ticks() -> None:
    world = World()
    groups = [world.group(f"g{number}", due_ticks=1_000) for number in range(2 * CHECK_INTERVAL)]
    for group in groups:
        group.driver.start()
    await world.tick()
    first = sum(group.check_count for group in groups)
    for _ in range(CHECK_INTERVAL - 1):
        await world.tick()

    assert 2 == first
    assert [1] * len(groups) == [group.check_count for group in groups]


async def test_without_drivers_no_timer_runs() -> None:
    world = World()
    group = world.group("a")
    group.driver.start()
    group.driver.stop()

    assert world.scheduler._timer is None


async def test_a_slow_timer_misses_no_tick_and_no_deadline() -> None:
    world = World(timer_ticks=CHECK_INTERVAL)
    groups = [world.group(name, due_ticks=1) for name in "ab"]
    for group in groups:
        group.driver.start()
    await asyncio.sleep(0)
    await world.tick(CHECK_INTERVAL * TICK_MS)

    assert [1, 1] == [group.check_count for group in groups]
    assert [("tick", CHECK_INTERVAL, CHECK_INTERVAL)] * 2 == [group.core.fed[-1] for group in groups]


async def test_groups_with_more_to_send_take_turns_without_waiting_for_an_event() -> None:
    world = World()
    world.scheduler.encoded_bytes = lambda: 2 * TURN_BYTES_MAX * sum(line.endswith("sends") for line in world.events)
    for name in "ab":
        group = world.group(name)
        batches = [Effects(serial, [Send("n2", Message())], entries=[None], has_more=serial == 1) for serial in (2, 1)]
        group.core.take = batches.pop
        group.driver.wake()
    sent = []
    for _ in range(5):
        await asyncio.sleep(0)
        sent.append("".join(line[0] for line in world.events if line.endswith("sends")))

    assert ["a", "ab", "aba", "abab", "abab"] == sent


async def test_the_timer_of_an_idle_node_rests_without_losing_ticks_or_deadline_checks() -> None:
    world, loop, fired = World(), asyncio.get_running_loop(), []
    world.clock.now_ms = lambda: round(loop.time() * 1000)
    world.scheduler = turn_scheduler(world.clock, lambda: None, gap_ticks=20, may_rest=True, on_tick=lambda: fired.append(None))
    group = world.group("a", due_ticks=50)
    group.driver.start()
    await asyncio.sleep(1.055)
    assert len(fired) < 20
    assert (10, 2) == (group.check_count, group.core.fed.count(("tick", 50, 50)))

    group.core.due_ticks = 1
    group.core.fed.clear()
    group.driver.unreachable("n2")
    await asyncio.sleep(0.032)
    group.driver.stop()
    assert ("tick", 5, 5) == group.core.fed[0]
    assert 3 == group.core.fed.count(("tick", 1, 1))
