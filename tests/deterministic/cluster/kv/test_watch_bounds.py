"""Watches do bounded work in each step, share the node fairly, and follow revisions that span many segments."""

from random import Random

import pytest

from quorate.cluster.kv import history_search, watches
from quorate.cluster.kv.watches import DELIVERY_COST, VISITS_MAX, Watcher
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import WATCH_SCAN_MAX
from quorate.cluster.kv_api.results import LimitReached
from quorate.errors import Compacted, Unavailable
from tests.contracts.machine import restore
from tests.deterministic.cluster.kv.watched import Client, World

KEYS = [b"k%04d" % number for number in range(3_000)]


@pytest.fixture
def world() -> World:
    return World()


def publish(world: World, keys: list[bytes], segment_length: int = 100) -> list[tuple[int, bytes]]:
    """Adds one revision that deletes the keys and spans many segments."""
    store, history = world.machine.store, world.machine.history
    callbacks, history.before_discarding = history.before_discarding, []
    store.revision += 1
    for first in range(0, len(keys), segment_length):
        history.tail += [(store.revision, key, None, None) for key in keys[first : first + segment_length]]
        history.seal()
    history.before_discarding = callbacks
    return [(store.revision, key) for key in keys]


@pytest.mark.parametrize(
    "bounds",
    [
        pytest.param(lambda number: commands.single(b"k" * 400), id="one key"),
        pytest.param(lambda number: (b"a%d" % number, b"l%d" % number), id="overlapping ranges"),
        pytest.param(lambda number: commands.prefix(b"k" * (1 + number % 400)), id="prefix lengths"),
    ],
)
def test_a_light_watcher_does_not_wait_for_the_many_watchers_of_another_connection(world, bounds):
    heavy, (light, _) = Client(world.hub), world.watch(commands.single(b"z"))
    for number in range(2_000):
        heavy.watch(Watcher(number, *bounds(number)), 0)
    world.settle()
    world.puts(1, b"k" * 400)
    world.step()
    world.puts(1, b"z")
    while not light.batches:
        world.step()
    assert len(heavy.batches) <= 2 * WATCH_SCAN_MAX // DELIVERY_COST

    world.settle()
    assert 2_000 == len(heavy.events)

    heavy.close()
    assert world.settle() >= 2_000 // VISITS_MAX
    assert 1 == len(world.hub)


def test_a_large_revision_arrives_in_order_although_it_is_compacted_at_once(world):
    (inside, _), (other, _) = world.watch(commands.prefix(b"k")), world.watch(commands.single(b"z"))
    world.settle()
    expected = publish(world, KEYS)
    world.do(commands.compact(1), commands.put(b"z", b""))
    world.settle()

    assert (expected, [(2, b"z")]) == (inside.seen, other.seen)


def test_a_watcher_that_resumes_within_a_large_revision_reads_only_the_rest(world, monkeypatch):
    expected, client, sized = publish(world, KEYS), Client(world.hub), []
    monkeypatch.setattr(history_search, "event_size", lambda event: sized.append(event) or 1)
    client.watch(Watcher(0, b"k0100", b"l"), 1, 1_234)
    world.settle()

    assert expected[1_334:] == client.seen
    assert len(sized) <= len(client.seen) + len(client.batches)


def test_compacted_segments_are_released_in_steps(world):
    publish(world, KEYS)
    world.do(commands.compact(1))

    assert world.settle() >= 15
    assert [] == world.hub.search.segments == world.hub._dropped


def test_a_watcher_that_gets_no_turn_keeps_a_bounded_part_of_the_compacted_history(world):
    client, _ = world.watch()
    for revision in range(1, 3 * history_search.GRACE_SEGMENTS):
        publish(world, [b"k"])
        world.do(commands.compact(revision))
        world.hub.advance()
    assert len(world.hub.search.segments) <= history_search.GRACE_SEGMENTS

    world.settle()
    assert isinstance(client.error, Compacted)


def test_a_watcher_with_long_bounds_counts_by_its_memory(world, monkeypatch):
    monkeypatch.setattr(watches, "WATCHERS_MAX", 9)
    client, watcher = world.watch(commands.single(bytes(4_096)))
    with pytest.raises(LimitReached):
        world.watch()
    client.cancel(watcher)

    assert [world.watch() for _ in range(9)]


def test_a_rollback_asks_a_watcher_that_lost_nothing_to_resume(world):
    image = list(world.machine.freeze()())
    client, _ = world.watch(commands.single(b"quiet"))
    world.settle()
    world.puts(2)
    world.settle()
    restore(world.machine, image)
    world.settle()

    assert isinstance(client.error, Unavailable)


class CheckingClient(Client):
    """A sink that compares each batch with the changes that were made."""

    def __init__(self, hub, changes):
        super().__init__(hub, 0)
        self.changes, self.firsts, self.counts = changes, {}, {}

    def missing(self, watcher):
        wanted = [(at, key) for at, key in self.changes if at >= self.firsts[watcher] and watcher.start <= key < (watcher.end or b"z")]
        return wanted[self.counts[watcher] :]

    def deliver(self, watcher, batch):
        if not super().deliver(watcher, batch):
            return False
        missing, count = self.missing(watcher), len(batch.events)
        assert missing[:count] == [event[:2] for event in batch.events]
        assert all(revision > batch.revision for revision, _ in missing[count:])
        self.counts[watcher] += count
        return True


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.full] if seed >= 4 else []) for seed in range(24)])
def test_no_order_of_small_steps_loses_or_repeats_an_event(world, monkeypatch, seed):
    rng, changes, keys = Random(seed), [], [b"a", b"ab", b"abc", b"abd", b"b", b"ba", b"c"]
    for module, name, values in (
        (watches, "WATCH_SCAN_MAX", (9, 100)),
        (watches, "VISITS_MAX", (1, 3)),
        (watches, "STEM_BYTES_MAX", (2, 9)),
        (history_search, "WATCH_SCAN_MAX", (31, 200)),
        (history_search, "WATCH_EVENTS_MAX", (2, 5)),
    ):
        monkeypatch.setattr(module, name, rng.choice(values))
    clients = [CheckingClient(world.hub, changes) for _ in range(3)]
    for id in range(300):
        client, key = rng.choice(clients), rng.choice(keys)
        match rng.randrange(12):
            case 0:
                changes += publish(world, rng.sample(keys, rng.randint(1, 7)), rng.randint(1, 5))
            case 1:
                world.puts(1, key)
                changes.append((world.machine.revision, key))
            case 2 | 3:
                watcher = Watcher(id, *rng.choice([commands.single(key), commands.prefix(key), (key, rng.choice(keys)), (key, b"")]))
                first = client.firsts[watcher] = max(1, world.machine.revision + rng.randint(-5, 2))
                client.counts[watcher] = 0
                client.counts[watcher] = rng.randint(0, sum(revision == first for revision, _ in client.missing(watcher)))
                client.watch(watcher, first, client.counts[watcher])
            case 4 | 5:
                client.room = rng.choice((1, 5, 100))
                client.resume()
            case 6 if client.watchers:
                rng.choice((client.cancel, client.refresh))(rng.choice(list(client.watchers.values())))
            case 7:
                world.hub.report_progress()
            case _:
                for _ in range(rng.choice((1, 4, 30))):
                    rng.shuffle(world.jobs)
                    world.step()
                assert not (client.is_current and any(map(client.missing, client.watchers.values())))
    for client in clients:
        client.room = 1 << 30
        client.resume()
    world.settle()

    for client in clients:
        assert client.error is None
        assert not any(client.missing(watcher) or watcher.reported < 0 for watcher in client.watchers.values())
