"""Snapshots of a store: nothing is copied to take one, little is kept while it is read, nothing afterwards."""

from itertools import pairwise

import pytest
from msgpack import packb, unpackb

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.slices import SLICE_BYTES, SLICE_ITEMS
from quorate.cluster.kv.snapshot import VERSION
from quorate.cluster.kv.store import KEYS_FREED_PER_STEP
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import encode
from tests.contracts.machine import digest, entry, image, restore

COUNT = 5_000


def put(machine: KeyValueMachine, number: int, value: bytes, index: int = 1) -> None:
    machine.apply(entry(index, encode(commands.put(b"%06d" % number, value))))


@pytest.fixture
def machine() -> KeyValueMachine:
    machine = KeyValueMachine()
    for number in range(COUNT):
        put(machine, number, b"old")
    return machine


def test_a_view_keeps_only_what_it_has_yet_to_read(machine: KeyValueMachine) -> None:
    before = image(machine)
    slices = machine.freeze()()
    [kept] = machine.store.views
    read: list[bytes] = []
    while kept.read < b"002500":
        read.append(next(slices))
    for number in range(COUNT):
        put(machine, number, b"new")
        put(machine, number, b"newer")

    assert 0 < len(kept.records) <= COUNT - 2_500
    assert min(kept.records) > kept.read
    assert b"".join([*read, *slices]) == before
    assert not kept.records
    assert not machine.store.views


def test_an_unread_frozen_state_is_released(machine: KeyValueMachine) -> None:
    encode_it = machine.freeze()
    assert len(machine.store.views) == 1
    del encode_it
    assert not machine.store.views

    slices = machine.freeze()()
    next(slices)
    slices.close()  # type: ignore[attr-defined]
    assert not machine.store.views


def test_a_frozen_state_keeps_the_old_value_of_a_deleted_and_recreated_key(machine: KeyValueMachine) -> None:
    before = image(machine)
    slices = machine.freeze()
    machine.apply(entry(1, encode(commands.delete(b"%06d" % 4_000))))
    put(machine, 4_000, b"back")
    put(machine, COUNT + 1, b"created since")

    assert b"".join(slices()) == before


def test_a_machine_restored_while_it_is_frozen_does_not_disturb_the_view(machine: KeyValueMachine) -> None:
    before = image(machine)
    slices = machine.freeze()
    restore(machine, [image(KeyValueMachine())])
    put(machine, 1, b"new")

    assert b"".join(slices()) == before


def test_a_store_that_a_snapshot_replaces_is_freed_in_steps(machine: KeyValueMachine) -> None:
    """Freeing millions of keys at once would block all requests."""
    replaced = machine.store
    steps = machine.restore([image(KeyValueMachine())])
    while True:
        try:
            next(steps)
        except StopIteration as end:
            freeing = end.value
            break
    assert not machine.store.records
    left = [len(replaced.records)]
    left += [len(replaced.records) for _ in freeing]

    assert COUNT == left[0]
    assert 0 == left[-1]
    assert 2 * KEYS_FREED_PER_STEP > max(before - after for before, after in pairwise(left))


def test_a_store_that_grows_copies_no_more_than_a_few_keys_at_once(machine: KeyValueMachine) -> None:
    """A dictionary that grows copies itself whole."""
    assert COUNT // 50 > max(map(len, machine.store.records.shards))


def test_snapshot_slices_do_not_depend_on_insertion_order(machine: KeyValueMachine) -> None:
    """The lists of the index depend on the order of insertion; the bytes and their slice boundaries must not."""
    copy = KeyValueMachine()
    restore(copy, [image(machine)])

    assert list(copy.freeze()()) == list(machine.freeze()())
    for part in copy.freeze()():
        assert len(part) <= SLICE_BYTES
        fields = unpackb(part)
        assert len(fields) != 2 or type(fields[1]) is not list or len(fields[1]) <= 4 * SLICE_ITEMS


def test_digests_are_equal_only_for_equal_states(machine: KeyValueMachine) -> None:
    copy = KeyValueMachine()
    restore(copy, [image(machine)])
    same = digest(copy)
    put(copy, 1, b"old")

    assert same == digest(machine) != digest(copy)


@pytest.mark.parametrize(
    "data",
    [
        packb((VERSION + 1, 0, 0)),
        packb("quorate"),
        packb((VERSION, 0, 0)) + packb((9, [])),
        packb((VERSION, 0, 0)) + packb((5, 1)),
        packb((VERSION, 0, 0)) + packb((5, 0)) + packb((5, 0)),
        packb((VERSION, 0, 0)) + b"\xc1",
        packb((VERSION, 0, 0)) + b"\xc6\xff\xff\xff\xff",
        packb((VERSION, 0, 0)) + packb((2, [1, b"k", None])),
        packb((VERSION, 0, 0)) + packb((4, [b"k"])),
        packb((VERSION, 0, 0)),
        b"",
    ],
)
def test_an_invalid_snapshot_is_refused_and_the_state_is_unchanged(machine: KeyValueMachine, data: bytes) -> None:
    before = digest(machine)
    with pytest.raises(ValueError):
        restore(machine, [data])

    assert digest(machine) == before
