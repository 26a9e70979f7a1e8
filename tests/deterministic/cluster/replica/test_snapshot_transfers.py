"""Snapshot transfers between two nodes, with a fault at each step."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cluster.replica.snapshot_transfers import (
    CHUNK_BYTES,
    PULL_RETRY_MS,
    SENDER_TIMEOUT_MS,
    STALL_TIMEOUT_MS,
    WINDOW_CHUNKS_MAX,
    Chunk,
    Offer,
    Pull,
    Taken,
)
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.files import RealFiles
from quorate.protocols.core import Message, Snapshot
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from tests.deterministic.cluster.replica.pair import BIG, Pair, files_of
from tests.support.cluster.node.world import MEMBERS, World


@pytest.fixture
async def pair(tmp_path: Path) -> Pair:
    return await Pair(tmp_path).begin()


async def test_a_snapshot_is_pulled_in_chunks_verified_and_reported_to_both_cores(pair: Pair) -> None:
    pair.offer()
    kinds = await pair.pass_all()

    chunk_count = -(-pair.snapshot.size // CHUNK_BYTES)
    assert ["Offer", *["Pull", "Chunk"] * chunk_count, "Taken"] == kinds
    assert chunk_count > 2
    assert [("n1", pair.snapshot)] == pair.received()
    assert [("n2", pair.snapshot, True)] == pair.transferred()
    assert b"".join(pair.sender.store.read(pair.snapshot)) == b"".join(pair.receiver.store.read(pair.snapshot))


@pytest.mark.parametrize("at", range(8))
async def test_a_transfer_survives_the_loss_of_any_message(pair: Pair, at: int) -> None:
    pair.offer()
    for _ in range(at):
        pair.pass_one()
        await pair.receiver.finish()
    lost = pair.pass_one(lose=True)
    while not pair.transferred():
        await pair.pass_all()
        pair.pass_time(PULL_RETRY_MS + 200)

    # If the last reply was lost, the core is notified again. It recognizes a snapshot that it already has.
    assert {("n1", pair.snapshot)} == set(pair.received()), lost
    assert [("n2", pair.snapshot, True)] == pair.transferred()


async def test_a_chunk_that_comes_twice_or_late_is_written_once(pair: Pair) -> None:
    pair.offer()
    pair.pass_one()
    pair.pass_one()
    to, chunk = pair.sender.sent[0]
    pair.pass_one()
    pair.receiver.replica.receive("n1", chunk)
    await pair.pass_all()
    pair.receiver.replica.receive("n1", chunk)

    assert "n2" == to and isinstance(chunk, Chunk)
    assert [("n1", pair.snapshot)] == pair.received()


async def test_a_restarted_receiver_resumes_the_transfer(pair: Pair, tmp_path: Path) -> None:
    pair.offer()
    for _ in range(3):
        pair.pass_one()
    pair.receiver = await World(tmp_path / "receiver").begin()
    pair.pass_time(PULL_RETRY_MS + 200)
    offer, pull = pair.pass_one(), pair.pass_one()
    await pair.pass_all()

    assert isinstance(offer, Offer)
    assert isinstance(pull, Pull) and CHUNK_BYTES == pull.offset
    assert [("n1", pair.snapshot)] == pair.received()


async def test_another_sender_of_the_same_snapshot_is_asked_for_the_rest(pair: Pair) -> None:
    pair.offer()
    for _ in range(3):
        pair.pass_one()
    pair.receiver.sent.clear()
    pair.receiver.replica.receive("n3", Offer(pair.snapshot))
    (to, pull), *rest = pair.receiver.sent

    assert ("n3", Pull(pair.snapshot.id, CHUNK_BYTES), []) == (to, pull, rest)


async def test_the_next_leader_replaces_a_dead_sender(pair: Pair, tmp_path: Path) -> None:
    """The new leader has its own snapshot at the same index. If it could not take over, nothing would move until the first transfer timed
    out."""
    pair.offer()
    pair.pass_one()
    pair.pass_one(lose=True)
    other = await World(tmp_path / "other").begin()
    await other.commit_words(*BIG)
    theirs = await other.work.take()
    pair.receiver.replica.receive("n3", Offer(theirs))

    assert [] == pair.receiver.sent, "the first still has time"

    for _ in range(SENDER_TIMEOUT_MS // 100 + 1):
        pair.receiver.pass_time()
    pair.receiver.sent.clear()
    pair.receiver.replica.receive("n3", Offer(theirs))

    assert [("n3", Pull(theirs.id, 0))] == pair.receiver.sent


async def test_a_newer_snapshot_replaces_one_being_received(pair: Pair) -> None:
    pair.offer()
    for _ in range(3):
        pair.pass_one()
    await pair.sender.commit_words(b"more")
    newer = await pair.sender.work.take()
    pair.receiver.sent.clear()
    pair.sender.work.send("n2", newer)
    await pair.pass_all()

    assert [("n1", newer)] == pair.received()


async def test_a_snapshot_older_than_the_local_one_is_accepted_without_a_transfer(pair: Pair) -> None:
    await pair.receiver.commit_words(*BIG, b"more")
    await pair.receiver.work.take()
    pair.offer()

    assert ["Offer", "Taken"] == await pair.pass_all()
    assert [("n2", pair.snapshot, True)] == pair.transferred()
    assert [] == pair.received()


async def test_a_corrupt_chunk_is_detected_before_the_core_is_notified(pair: Pair) -> None:
    pair.offer()
    pair.pass_one()
    pair.pass_one()
    to, chunk = pair.sender.sent.pop(0)
    assert isinstance(chunk, Chunk)
    pair.sender.sent.append((to, replace(chunk, data=b"?" + chunk.data[1:])))
    await pair.pass_all()

    assert [] == pair.received()
    assert [("n2", pair.snapshot, False)] == pair.transferred()

    pair.offer()
    await pair.pass_all()

    assert [("n1", pair.snapshot)] == pair.received(), "the transfer restarts instead of resuming"


async def test_a_chunk_longer_than_the_snapshot_ends_the_transfer(pair: Pair) -> None:
    pair.offer()
    pair.pass_one()
    pair.receiver.sent.clear()
    pair.receiver.replica.receive("n1", Chunk(pair.snapshot.id, 0, bytes(pair.snapshot.size + 1)))

    assert [("n1", Taken(pair.snapshot.id, False))] == pair.receiver.sent


async def test_a_chunk_write_failure_aborts_only_the_transfer(tmp_path: Path, pair: Pair) -> None:
    files = FaultyFiles(RealFiles())
    pair.receiver = await World(tmp_path / "full", files=files).begin()
    pair.offer()
    pair.pass_one()
    pair.pass_one()
    files.faults = Faults(free_bytes=0)
    await pair.pass_all()

    assert [("n2", pair.snapshot, False)] == pair.transferred()
    assert "" == pair.receiver.replica.failure


async def test_an_unreadable_snapshot_is_not_requested_forever(pair: Pair) -> None:
    pair.offer()
    pair.pass_one()
    files_of(pair.sender)[0].write_bytes(b"")
    kinds = await pair.pass_all()

    assert ["Pull"] == kinds
    assert [("n2", pair.snapshot, False)] == pair.transferred()


async def test_a_stalled_transfer_is_aborted_on_both_sides(pair: Pair) -> None:
    pair.offer()
    for _ in range(3):
        pair.pass_one()
    for _ in range(STALL_TIMEOUT_MS // 100 + 1):
        pair.pass_time(100)
        pair.sender.sent.clear()
        pair.receiver.sent.clear()

    assert [("n2", pair.snapshot, False)] == pair.transferred()
    assert pair.receiver.work._transfers._incoming is None


async def test_messages_of_an_unknown_transfer_are_ignored(pair: Pair) -> None:
    stray: Iterator[Message] = iter((Pull("no-such", 0), Chunk("no-such", 0, b"x"), Taken("no-such", True)))
    for message in stray:
        pair.sender.replica.receive("n2", message)

    assert [] == pair.sender.sent
    assert [] == pair.transferred()


async def test_an_id_that_is_not_a_valid_file_name_is_refused(pair: Pair) -> None:
    pair.receiver.replica.receive("n1", Offer(Snapshot("../../etc/passwd", 10_000, 1, MEMBERS, 10, 1)))

    assert [("n1", Taken("../../etc/passwd", False))] == pair.receiver.sent


async def test_a_receiver_that_keeps_rejecting_gets_offers_less_and_less_often(pair: Pair) -> None:
    waited_s = []
    for _ in range(5):
        pair.offer()
        waited_s.append(0)
        while not pair.sender.sent:
            pair.pass_time(1_000)
            waited_s[-1] += 1
        pair.sender.sent.clear()
        pair.sender.replica.receive("n2", Taken(pair.snapshot.id, False))

    assert [0, 0, 3, 5, 9] == waited_s


async def test_repeated_messages_queue_no_work_for_a_stalled_disk(pair: Pair) -> None:
    jobs = []
    for side in (pair.sender, pair.receiver):
        side.work._transfers._disk = DiskQueue(jobs.append)
    pair.offer()
    kinds = []
    while len(kinds) < 4:
        for sent in (pair.sender.sent, pair.receiver.sent):
            sent.extend(list(sent))
        kinds.append(await pair.pass_all())
        jobs.pop()()
        assert [] == jobs

    assert [[kind] * 2 for kind in ("Offer", "Pull", "Chunk", "Pull")] == kinds


async def opened_window(world: World) -> list[Pull]:
    """Sends a large snapshot until the window has stopped growing, and returns the unanswered requests."""
    world.replica.receive("n1", Offer(Snapshot("large", 10_000, 1, MEMBERS, 1_000 * CHUNK_BYTES, 1)))
    for _ in range(2 * WINDOW_CHUNKS_MAX):
        _, pull = world.sent.pop(0)
        world.replica.receive("n1", Chunk(pull.id, pull.offset, bytes(CHUNK_BYTES)))
        await asyncio.sleep(0.001)
    pulls, world.sent = [pull for _, pull in world.sent], []
    return pulls


@pytest.mark.parametrize("event", ["chunk", "timeout", "failure"])
async def test_groups_share_a_bounded_window_that_none_of_them_can_keep_to_itself(tmp_path: Path, event: str) -> None:
    large = await World(tmp_path / "large").begin()
    small = await World(tmp_path / "small", shared=large.shared).begin()
    pulls = await opened_window(large)
    small.replica.receive("n1", Offer(Snapshot("small", 10, 1, MEMBERS, 10, 1)))

    assert (WINDOW_CHUNKS_MAX, []) == (len(pulls), small.sent)

    if event == "chunk":
        large.replica.receive("n1", Chunk("large", pulls[0].offset, bytes(CHUNK_BYTES)))
    elif event == "failure":
        large.replica.fail(RuntimeError("broken"))
    else:
        for _ in range(PULL_RETRY_MS // 100 + 2):
            large.pass_time()

    assert ([], [("n1", Pull("small", 0))]) == (large.sent, small.sent)


async def test_only_the_first_missing_chunk_is_requested_again_and_less_and_less_often(tmp_path: Path) -> None:
    world = await World(tmp_path).begin()
    lost, later, *_ = await opened_window(world)
    world.replica.receive("n1", Chunk(later.id, later.offset, bytes(CHUNK_BYTES)))
    for _ in range(5 * PULL_RETRY_MS // 100):
        world.pass_time()

    assert [("n1", lost)] * 2 == world.sent
