"""Applying a batch or a merged entry has the same effect as applying its writes one after another."""

from random import Random

import pytest
from msgpack import packb

from quorate import BadRequest
from quorate.builds import build_name
from quorate.cluster.kv import store
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.store import Store
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.replica.group_machine import GroupMachine, UnknownCommands, version_mark
from quorate.cluster.wire.batches import (
    BATCHED_BYTES_MAX,
    LONG_COUNT_MAX,
    LONG_PUT_BYTES_MAX,
    WRITE_COUNT_MAX,
    decode_batch,
    decode_results,
    encode_batch,
    encode_merged,
)
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared import sessions
from tests.support.seeds import first_in_gate

SESSION, LEASE = 2, 3
PUT = commands.encode(commands.put("key", "value"))


def entry(index, data):
    return Entry(index, 1, 0, Kind.COMMAND, data)


def new_machine(version=3):
    machine = GroupMachine(KeyValueMachine())
    grant = sessions.plain(commands.encode(commands.lease_grant(60_000)))
    for index, data in enumerate([version_mark(version, 2), sessions.open_session(bytes(16), 60_000), grant], 1):
        machine.apply(entry(index, data))
    return machine


def random_command(rng, only_puts):
    key, value = b"k%d" % rng.randrange(12), rng.randbytes(rng.choice([0, 3, 300]))
    others = [
        commands.put(key, value, lease=LEASE),
        commands.put(key, value, previous=True),
        commands.delete(key),
        commands.compare_and_swap(key, None, value),
        commands.transaction([commands.absent(key)], [commands.put(key, value)], [commands.get(key)]),
        commands.prepare("branch", 1, [], [], [(key, value, 0)]),
        commands.finish("branch", 1, commit=True),
    ]
    invalid = [
        (codes.PUT, b"", value),
        (codes.PUT, "text", value),
        (codes.PUT, key, 7),
        (codes.PUT, bytes(5_000), b""),
        (codes.SWAP, key, key),
    ]
    if rng.random() < 0.02:
        return rng.choice([*map(packb, invalid), PUT[:-1], PUT + b"\0"])
    return commands.encode(commands.put(key, value) if only_puts or rng.random() < 0.5 else rng.choice(others))


@pytest.mark.exhaustive(keep=3)
@pytest.mark.full(keep=1)
@pytest.mark.parametrize("seed", first_in_gate(range(8), 3))
def test_a_batch_has_the_results_and_the_effect_of_its_writes(seed, monkeypatch):
    """The batches overlap, arrive late, fill the session and use an unknown session."""
    monkeypatch.setattr(store, "SEGMENT_EVENTS", 7)
    monkeypatch.setattr(sessions, "RESULTS_MAX", 60)
    rng, batched, single = Random(seed), new_machine(), new_machine()
    newest, statuses = 1, set()
    for index in range(4, 120):
        first = max(1, newest - rng.choice([0, 0, 0, 0, 3, 70]))
        only_puts = rng.random() < 0.7
        batch = [random_command(rng, only_puts) for _ in range(rng.randint(1, WRITE_COUNT_MAX))]
        data = encode_batch(SESSION if index % 40 else 99, first, max(0, first - rng.choice([1, 5, 40, 200])), batch)
        newest = max(newest, first + len(batch))

        results = decode_results(batched.apply(entry(index, data)))

        assert batched.can_batch(batch)
        assert [single.apply(entry(index, envelope)) for envelope in decode_batch(data).envelopes()] == results
        assert list(single.freeze()()) == list(batched.freeze()())
        assert (single.inner.memory_use(), single._bytes) == (batched.inner.memory_use(), batched._bytes)
        statuses |= {result[0] for result in results}
    assert {sessions.Status.DONE, sessions.Status.STALE, sessions.Status.FULL, sessions.Status.EXPIRED} == statuses


