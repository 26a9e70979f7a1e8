"""Watches: ordered, each change once, resumable, bounded, and never a silent gap."""

from random import Random

import pytest

from quorate.cluster.kv import history_search, watches
from quorate.cluster.kv.watches import VISITS_MAX, Watcher
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import HISTORY_EVENTS_MAX, WATCH_BYTES_MAX, WATCH_EVENTS_MAX, WATCH_SCAN_MAX, WATCHERS_MAX
from quorate.cluster.kv_api.results import LimitReached, WatchBatch
from quorate.errors import Compacted
from tests.contracts.machine import restore
from tests.deterministic.cluster.kv.watched import Client, World


@pytest.fixture
def world() -> World:
    return World()


def test_a_watch_without_a_start_revision_sees_only_later_changes(world: World) -> None:
    world.puts(3)
    client, _ = world.watch()
    world.do(commands.put(b"a", b"1"), commands.put(b"a", b"2"), commands.delete(b"a"))
    world.settle()

    assert client.seen == [(4, b"a"), (5, b"a"), (6, b"a")]
    created, changed, deleted = client.events
    assert created.current is not None
    assert (created.current.value, created.previous) == (b"1", None)
    assert changed.previous == created.current
    assert (deleted.current, deleted.previous) == (None, changed.current)


def test_a_watch_from_a_past_revision_replays_history_and_continues(world: World) -> None:
    world.puts(10)
    client, _ = world.watch(from_revision=4)
    world.settle()
    world.puts(2)
    world.settle()

    assert client.seen == [(revision, b"k") for revision in range(4, 13)]


def test_a_watch_from_a_future_revision_waits_for_it(world: World) -> None:
    """As after a failover, on a node that has applied less than the one before."""
    world.puts(2)
    client, _ = world.watch(from_revision=5)
    for _ in range(5):
        world.puts(1)
        world.settle()

    assert client.seen == [(5, b"k"), (6, b"k"), (7, b"k")]


@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        (commands.single(b"a"), [b"a"]),
        (commands.prefix(b"a"), [b"a", b"a\0", b"ab"]),
        (commands.prefix(b"\xff"), [b"\xff", b"\xff\xff"]),
        ((b"a\0", b"b"), [b"a\0", b"ab"]),
        ((b"ab", b""), [b"ab", b"b", b"\xff", b"\xff\xff"]),
        ((b"", b""), [b"a", b"a\0", b"ab", b"b", b"\xff", b"\xff\xff"]),
        ((b"b", b"a"), []),
    ],
)
def test_a_watch_sees_its_range_only(world: World, bounds: tuple[bytes, bytes], expected: list[bytes]) -> None:
    live, _ = world.watch(bounds)
    world.settle()
    for key in (b"a", b"a\0", b"ab", b"b", b"\xff", b"\xff\xff"):
        world.do(commands.put(key, b""))
        world.settle()
    late, _ = world.watch(bounds, from_revision=1)
    world.settle()

    assert [event.key for event in live.events] == expected
    assert late.events == live.events


def test_previous_values_are_sent_only_on_request(world: World) -> None:
    client, _ = world.watch(previous=False)
    world.puts(2)
    world.settle()

    assert [event.previous for event in client.events] == [None, None]


def test_a_full_sink_gets_nothing_until_it_resumes_and_then_everything(world: World) -> None:
    client, _ = world.watch(room=1)
    world.puts(1)
    world.settle()
    world.puts(5)
    world.settle()
    assert client.seen == [(1, b"k")]

    client.room = 10
    client.resume()
    world.settle()
    world.puts(1)
    world.settle()
    assert client.seen == [(revision, b"k") for revision in range(1, 8)]


