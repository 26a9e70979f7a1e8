"""The tracker's incremental view of a queue agrees with the rule that a waiter applies to the whole queue."""

import json
from random import Random

import pytest

from quorate import BadRequest, ManualClock
from quorate.cluster.kv_api import commands
from quorate.primitives.backends.interface import DELETED, prefix_of
from quorate.primitives.backends.keys.handover import leader
from quorate.primitives.backends.keys.handover.leader import TurnTracker
from quorate.primitives.backends.keys.wait_queue import queue_of
from quorate.primitives.backends.memory import MemoryStore
from quorate.primitives.coordination.lock_status import split_queue
from quorate.steps import run_at_once

PREFIX = prefix_of("lock", "x")


def description(*, permits: int = 1, is_shared: bool = False) -> str:
    return json.dumps({"who": "", "task": "", "shared": is_shared, "asked_ms": 0, "entered_ms": 0, "permits": permits, "note": ""})


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("permits", "reader_share"), [(1, 0), (1, 0.7), (3, 0)])
@pytest.mark.parametrize("lags", [False, True])
async def test_each_contender_is_notified_exactly_when_its_turn_comes_or_its_key_goes(permits, reader_share, lags, monkeypatch):
    monkeypatch.setattr(leader, "STEP_BYTES", leader.KEY_COST if lags else leader.STEP_BYTES)
    jobs = []
    rng, store, answers = Random(permits), MemoryStore(ManualClock()), {}
    tracker, lease, keys = TurnTracker(store._machine, lambda job, _: jobs.append(job)), (await store.lease(ttl=10)).id, []

    def subscribe():
        _, present = yield from tracker.subscribe(lease, lambda *answer: answers.setdefault(*answer) if answer else None)
        answers.update((key, DELETED) for key in left if key not in present and key not in answers)

    left = []
    tracker.submit(subscribe())
    for _ in range(400):
        for _ in range(rng.randint(1, 3)):  # one batch of entries
            if keys and rng.random() < 0.48:
                key = keys.pop(rng.choice((0, rng.randrange(len(keys)))))
                store.write(rng.choice((commands.delete(key), commands.put(key, "", lease=lease))))
                left.append(key)
            else:
                keys.append(PREFIX + rng.randbytes(8).hex().encode())
                store.write(commands.put(keys[-1], description(permits=permits, is_shared=rng.random() < reader_share), lease=lease))
        tracker.advance()
        if rng.random() < 0.05:
            tracker.end()
            tracker.submit(subscribe())
        while jobs and (not lags or rng.random() < 0.9):
            jobs.pop()()
        if jobs:
            continue
        queue = queue_of(await store.range(prefix=PREFIX))
        expected = split_queue("lock", "x", [contender for _, contender in queue])
        holders = {key: contender.token for key, contender in queue[: expected.holder_count]}

        assert holders == {key: answers[key] for key in keys if key in answers}
        assert answers.keys() >= set(left)
        assert len(keys) == run_at_once(tracker.describe(PREFIX, b"")).contender_count
    assert DELETED in answers.values()


@pytest.mark.parametrize("value", ["{", '{"who": "", "task": "", "shared": false, "asked_ms": 1e999}', "[" * 100_000])
async def test_a_key_with_a_damaged_description_counts_as_an_exclusive_holder(value):
    store = MemoryStore(ManualClock())
    store.write(commands.put(PREFIX + b"a", value, lease=(await store.lease(ttl=10)).id))

    assert 1 == run_at_once(store._tracker.describe(PREFIX, b"")).exclusive_count


@pytest.mark.parametrize("prefix", [b"", b"app/\0", b"_quorate/", PREFIX + b"a"])
def test_only_the_prefix_of_one_queue_can_be_described(prefix):
    with pytest.raises(BadRequest, match="prefix must start with"):
        run_at_once(MemoryStore(ManualClock())._tracker.describe(prefix, b""))


async def test_a_long_queue_is_read_admitted_and_removed_in_steps(monkeypatch):
    store, jobs, reads, counts = MemoryStore(ManualClock()), [], [], []
    tracker, lease, fields = TurnTracker(store._machine, lambda job, _: jobs.append(job)), (await store.lease(ttl=10)).id, leader.fields
    for number in range(600):
        store.write(commands.put(PREFIX + b"%d" % number, description(is_shared=number < 300), lease=lease))
    monkeypatch.setattr(leader, "fields", lambda record: reads.append(record) or fields(record))
    answers = {}
    for action in (
        lambda: tracker.submit(tracker.subscribe(lease, answers.setdefault)),
        lambda: (store.write(commands.lease_revoke(lease)), tracker.advance()),
    ):
        jobs.append(action)
        while jobs:
            jobs.pop()()
            counts.append(len(reads))
            reads.clear()

    assert max(counts) <= 2 * leader.STEP_BYTES // leader.KEY_COST
    assert (600, 300) == (len(answers), list(answers.values()).count(DELETED))