@pytest.mark.parametrize("seed", first_in_gate(range(8), 2))
def test_a_merged_entry_has_the_results_and_the_effect_of_its_writes(seed, monkeypatch):
    """The writes repeat, arrive late, share a session, fill it, cause evictions and use unknown sessions."""
    monkeypatch.setattr(sessions, "RESULTS_MAX", 24)
    monkeypatch.setattr(sessions, "RESULT_COUNT_MAX", 130)
    rng, merged, single = Random(seed), new_machine(4), new_machine(4)
    newest, statuses, shortcuts = dict.fromkeys(range(4, 14), 1), set(), []
    monkeypatch.setattr(Store, "put_each", lambda store, puts, put=Store.put_each: shortcuts.append(len(puts)) or put(store, puts))
    for id in newest:
        for machine in merged, single:
            machine.apply(entry(id, sessions.open_session(bytes([id]) * 16, 60_000)))

    def random_write(id):
        newest[id] = newest.get(id, 0) + 1
        sequence = max(1, newest[id] - rng.choice([0] * 30 + [1, 30]))
        low_water = 0 if id == 4 else max(0, sequence - rng.choice([1, 5, 20] * 20 + [0]))
        return sessions.in_session(id, sequence, low_water, random_command(rng, only_puts=newest[id] < 40 or rng.random() < 0.9))

    for index in range(14, 200):
        ids = rng.sample(range(4, 14), rng.randint(2, 5)) + rng.choice([[]] * 8 + [[99], [5, 5]])
        writes = list(map(random_write, ids))

        results = decode_results(merged.apply(entry(index, encode_merged(writes))))

        assert [single.apply(entry(index, write)) for write in writes] == results
        assert list(single.freeze()()) == list(merged.freeze()())
        assert (single.inner.memory_use(), single._bytes) == (merged.inner.memory_use(), merged._bytes)
        statuses |= {result[0] for result in results}
    assert {sessions.Status.DONE, sessions.Status.STALE, sessions.Status.EXPIRED, sessions.Status.MALFORMED} <= statuses
    if build_name() == "interpreted":  # Compiled code does not call the patched method.
        assert 20 < sum(count > 1 for count in shortcuts)


def test_only_small_puts_of_sessions_are_merged_and_only_after_the_upgrade():
    def in_session(command):
        return sessions.in_session(SESSION, 1, 0, commands.encode(command))

    put = in_session(commands.put("key", "value"))
    others = [
        b"",
        put[:20],
        b"\0" + put[1:],
        in_session(commands.put("key", bytes(BATCHED_BYTES_MAX))),
        in_session(commands.lease_grant(1)),
    ]

    assert [put] == list(filter(new_machine(4).can_merge, [put, *others]))
    assert not new_machine(3).can_merge(put)
    with pytest.raises(UnknownCommands):
        new_machine(3).apply(entry(4, encode_merged([put, put])))
    with pytest.raises(BadRequest, match="internal commands"):
        new_machine(4).check(encode_merged([put, put]))


def test_a_batch_stops_at_the_size_limit_of_stored_results(monkeypatch):
    monkeypatch.setattr(sessions, "RESULT_BYTES_MAX", 10_000)
    machine = new_machine()
    read = commands.transaction([], [commands.put("large", bytes(9_500)), commands.get("large")])
    machine.apply(entry(4, sessions.in_session(SESSION, 1, 0, commands.encode(read))))

    results = decode_results(machine.apply(entry(5, encode_batch(SESSION, 2, 0, [PUT] * 10))))

    assert (sessions.Status.DONE, sessions.Status.FULL) == (results[0][0], results[-1][0])


@pytest.mark.parametrize("command", [commands.encode(commands.lease_grant(1_000)), packb([99]), b"", b"\xdc\0\3" + PUT[1:]])
def test_lease_grants_and_unknown_commands_cannot_be_batched(command):
    assert not new_machine().can_batch([PUT, command])