def test_a_slow_client_is_notified_when_its_history_is_compacted(world: World) -> None:
    client, _ = world.watch(room=1)
    world.puts(10)
    world.settle()
    world.puts(10)
    world.do(commands.compact(15))
    world.settle()
    assert len(world.hub) == 1, "it is not disturbed before it asks"

    client.room = 1
    client.resume()
    world.settle()
    assert isinstance(client.error, Compacted)
    assert client.error.revision == 16
    assert client.seen == [(revision, b"k") for revision in range(1, 11)]
    assert len(world.hub) == 0


@pytest.mark.full
def test_eviction_under_a_slow_client_is_an_error_not_a_gap(world: World) -> None:
    client, _ = world.watch(room=1)
    world.puts(1)
    world.settle()
    world.puts(HISTORY_EVENTS_MAX + 2_000)
    world.settle()
    client.room = 1_000
    client.resume()
    world.settle()

    assert isinstance(client.error, Compacted)
    assert len(client.seen) == 1


def test_a_watch_from_a_compacted_revision_is_refused_with_the_oldest_revision(world: World) -> None:
    world.puts(10)
    world.do(commands.compact(6))
    with pytest.raises(Compacted) as caught:
        world.watch(from_revision=6)
    client, _ = world.watch(from_revision=7)
    world.settle()

    assert caught.value.revision == 7
    assert client.seen == [(revision, b"k") for revision in range(7, 11)]


def test_compaction_does_not_affect_an_up_to_date_watch(world: World) -> None:
    client, _ = world.watch()
    other, _ = world.watch(commands.single(b"quiet"))
    for _ in range(20):
        world.puts(3)
        world.settle()
        world.do(commands.compact(world.machine.revision))
        world.settle()
    world.do(commands.put(b"quiet", b""))
    world.settle()

    assert [revision for revision, _ in client.seen] == list(range(1, 62))
    assert other.seen == [(61, b"quiet")]


def test_progress_tells_an_idle_watch_where_to_resume(world: World) -> None:
    client, watcher = world.watch(commands.single(b"quiet"))
    world.settle()
    world.puts(10)
    world.settle()
    assert client.batches == []

    watcher.reported = -1
    client.refresh(watcher)
    world.settle()
    assert client.batches == [WatchBatch(10, ())]


def test_a_lagging_watch_reports_progress_after_catching_up(world: World) -> None:
    world.puts(3 * WATCH_SCAN_MAX)
    client, watcher = world.watch(commands.single(b"quiet"), from_revision=1)
    watcher.reported = -1
    client.refresh(watcher)

    assert world.step()
    assert client.batches == []
    world.settle()
    assert client.batches == [WatchBatch(3 * WATCH_SCAN_MAX, ())]


def test_a_cancelled_watch_is_silent_and_forgotten(world: World) -> None:
    client, watcher = world.watch()
    blocked, other = world.watch(room=1)
    world.puts(1)
    world.settle()
    for sink, one in ((client, watcher), (blocked, other)):
        sink.cancel(one)
        sink.resume()
        one.reported = -1
        sink.refresh(one)
    world.puts(1)
    world.settle()

    assert len(world.hub) == 0
    assert client.seen == blocked.seen == [(1, b"k")]
    assert client.error is None


def test_one_step_reads_a_bounded_part_of_history(world: World) -> None:
    world.puts(3 * WATCH_SCAN_MAX)
    client, _ = world.watch(commands.single(b"k"), from_revision=1)
    world.step()
    assert len(client.events) <= WATCH_SCAN_MAX + WATCH_EVENTS_MAX

    world.settle()
    assert [revision for revision, _ in client.seen] == list(range(1, 3 * WATCH_SCAN_MAX + 1))


def test_watches_that_are_behind_take_turns(world: World) -> None:
    world.puts(3 * WATCH_SCAN_MAX)
    clients = [world.watch(commands.single(b"k"), from_revision=1)[0] for _ in range(3)]
    for _ in range(60):
        world.step()

    counts = [len(client.events) for client in clients]
    assert max(counts) - min(counts) <= WATCH_SCAN_MAX


