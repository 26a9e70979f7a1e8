"""The driver executes effects in a safe order. The tests step it manually."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import pytest

from quorate.cluster.replica.driver import Driver
from quorate.protocols.core import (
    Effects,
    Entry,
    Message,
    NodeId,
    Recovered,
    Send,
)
from quorate.protocols.shared.voting.ballots import HardState
from tests.deterministic.cluster.replica.scripted_core import ScriptedCore
from tests.support.clocks import VirtualClock
from tests.support.cluster.node.world import turn_scheduler


class HeldStorage:
    """A storage whose syncs the test completes explicitly."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, Callable[[int], None]]] = []

    def load(self) -> Recovered:
        return Recovered()

    def write(self, effects: Effects, synced: Callable[[int], None]) -> None:
        self.waiting.append((effects.serial, synced))

    def sync(self) -> None:
        serial, synced = self.waiting.pop(0)
        synced(serial)


@dataclass
class World:
    """A driver between a scripted core and a held disk; `sent` is what left the node."""

    core: ScriptedCore = field(default_factory=ScriptedCore)
    storage: HeldStorage = field(default_factory=HeldStorage)
    clock: VirtualClock = field(default_factory=VirtualClock)
    sent: list[Message] = field(default_factory=list)
    carried: list[Effects] = field(default_factory=list)
    apply_count: int = 0

    def __post_init__(self) -> None:
        self.scheduler = turn_scheduler(self.clock, lambda: None)
        self.driver = Driver(self.core, self.storage, self, self.scheduler, self)

    def send(self, to: NodeId, message: Message) -> None:
        self.sent.append(message)

    def start_writes(self) -> None: ...

    def start_reads(self) -> None:
        self.core.fed.append(("feed",))

    def apply(self) -> None:
        self.apply_count += 1

    def check_deadlines(self) -> None: ...

    def handle_effects(self, effects: Effects) -> None:
        self.carried.append(effects)

    async def turn(self, *effects: Effects) -> None:
        """One turn for each of these batches."""
        for batch in effects:
            self.core.script.append(batch)
            self.driver.wake()
            await asyncio.sleep(0)


EARLY, LATE, LATER = HardState(1, "a"), HardState(2, "b"), HardState(3, "c")
ENTRY = Entry(1, 1, 0, 0, b"x")


def batch(serial: int, *, write: bool, now: Message | None = None, after: Message | None = None) -> Effects:
    return Effects(
        serial,
        sends=[Send("n2", now)] if now else [],
        entries=[ENTRY] if write else [],
        sends_after_sync=[Send("n2", after)] if after else [],
    )


async def test_messages_are_sent_at_once_and_acknowledgements_only_after_the_sync() -> None:
    world = World()
    await world.turn(batch(1, write=True, now=EARLY, after=LATE))

    assert [EARLY] == world.sent

    world.storage.sync()

    assert [EARLY, LATE] == world.sent
    assert ("synced", 1) in world.core.fed


async def test_a_follower_acknowledges_before_it_applies() -> None:
    world = World()
    await world.turn(replace(batch(1, write=True, after=LATE), committed=[ENTRY]))
    world.storage.sync()

    assert ([LATE], 0) == (world.sent, world.apply_count)

    await asyncio.sleep(0)

    assert 1 == world.apply_count


async def test_a_follower_whose_disk_is_stalled_applies_in_every_other_turn() -> None:
    world = World()
    await world.turn(*(replace(batch(serial, write=True, after=LATE), committed=[ENTRY]) for serial in range(1, 7)))

    assert 3 == world.apply_count


async def test_an_answer_of_an_empty_batch_does_not_overtake_the_sync_of_the_batch_before() -> None:
    """A heartbeat's acknowledgement must not overtake the fsync of the entries that it acknowledges."""
    world = World()
    await world.turn(batch(1, write=True, after=EARLY), batch(2, write=False, after=LATE))

    assert [] == world.sent

    world.storage.sync()

    assert [EARLY, LATE] == world.sent
    assert ("synced", 2) in world.core.fed


async def test_an_empty_batch_waits_for_no_disk_when_nothing_is_in_flight() -> None:
    world = World()
    await world.turn(batch(1, write=False, after=EARLY))

    assert [EARLY] == world.sent
    assert ("synced", 1) in world.core.fed


async def test_a_sync_releases_only_what_it_covers() -> None:
    world = World()
    await world.turn(batch(1, write=True, after=EARLY), batch(2, write=True, after=LATE), batch(3, write=False, after=LATER))
    world.storage.sync()

    assert [EARLY] == world.sent

    world.storage.sync()

    assert [EARLY, LATE, LATER] == world.sent


async def test_committed_entries_and_reads_wait_for_no_sync() -> None:
    world = World()
    effects = batch(1, write=True)
    effects.committed = [ENTRY]
    await world.turn(effects)

    assert [effects] == world.carried


async def test_the_clock_is_read_after_the_sockets_and_before_the_reads() -> None:
    """A turn drains the sockets, then reads the clock, and then handles its reads."""
    world = World()
    world.driver.receive("n2", EARLY)
    world.clock.pass_ms(35)
    world.driver.wake()
    await asyncio.sleep(0)

    assert [("receive", "n2"), ("tick", 3), ("feed",)] == world.core.fed


@pytest.mark.parametrize(("steps", "ticks"), [([9, 1], [1]), ([25, 25], [2, 3]), ([-50, 20], [2]), ([60_000], [6000])])
async def test_elapsed_time_is_ticked_once_and_a_backward_clock_jump_adds_no_ticks(steps: list[int], ticks: list[int]) -> None:
    world = World()
    for step in steps:
        world.clock.pass_ms(step)
        world.driver.wake()
        await asyncio.sleep(0)

    assert ticks == [fed[1] for fed in world.core.fed if fed[0] == "tick"]


async def test_a_stopped_driver_sends_and_acknowledges_nothing() -> None:
    world = World()
    await world.turn(batch(1, write=True, after=LATE))
    world.driver.stop()
    world.storage.sync()
    world.driver.receive("n2", EARLY)
    await world.turn(batch(2, write=True, now=EARLY))

    assert [] == world.sent
    assert ("synced", 1) not in world.core.fed


async def test_replies_that_wait_for_a_stalled_disk_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.replica.driver.HELD_COUNT_MAX", 2)
    world = World()
    await world.turn(batch(1, write=True, after=EARLY), *(batch(serial, write=False, after=LATE) for serial in range(2, 10)))
    await world.turn(batch(10, write=False, after=LATER))
    world.storage.sync()

    assert [EARLY, LATE, LATER] == world.sent
