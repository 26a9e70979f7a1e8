"""The applier: everything committed once and in order, reads never early, snapshots put in place of the state."""

import asyncio
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

import pytest

from quorate.cluster.replica.reading import Read
from quorate.errors import BadRequest, NotLeader, Unavailable, Uncertain
from quorate.protocols.core import Configuration, Entry, Kind, Member
from tests.support.cluster.node.world import Answers, Words, World


@pytest.fixture
async def world(tmp_path: Path) -> World:
    return await World(tmp_path).begin()


async def test_entries_are_applied_in_order_and_each_waiter_gets_its_own_result(world: World) -> None:
    answers = Answers()
    world.applier.waiting[71] = answers, 1, 0
    world.applier.waiting[72] = answers, 2, 0
    await world.commit(Entry(1, 1, 72, Kind.COMMAND, b"a"), Entry(2, 1, 99, Kind.COMMAND, b"b"), Entry(3, 1, 71, Kind.COMMAND, b"c"))

    assert [b"a", b"b", b"c"] == world.words.words
    assert {2: b"1", 1: b"3"} == answers.replies


async def test_a_read_waits_until_its_index_is_applied(world: World) -> None:
    answers = Answers()
    await world.commit_words(b"a")
    world.applier.reads.add(2, [Read(answers, 1, b"")])
    world.applier.reads.add(1, [Read(answers, 2, b"")])
    await world.turn()

    assert {2: b"a"} == answers.replies

    await world.commit_words(b"b")

    assert b"a b" == answers.replies[1]


async def test_a_broken_machine_stops_the_replica_and_skips_nothing(world: World) -> None:
    answers = Answers()
    world.words.broken = RuntimeError("cannot add")
    world.applier.waiting[71] = answers, 1, 0
    await world.commit(Entry(1, 1, 71, Kind.COMMAND, b"a"), Entry(2, 1, 0, Kind.COMMAND, b"b"))

    assert "cannot add" in world.replica.failure
    assert 0 == world.applier.index
    assert isinstance(answers.errors[1], Uncertain)


async def test_a_query_that_fails_harms_only_its_caller(world: World) -> None:
    answers = Answers()
    world.words.broken = ValueError("no such word")
    world.applier.reads.answer(Read(answers, 1, b""))

    def refused() -> object:
        raise NotLeader("ask n2")

    world.applier.reads.answer(Read(answers, 2, refused))

    assert isinstance(answers.errors[1], BadRequest)
    assert isinstance(answers.errors[2], NotLeader)
    assert "" == world.replica.failure


async def test_a_client_that_does_not_read_replies_gets_a_later_state_and_blocks_no_others(world: World) -> None:
    slow, quick = Answers(), Answers()
    slow.takes_more = False
    await world.commit_words(b"a")
    world.applier.reads.add(1, [Read(slow, 1, b""), Read(quick, 2, b"")])
    await world.turn()
    await world.commit_words(b"b")
    slow.takes_more = True
    slow.deferred.pop()()

    assert {2: b"a"} == quick.replies
    assert {1: b"a b"} == slow.replies


async def test_a_configuration_entry_is_remembered_as_of_its_index(world: World) -> None:
    changed = Configuration((Member("n9", 9),))
    await world.commit(Entry(1, 1, 0, Kind.NOOP, b""), Entry(2, 1, 0, Kind.CONFIGURATION, changed.encode()))

    assert ("n9",) == world.applier.configuration.names
    assert 2 == world.applier.configuration.index


async def test_an_installed_snapshot_replaces_queued_entries(world: World) -> None:
    snapshot = world.written(5, b"v", b"w")
    answers = Answers()
    await world.install(snapshot)
    world.applier.reads.add(6, [Read(answers, 1, b"")])
    await world.commit(Entry(6, 1, 0, Kind.COMMAND, b"x"))
    await world.finish()
    await world.turn()

    assert [b"v", b"w", b"x"] == world.words.words
    assert {1: b"v w x"} == answers.replies


async def test_a_snapshot_that_is_behind_what_is_committed_changes_nothing(world: World) -> None:
    await world.commit_words(b"a", b"b")
    await world.install(world.written(2, b"other"))

    assert [] == world.tasks
    assert [b"a", b"b"] == world.words.words


async def test_a_proposal_skipped_by_a_snapshot_is_uncertain_at_once(world: World) -> None:
    answers = Answers()
    world.replica.propose_for(answers, 1, b"mine")
    await world.install(world.written(5, b"v"))

    assert isinstance(answers.errors[1], Uncertain)
    await world.finish()


async def test_the_newer_of_two_consecutively_installed_snapshots_wins(world: World) -> None:
    """
    1. A long snapshot (index 5) is being restored, step by step.
    2. Meanwhile the core accepts a short newer one (index 9), whose restoration would be done first.
    3. Entry 10 commits. On the state of 5 it would make a copy that differs from the others forever.
    """
    await world.install(world.written(5, *(b"old%d" % i for i in range(50))))
    await world.install(world.written(9, b"new"))
    await world.commit(Entry(10, 1, 0, Kind.COMMAND, b"x"))
    await world.finish()
    await world.turn()

    assert [b"new", b"x"] == world.words.words
    assert 10 == world.applier.index


class SlowToFreeMachine(Words):
    """A machine whose replaced state takes several steps to free."""

    freed = 0

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        yield from super().restore(chunks)
        return self._free()

    def _free(self) -> Iterator[None]:
        for _ in range(3):
            self.freed += 1
            yield


async def test_the_state_that_a_snapshot_replaces_is_freed_step_by_step_while_entries_are_applied(tmp_path: Path) -> None:
    machine = SlowToFreeMachine()
    world = await World(tmp_path, machine).begin()
    await world.install(world.written(5, b"v"))
    await world.commit(Entry(6, 1, 0, Kind.COMMAND, b"x"))
    while world.applier.index < 6:
        assert 3 > machine.freed
        await asyncio.sleep(0)
    await world.finish()

    assert [b"v", b"x"] == machine.words
    assert 3 == machine.freed


async def test_a_paused_applier_applies_nothing_and_loses_nothing(world: World) -> None:
    async with world.applier.paused():
        await world.commit_words(b"a")

        assert [] == world.words.words

    await world.turn()

    assert [b"a"] == world.words.words


async def test_a_task_waiting_for_a_pause_is_notified_when_the_replica_stops(world: World) -> None:
    """Otherwise the node would wait for that task forever when it stops."""

    async def pause() -> None:
        async with world.applier.paused():
            raise AssertionError("the restoration never ended")

    world.applier.expect(world.written(5, b"v"))
    waiting = asyncio.create_task(pause())
    await world.turn()
    world.replica.stop()

    with pytest.raises(Unavailable):
        await waiting