def test_a_log_of_the_previous_release_cannot_contain_a_batch():
    machine = new_machine(version=2)

    assert not machine.can_batch([PUT])
    with pytest.raises(UnknownCommands):
        machine.apply(entry(4, encode_batch(SESSION, 1, 0, [PUT])))


def test_a_long_batch_needs_the_upgrade_and_plain_puts_and_is_applied_once():
    batched, single, puts = new_machine(5), new_machine(5), [PUT] * LONG_COUNT_MAX
    assert batched.can_batch(puts)
    assert not batched.can_batch([*puts[:WRITE_COUNT_MAX], commands.encode(commands.delete("key"))])
    assert not new_machine(4).can_batch(puts[: WRITE_COUNT_MAX + 1])

    for index, first in enumerate([1, 1, 100], 4):
        data = encode_batch(SESSION, first, first // 2, puts)
        results = decode_results(batched.apply(entry(index, data)))
        assert [single.apply(entry(index, envelope)) for envelope in decode_batch(data).envelopes()] == results
        assert list(single.freeze()()) == list(batched.freeze()())


def test_a_batch_cannot_be_proposed_as_a_single_command():
    with pytest.raises(BadRequest, match="internal commands"):
        new_machine().check(encode_batch(SESSION, 1, 0, [PUT]))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\1" + encode_batch(SESSION, 1, 0, [PUT])[1:],
        encode_batch(SESSION, 1, 0, [PUT])[:-1],
        encode_batch(SESSION, 1, 0, [PUT]) + b"\0",
        encode_batch(SESSION, 1, 0, []),
        encode_batch(SESSION, 1, 0, [])[:-1] + packb(PUT),
        encode_batch(SESSION, 1, 0, [PUT, "text"]),
        encode_batch(SESSION, 1, 0, [[PUT]]),
        encode_batch(SESSION, 1, 0, [PUT] * (LONG_COUNT_MAX + 1)),
        encode_batch(SESSION, 1, 0, [PUT] * WRITE_COUNT_MAX + [bytes(LONG_PUT_BYTES_MAX + 1)]),
        encode_batch(SESSION, 2**64 - 100, 0, [PUT] * LONG_COUNT_MAX),
        encode_batch(SESSION, 1, 0, [bytes(BATCHED_BYTES_MAX + 1)]),
        encode_batch(SESSION, 1, 1, [PUT]),
        encode_batch(SESSION, 2**64 - 1, 0, [PUT, PUT]),
    ],
    ids=lambda data: str(len(data)),
)
def test_a_malformed_batch_is_refused(data):
    with pytest.raises(BadRequest, match="a batch"):
        decode_batch(data)


def test_a_batch_evicts_the_same_sequence_numbers_as_its_writes(monkeypatch):
    monkeypatch.setattr(sessions, "RESULT_COUNT_MAX", 64)
    batched, single = new_machine(4), new_machine(4)
    for index in range(4, 12):
        data = encode_batch(SESSION, 30 * index, 0, [PUT] * 30)
        batched.apply(entry(index, data))
        for envelope in decode_batch(data).envelopes():
            single.apply(entry(index, envelope))

    assert batched.get(SESSION).low_water > 0
    assert list(single.freeze()()) == list(batched.freeze()())


def test_the_results_of_a_bounded_number_of_batches_are_stored_and_dropped_together(monkeypatch):
    monkeypatch.setattr(sessions, "STORED_BATCHES_MAX", 3)
    machine = new_machine(4)
    session = machine.get(SESSION)
    for index in range(4, 8):
        machine.apply(entry(index, encode_batch(SESSION, 10 * index, 0, [PUT] * 2)))
    assert ([40, 41], [50, 60, 70]) == (list(session.results), [batch.sequences.start for batch in session.batches])

    machine.apply(entry(8, sessions.in_session(SESSION, 80, 61, PUT)))

    assert ([80], [70]) == (list(session.results), [batch.sequences.start for batch in session.batches])
