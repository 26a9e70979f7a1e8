"""A command that takes many steps is atomic for readers, and a bulk deletion has the effect of deleting its keys one by one."""

from itertools import compress

import pytest
from msgpack import packb

from quorate import txn
from quorate.cluster.kv import decoder, drafts
from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import encode
from quorate.cluster.kv_api.limits import BULK_KEYS
from quorate.errors import Compacted, TooLarge
from quorate.steps import finished
from tests.contracts.machine import digest, entry
from tests.deterministic.cluster.kv.keyvalues import World, changes_since, copied
from tests.deterministic.cluster.kv.random_logs import KEYS, Requests, lower_limits

COUNT = 12_000


def filled(count=COUNT, value=b"v"):
    world = World()
    world.machine.store.put_each((codes.PUT, b"k/%05d" % number, value) for number in range(count))
    return world


def bulk_changes(history, revision):
    return [event for segment in compress(history.freeze(), history.are_bulk) for event in segment if event[0] == revision]


def visible(machine, revision):
    """Returns all that a reader can see, including the changes after `revision`."""
    store = machine.store
    leased = {key: lease.id for lease in store.leases for key in store.keys_of(lease)}
    changes = sorted(changes_since(store.history, max(revision, store.history.compacted)))
    dead_bytes = sum(len(key) + len(old) for each in store.deletions for _, key, _, old in bulk_changes(store.history, each.revision))
    return store.revision, store.byte_count - dead_bytes, list(store.index), list(map(store.records.get, KEYS)), leased, changes


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 60))])
def test_random_commands_are_atomic_at_every_step_and_bulk_deletions_change_no_result(monkeypatch, seed):
    lower_limits(monkeypatch.setattr, SCANNED_KEYS_MAX=10_000, SCANNED_CHANGES_MAX=10_000)
    monkeypatch.setattr(decoder, "_small_command", decoder._command)  # The cache must not keep records from the lowered limits.
    plain, bulk, sweep_count = KeyValueMachine(), KeyValueMachine(), 0
    requests = Requests(seed, plain)
    for index in range(1, 500):
        command, query, revision = requests.command(), packb(requests.read()), plain.revision
        if command[1:2] in (bytes((codes.LIMIT_HISTORY,)), bytes((codes.COMPACT,))):
            continue
        before, answer = visible(plain, revision), plain.query(query)
        monkeypatch.setattr(drafts, "BULK_KEYS", 1_000)
        expected, after = plain.apply(entry(index, command)), visible(plain, revision)
        monkeypatch.setattr(drafts, "BULK_KEYS", 1)
        snapshot = (b"".join(bulk.freeze()()), bulk.freeze()) if index % 25 == 0 else None
        assert answer == bulk.query(query)

        result = bulk.start_command(entry(index, command))
        while not isinstance(result, bytes):
            assert visible(bulk, revision) in (before, after)
            sweep_count += bulk.store.records.visible is not None
            try:
                next(result)
            except StopIteration as end:
                result = end.value

        assert (expected, after) == (result, visible(bulk, revision))
        assert sorted(bulk.store.records) == list(bulk.store.index)
        if snapshot:
            assert snapshot[0] == b"".join(snapshot[1]())
            original, bulk = bulk, copied(bulk)
            assert digest(original) == digest(bulk)
    assert sweep_count or seed > 1


def test_a_deletion_of_any_size_is_one_revision_and_takes_steps_in_proportion():
    world = filled()

    step_count = sum(1 for _ in world.machine.start_command(entry(1, encode(commands.delete_range(prefix="k/")))))

    assert step_count >= COUNT // BULK_KEYS
    assert [(COUNT + 1, b"k/%05d" % number, None) for number in range(COUNT)] == [
        each[:3] for each in changes_since(world.machine.history, COUNT)
    ]
    assert (0, 0) == (len(world.machine.store.records), world.machine.store.byte_count)


def test_repeating_a_deletion_in_a_transaction_does_not_repeat_its_work():
    repeated = commands.transaction([], [commands.delete_range(prefix="k/")] * 500)

    assert sum(1 for _ in filled().machine.start_command(entry(1, encode(repeated)))) < 4 * COUNT // BULK_KEYS


@pytest.mark.parametrize(("count", "value"), [(5_000, b"v"), (30, bytes(200_000))], ids=["many keys", "large values"])
def test_a_bulk_deletion_stays_in_the_history_until_later_changes_evict_it(count, value):
    world = filled(count, value)
    world.machine.history.limit(HistoryLimits(2_000, 2 << 20))
    world.apply(commands.delete_range(prefix="k/"))
    world.machine = copied(world.machine)
    before = commands.range(prefix="k/", revision=count, count_only=True)

    world.machine.store.put_each([(codes.PUT, b"other", b"")] * 1_100)
    assert count == world.ask(before).total
    world.machine.store.put_each([(codes.PUT, b"other", b"")] * 1_100)

    assert Compacted is world.ask(before)
    assert world.machine.history.event_count < 2_000


def test_a_query_that_has_begun_does_not_see_a_deletion():
    world, query = filled(), encode(commands.range(prefix="k/"))
    expected, steps = world.machine.query(query), world.machine.start_query(query)
    next(steps)

    world.apply(commands.delete_range(prefix="k/"))

    assert expected == finished(steps)
    assert [] == world.machine.store.views


def test_previous_pairs_that_no_client_could_receive_are_refused_before_anything_is_deleted():
    world = filled(5, bytes(1_000_000))

    assert TooLarge is world.do(commands.delete_range(prefix="k/", previous=True))
    assert TooLarge is filled().do(commands.delete_range(prefix="k/", previous=True))
    assert 4 == len(world.do(commands.delete_range(prefix="k/", previous=True, limit=4)).previous)


def test_a_request_with_more_elements_than_any_valid_one_is_refused_before_it_is_decoded():
    machine, largest = KeyValueMachine(), txn.nested(then=[txn.range("k" * 100, sort_by="value")] * 512)
    assert machine.effort_of(encode(largest))

    for use in machine.effort_of, machine.query:
        with pytest.raises(TooLarge):
            use(packb([codes.TXN, [], [[[]] * 500] * 500, []]))