def test_a_revision_larger_than_a_batch_is_split_and_can_be_resumed_within(world: World) -> None:
    """The events of a revision have the same order on every node, so a client that saw n of them requests that revision and skips n."""
    for number in range(3_500):
        world.do(commands.put(b"%04d" % number, b""))
    client, _ = world.watch(room=2)
    world.settle()
    world.do(commands.delete_range(b"", b""), commands.put(b"after", b""))
    world.settle()
    assert [len(batch.events) for batch in client.batches] == [WATCH_EVENTS_MAX, WATCH_EVENTS_MAX]
    assert [batch.revision for batch in client.batches] == [3_500, 3_500]

    again, _ = world.watch(from_revision=3_501)
    client.room = 100
    client.resume()
    world.settle()
    assert client.seen == [*((3_501, b"%04d" % number) for number in range(3_500)), (3_502, b"after")]
    assert again.seen[2 * WATCH_EVENTS_MAX :] == client.seen[2 * WATCH_EVENTS_MAX :]
    assert client.batches[-1].revision == 3_502


def test_batches_are_bounded_in_bytes(world: World) -> None:
    client, _ = world.watch()
    for _ in range(30):
        world.do(commands.put(b"k", bytes(100_000)))
    world.settle()

    assert len(client.events) == 30
    for batch in client.batches:
        sizes = sum(len(item.value) for event in batch.events for item in (event.current, event.previous) if item)
        assert sizes <= WATCH_BYTES_MAX


def test_watches_survive_a_snapshot_installation(world: World) -> None:
    """1 two watches keep up; 2 a snapshot from a node further on is installed; 3 what it keeps of history closes the gap."""
    near, _ = world.watch()
    world.puts(5)
    world.settle()
    ahead = World()
    ahead.puts(12)
    restore(world.machine, list(ahead.machine.freeze()()))
    world.index = ahead.index
    world.settle()
    world.puts(1)
    world.settle()

    assert near.seen == [(revision, b"k") for revision in range(1, 14)]


def test_a_snapshot_that_keeps_too_little_history_ends_the_watch(world: World) -> None:
    client, _ = world.watch()
    quiet, _ = world.watch(commands.single(b"quiet"))
    world.settle()
    world.puts(5)
    world.settle()
    ahead = World()
    ahead.puts(12)
    ahead.do(commands.compact(10))
    restore(world.machine, list(ahead.machine.freeze()()))
    world.settle()

    assert isinstance(client.error, Compacted)
    assert len(client.seen) == 5
    assert isinstance(quiet.error, Compacted)
    assert "revision 6 " in quiet.error.message, "up to revision 5 it had missed nothing"


def test_a_state_rollback_ends_the_watches_that_saw_later_revisions(world: World) -> None:
    """With log shipping, delivered events can be rolled back, and other changes then reuse their revisions."""
    world.puts(3)
    image = list(world.machine.freeze()())
    reported, _ = world.watch()
    world.puts(2)
    world.settle()
    restore(world.machine, image)
    world.settle()
    world.index = 3
    again, _ = world.watch()
    world.puts(1)
    world.settle()

    assert isinstance(reported.error, Compacted)
    assert "this node rolled back to revision 3" in str(reported.error)
    assert [(4, b"k"), (5, b"k")] == reported.seen
    assert [(4, b"k")] == again.seen


@pytest.mark.full
def test_watchers_are_bounded(world: World) -> None:
    client = Client(world.hub)
    for id in range(WATCHERS_MAX):
        client.watch(Watcher(id, b"k", b"k\0"), 0)
    with pytest.raises(LimitReached):
        world.watch()
    client.cancel(client.watchers[0])

    assert world.watch()


def test_without_watchers_nothing_is_read(world: World) -> None:
    world.puts(10)

    assert world.step() is False
    client, _ = world.watch()
    world.puts(1)
    world.settle()
    assert client.seen == [(11, b"k")]


