"""Readers and writers that are paused beyond their ttl, by seed, and a cell that refuses smaller tokens."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from quorate import Grant, Lease, QuorateError, ReadWriteLock
from quorate.cluster.kv.keyvalue_rpc import KeepAlives
from quorate.primitives.backends.keys.backend import backend_of
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.wait_queue import in_order
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.support.seeds import first_in_gate

TTL_S = 2
SEEDS = range(3)


class World:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.inside = []
        self.entered_count = self.refused_count = 0
        self.fence = self.written_by = 0
        self.wrong = set()

    async def live(self, client):
        backend_of(client).settled_ms = 60_000  # its check for a force-release would find the key gone, and hide a wrong renewal
        lock = ReadWriteLock("x", on=client, ttl=TTL_S)
        while True:
            with suppress(QuorateError):
                async with self.rng.choice((lock.read, lock.write, lock.write))() as grant:
                    self.inside.append(grant)
                    try:
                        await self.work(grant)
                    finally:
                        self.inside.remove(grant)

    async def work(self, grant):
        turn = self.entered_count = self.entered_count + 1
        token = grant.token
        for _ in range(self.rng.choice((1, 5))):
            certain = [each for each in self.inside if each.hold.is_valid]
            if len(certain) > 1 and not all(each.wanted.is_shared for each in certain):
                self.wrong.add("a writer is not alone")
            # A timer stands in for a write in flight: the cancellation of the block does not stop it.
            if not grant.wanted.is_shared:
                asyncio.get_running_loop().call_later(0.1, self.write, token, turn)
            await asyncio.sleep(0.11)

    def write(self, token, turn):
        if token < self.fence:
            self.refused_count += 1
            return
        if turn < self.written_by:
            self.wrong.add("an earlier holder overwrites a later one")
        self.fence, self.written_by = token, turn


def run(seed):
    world = World(seed)
    with quiet_cluster(seed) as cluster:
        clients = [cluster.client(f"p{number}") for number in range(3)]
        for client, process in clients:
            process.spawn(world.live(client))
        for pause_count in range(30):
            if pause_count >= 10 and (world.refused_count or world.wrong):  # Ten pauses can miss every writer.
                break
            cluster.run_for(SECOND)
            _, process = world.rng.choice(clients)
            process.pause()
            cluster.run_for(2 * TTL_S * SECOND)
            process.resume()
    return world


def no_token(patch):
    patch.setattr(Grant, "token", 0)


def no_owner_check(patch):
    async def release_any_holder(hold):
        hold.end()
        store, entry = hold.entry.store, hold.entry
        oldest = in_order(await store.range(prefix=entry.prefix))[:1]
        for key in [entry.key] if entry.wanted.is_shared else [item.key for item in oldest]:
            await store.delete(key)

    patch.setattr(KeyHandle, "release", release_any_holder)


def renewal_after_the_end(patch):
    """The client requests the renewal of an expired lease, and the leader confirms it."""
    keep_alive = Lease._keep_alive
    patch.setattr(Lease, "_watch_expiry", lambda lease: None)
    patch.setattr(Lease, "_keep_alive", lambda lease, deadline_ms, **options: keep_alive(lease, deadline_ms + 60_000, **options))
    patch.setattr(KeepAlives, "_ttl_ms", lambda *_: TTL_S * 1000)


@pytest.mark.parametrize("seed", first_in_gate(SEEDS))
def test_late_writes_are_refused_and_writers_are_exclusive(seed):
    world = run(seed)

    assert set() == world.wrong
    assert world.refused_count


@pytest.mark.full
@pytest.mark.parametrize(
    ("ablation", "violation"),
    [
        (no_token, "an earlier holder overwrites a later one"),
        (no_owner_check, "a writer is not alone"),
        (renewal_after_the_end, "a writer is not alone"),
    ],
)
def test_a_seed_detects_the_ablation(ablation, violation, monkeypatch):
    ablation(monkeypatch)

    assert any(violation in run(seed).wrong for seed in SEEDS)
