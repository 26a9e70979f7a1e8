"""Watches over connections: in order and once, at each client's own pace."""

import gc
from pathlib import Path
from weakref import ref

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watch_rpc import GroupWatches
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import FutureRevision
from quorate.cluster.scheduler import CROWD_COUNT
from quorate.errors import BadRequest, Compacted, NotLeader
from quorate.protocols.core import Entry, Kind
from tests.deterministic.cluster.kv.serving import Client, Served
from tests.support.cluster.node.world import MEMBERS
from tests.support.waiting import until


@pytest.fixture
async def served(tmp_path: Path) -> Served:
    return await Served(tmp_path).begin()


@pytest.fixture
async def watching(served: Served) -> GroupWatches:
    return GroupWatches(served.world.replica)


def every(from_revision: int = 0) -> bytes:
    return commands.encode(commands.watch(b"", b"", from_revision=from_revision))


def puts(count: int) -> list[commands.Operation]:
    return [commands.put(b"k", b"%d" % i) for i in range(count)]


async def test_a_new_watch_starts_after_a_barrier_and_reports_its_revision(served: Served, watching: GroupWatches) -> None:
    await served.do(*puts(2))
    client = Client()
    watching.watch(client.connection, 1, 7, every())
    client.take()

    assert {} == client.replies, "events from before this call must not be delivered"

    await served.barrier()
    await served.do(*puts(2))
    revisions = client.revisions

    assert {1: 3} == client.replies
    assert [3, 4] == revisions


async def test_a_watch_from_a_past_revision_needs_no_barrier(served: Served, watching: GroupWatches) -> None:
    await served.do(*puts(3))
    client = Client()
    watching.watch(client.connection, 1, 7, every(2))
    await served.world.turn()

    assert [2, 3] == client.revisions
    assert {1: 2} == client.replies


async def test_a_watch_whose_barrier_fails_does_not_begin(served: Served, watching: GroupWatches) -> None:
    client = Client()
    watching.watch(client.connection, 1, 7, every())
    await served.no_barrier()
    await served.do(*puts(1))
    client.take()

    assert isinstance(client.errors[1], NotLeader)
    assert [] == client.batches
    assert 0 == len(watching.hub)


async def test_a_watch_from_a_revision_that_does_not_exist_anywhere_is_refused(served: Served, watching: GroupWatches) -> None:
    """A revision that this node alone does not know yet is known after the barrier."""
    await served.do(*puts(2))
    client = Client()
    for id, revision in enumerate((3, 4, 5), 1):
        watching.watch(client.connection, id, id, every(revision))
    client.take()

    assert {1: 3} == client.replies, "the next revision needs no barrier"

    await served.do(*puts(1))
    await served.barrier()
    client.take()

    assert {1: 3, 2: 4} == client.replies
    assert isinstance(client.errors[3], FutureRevision)
    assert 2 == len(watching.hub)


async def test_a_watch_that_is_cancelled_before_its_barrier_does_not_begin(served: Served, watching: GroupWatches) -> None:
    """This happens when the reader is cancelled. Nothing would cancel the watch later."""
    client = Client()
    watching.watch(client.connection, 1, 7, every())
    watching.unwatch(client.connection, 2, 7)
    watching.watch(client.connection, 3, 7, every())
    await served.barrier()
    client.take()

    assert isinstance(client.errors[1], BadRequest)
    assert {2: None, 3: 1} == client.replies
    assert 1 == len(watching.hub)


async def test_a_watch_id_is_unique_per_connection_even_while_two_watches_are_starting(served: Served, watching: GroupWatches) -> None:
    """Otherwise the first watch would run forever, because no ID would refer to it."""
    client, other = Client(), Client()
    watching.watch(client.connection, 1, 7, every())
    with pytest.raises(BadRequest, match="in use"):
        watching.watch(client.connection, 2, 7, every())
    watching.watch(other.connection, 1, 7, every())
    await served.barrier()

    assert 2 == len(watching.hub)

    client.close()
    other.close()
    await served.world.turn()

    assert 0 == len(watching.hub)


async def test_a_stalled_client_blocks_no_others_and_catches_up_from_history(served: Served, watching: GroupWatches) -> None:
    slow, quick = Client(), Client()
    for client in (slow, quick):
        watching.watch(client.connection, 1, 7, every(1))
    await served.do(*puts(3))
    slow.stop_reading()
    await served.do(*puts(3))

    assert [1, 2, 3, 4, 5, 6] == quick.revisions
    assert [1, 2, 3] == slow.revisions, "only the events that were passed to the watcher"

    slow.read_again()
    await served.world.turn()

    assert [1, 2, 3, 4, 5, 6] == slow.revisions


async def test_a_client_that_falls_behind_the_retained_history_is_notified(served: Served, watching: GroupWatches) -> None:
    client = Client()
    watching.watch(client.connection, 1, 7, every(1))
    client.stop_reading()
    await served.do(*puts(3))
    await served.do(*puts(3))
    await served.do(commands.compact(5))
    client.read_again()
    await served.world.turn()
    client.take()
    [(id, error)] = client.ends

    assert 7 == id
    assert isinstance(error, Compacted)
    assert 0 == len(watching.hub)


async def test_after_an_installed_snapshot_a_watch_continues_without_a_gap(served: Served, watching: GroupWatches) -> None:
    client = Client()
    watching.watch(client.connection, 1, 7, every(1))
    await served.do(*puts(2))
    newer = KeyValueMachine()
    for index in range(1, 6):
        newer.apply(Entry(index, 1, 0, Kind.COMMAND, commands.encode(commands.put(b"k", b"%d" % index))))
    with served.world.store.create(100, 1, MEMBERS) as writing:
        for chunk in newer.freeze()():
            writing.write(chunk)
        snapshot = writing.finish()
    await served.world.install(snapshot)
    await served.world.finish()
    await served.world.turn()

    assert [1, 2, 3, 4, 5] == client.revisions