def test_progress_goes_to_idle_watchers_in_bounded_steps_and_not_to_those_that_have_it() -> None:
    world = World()
    idle = [world.watch((b"quiet", b"quiet\0"))[0] for _ in range(2 * VISITS_MAX)]
    busy, _ = world.watch()
    world.settle()
    world.puts(3)
    world.settle()
    world.hub.report_progress()

    assert world.step() and VISITS_MAX >= len(world.jobs)
    world.settle()
    assert {(3,)} == {tuple(batch.revision for batch in client.batches) for client in (*idle, busy)}


@pytest.mark.interpreted("patches pack_pairs")
def test_an_event_is_encoded_once_for_each_format_however_many_watchers_and_ranges_match(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    ranges = [commands.single(b"k"), commands.prefix(b"k"), (b"a", b"x"), (b"b", b"x"), (b"", b"")]
    world.puts(1)
    clients = {
        (bounds, previous, copy): world.watch(bounds, previous=previous)[0]
        for bounds in ranges
        for previous in (False, True)
        for copy in range(3)
    }
    world.settle()
    encodings, encode = [], watches.pack_pairs
    monkeypatch.setattr(watches, "pack_pairs", lambda *arguments: encodings.append(arguments) or encode(*arguments))
    world.puts(1)
    world.settle()

    assert 2 == len(encodings)
    for (_, previous, _), client in clients.items():
        assert [(2, previous)] == [(event.revision, event.previous is not None) for event in client.events]


def test_watchers_of_one_range_keep_their_own_positions_when_some_are_full_or_start_later(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_search, "WATCH_EVENTS_MAX", 2)
    (slow, _), (quick, _), (late, _) = world.watch(room=2), world.watch(), world.watch(from_revision=2)
    world.settle()
    keys = [b"k%d" % number for number in range(5)]
    world.do(commands.transaction([], [commands.put(key, b"v") for key in keys]), commands.put(b"last", b"v"))
    world.settle()
    expected = [*((1, key) for key in keys), (2, b"last")]

    assert (expected[:4], expected, expected[5:]) == (slow.seen, quick.seen, late.seen)

    slow.room = 10
    slow.resume()
    world.settle()

    assert expected == slow.seen


def test_many_watches_that_resume_together_do_not_each_scan_the_history(world: World) -> None:
    keys = [b"%03d" % number for number in range(200)]
    world.do(*(commands.put(key, b"v") for _ in range(25) for key in keys))
    clients = [world.watch(commands.single(key), from_revision=1)[0] for key in keys]
    cost = 0
    while world.jobs:
        (job := world.jobs.popleft())()
        cost += getattr(job.__self__, "cost", 0)

    assert cost < len(clients) * world.machine.revision / 5
    assert [[(revision, key) for revision in range(first, 5_001, 200)] for first, key in enumerate(keys, 1)] == [
        client.seen for client in clients
    ]


def test_the_index_of_a_growing_segment_finds_what_a_scan_finds() -> None:
    rng, segment = Random(1), []
    search = history_search.SegmentSearch(segment)
    bounds = [b"", b"a", b"ab", b"b", b"c", b"d"]
    for revision in range(1, 40):
        segment += [(revision, key, None, None) for key in rng.sample(bounds[1:], rng.randint(1, 3))]
        for _ in range(60):
            start, end, after = rng.choice(bounds), rng.choice(bounds), rng.randint(0, revision)
            expected = [event for event in segment if event[0] > after and start <= event[1] and (not end or event[1] < end)]

            assert expected == [segment[index] for index in search.find(start, end, sum(event[0] <= after for event in segment))[0]]
    assert search.keys


def test_the_search_of_a_segment_is_forgotten_with_the_segment(world: World) -> None:
    world.puts(3)
    world.watch(from_revision=1)
    world.settle()
    assert world.hub.search.segments

    world.do(commands.compact(3))
    world.settle()

    assert [] == world.hub.search.segments == world.hub._dropped