async def test_unwatch_cancels_one_watch_and_closing_a_connection_cancels_all_its_watches(served: Served, watching: GroupWatches) -> None:
    client = Client()
    for id in (7, 8):
        watching.watch(client.connection, id, id, every(1))
    watching.unwatch(client.connection, 1, 7)
    watching.unwatch(client.connection, 2, 99)
    await served.do(*puts(1))
    client.take()

    assert {8} == {id for id, _ in client.batches}
    assert (None, None) == (client.replies[1], client.replies[2])

    client.close()
    await served.do(*puts(1))

    assert 0 == len(watching.hub)


async def test_watches_that_end_are_freed_without_the_garbage_collector(served: Served, watching: GroupWatches) -> None:
    """Nodes rarely run the garbage collector."""
    client = Client()
    for id in (7, 8, 9):
        watching.watch(client.connection, id, id, every(1))
    await served.do(*puts(1))
    sink = ref(watching._clients[client.connection])
    gc.disable()
    try:
        watching.unwatch(client.connection, 1, 7)
        client.close()
        await served.do(*puts(1))

        assert sink() is None, "each watcher refers to its sink"
    finally:
        gc.enable()


async def test_a_connection_that_closes_before_its_watch_begins_leaves_nothing(served: Served, watching: GroupWatches) -> None:
    client = Client()
    watching.watch(client.connection, 1, 7, every())
    client.close()
    await served.barrier()

    assert 0 == len(watching.hub)


@pytest.mark.parametrize("request_bytes", [b"", b"\xc1", b"\x90", b"\x93\xc4\x00\xc4\x00\x01", b"\x94\xc4\x00\xc4\x00\xa1x\xc3"])
async def test_a_malformed_watch_request_is_refused(watching: GroupWatches, request_bytes: bytes) -> None:
    with pytest.raises(BadRequest):
        watching.watch(Client().connection, 1, 7, request_bytes)


async def test_an_id_out_of_range_is_refused(watching: GroupWatches) -> None:
    for id in (-1, 1 << 63):
        with pytest.raises(BadRequest, match="watch ID must be from 0"):
            watching.watch(Client().connection, 1, id, every())


async def three_watches(served: Served, watching: GroupWatches, *, shares: bool) -> Client:
    client = Client()
    if shares:
        watching.share(client.connection, 1)
    for id in (7, 8, 9):
        watching.watch(client.connection, id, id, every(1))
    await served.world.turn()
    return client


async def test_only_a_client_that_asks_gets_one_notification_for_all_its_watches(served: Served, watching: GroupWatches) -> None:
    new, old = [await three_watches(served, watching, shares=shares) for shares in (True, False)]
    await served.do(*puts(1))

    for client in (new, old):
        assert [1, 1, 1] == client.revisions
        assert [7, 8, 9] == [id for id, _ in client.batches]
    assert [1, 3] == [b"".join(client.wire.written).count(b"watch_events") for client in (new, old)]


async def test_a_shared_notification_that_fills_the_connection_pauses_all_its_watches(served: Served, watching: GroupWatches) -> None:
    client = await three_watches(served, watching, shares=True)
    await served.do(*puts(1))
    client.stop_reading()
    await served.do(*puts(1))

    assert [1, 1, 1] == client.revisions

    client.read_again()
    await served.world.turn()

    assert [1, 1, 1, 2, 2, 2] == client.revisions


async def test_nothing_is_encoded_for_a_connection_without_room(served: Served, watching: GroupWatches, monkeypatch) -> None:
    client, encodings = await three_watches(served, watching, shares=False), []
    monkeypatch.setattr("quorate.cluster.kv.watches.pack_pairs", encodings.append)
    client.stop_reading()
    await served.do(*puts(1))

    assert ([], []) == (encodings, client.revisions)


async def test_a_request_can_skip_the_first_events_of_a_revision_that_exists(served: Served, watching: GroupWatches) -> None:
    await served.do(commands.transaction([], [commands.put(key, "") for key in "abc"]))
    client = Client()
    for revision in (1, 2):
        watching.watch(client.connection, revision, revision, commands.encode((b"", b"", revision, False, 2)))
    await served.barrier()
    client.take()

    assert [b"c"] == [event.key for _, batch in client.batches for event in batch.events]
    assert isinstance(client.errors[2], FutureRevision)


async def test_only_small_events_are_sent_while_the_node_has_no_memory(served: Served, watching: GroupWatches, monkeypatch) -> None:
    client = await three_watches(served, watching, shares=True)
    monkeypatch.setattr(client.connection._unsent.budget, "room_bytes", 0)
    for size in (10, 10_000):
        await served.do(commands.put("a", bytes(size)))

    assert [1, 1, 1] == client.revisions


async def test_periodic_progress_is_postponed_while_a_crowd_waits(served: Served, watching: GroupWatches) -> None:
    scheduler = served.world.replica.scheduler
    watching.watch(Client().connection, 1, 7, every(1))
    await served.do(*puts(2))
    for owner in range(CROWD_COUNT):
        scheduler.add(bool, owner)
    watching.tick()
    assert 0 == watching.hub.progress_revision

    await until(lambda: not scheduler.is_crowded)
    watching.tick()
    assert 2 == watching.hub.progress_revision
