"""A snapshot copies a process's session, leases and random generators. Each safeguard is tested with its ablation."""

import asyncio
from copy import deepcopy
from random import Random

import pytest

from quorate import Client, Lock, Queue
from quorate.cluster.client.lease import Lease
from quorate.cluster.client.sequences import Session
from quorate.cluster.client.sessions import SEQUENCE_MAX
from quorate.cluster.kv.leases import Deadlines
from quorate.primitives.backends.keys.backend import key_backend
from quorate.testkit.node_simulator.cluster import quiet_cluster

ABLATED = pytest.mark.parametrize("is_ablated", [False, True])


def run(scenario):
    with quiet_cluster(1) as cluster:
        (original, process), (copy, _) = cluster.client("original"), cluster.client("copy")
        return cluster.run(process.spawn(scenario(original, copy)))


def copy_of(lease, client):
    sent_ms = client.timing.now_ms()
    return Lease(lease.id, lease.ttl_ms, sent_ms=sent_ms, requests=client._requests, writes=client._writes, timeout_ms=5000)


@ABLATED
@pytest.mark.interpreted("copies and patches a Session")
def test_two_owners_of_a_session_lose_no_acknowledged_write(is_ablated, monkeypatch):
    async def scenario(original, copy):
        await original.put("first", "")
        copy._sessions.current = deepcopy(original._sessions.current)
        copy._sessions.current.rng = copy._sessions.rng  # The kernel reseeds its generator.
        for number in range(10):
            await original.put(f"k/original/{number}", "")
            await copy.put(f"k/copy/{number}", "")
        return (await original.range(prefix="k/")).total

    if is_ablated:
        monkeypatch.setattr(Session, "skip", lambda self: None)
    assert (10 if is_ablated else 20) == run(scenario)


def test_the_low_water_mark_stays_just_below_the_oldest_write_in_flight():
    session, rng, in_flight = Session(1, 1000, Random(2)), Random(1), []
    for _ in range(2000):
        if rng.random() < 0.45 or not in_flight:
            if rng.random() < 0.5:
                session.skip()
            in_flight.append(session.begin())
        else:
            session.end(in_flight.pop(rng.randrange(len(in_flight))))
        oldest = min(in_flight, default=session.sequence + 1)
        assert (oldest - 1, len(in_flight), False) == (session.low_water, session.in_flight, session.is_full)


def test_a_session_is_replaced_before_its_sequence_numbers_overflow():
    async def scenario(client, _):
        await client.put("a", "")
        first = client._sessions.current
        first.low_water = first.sequence = SEQUENCE_MAX + 1
        await asyncio.sleep(21)
        await client.put("a", "")
        return client._sessions.current is not first

    assert run(scenario)


@pytest.mark.full(keep=1)
@ABLATED
@pytest.mark.parametrize(("restored_after_s", "lost"), [(0, [True, True]), (2.5, [False, True])])
def test_the_leader_refuses_a_second_owner_of_a_lease(restored_after_s, lost, is_ablated, monkeypatch):
    async def scenario(original, copy):
        lease = await original.lease(ttl=3)
        await asyncio.sleep(restored_after_s)
        (copied := copy_of(lease, copy))._start_renewing()
        await asyncio.sleep(2.5)
        return [bool(lease.lost), bool(copied.lost)]

    if is_ablated:
        monkeypatch.setattr(Deadlines, "is_sole_owner", lambda *_: True)
    assert ([False, False] if is_ablated else lost) == run(scenario)


def test_concurrent_renewals_and_renewals_by_id_are_not_a_second_owner():
    async def scenario(owner, other):
        lease = await owner.lease(ttl=3)
        for _ in range(3):
            await asyncio.gather(lease.keep_alive(), lease.keep_alive(), other.keep_alive(lease.id))
        return lease.left_ms

    assert run(scenario) > 0


@ABLATED
def test_a_lock_that_is_acquired_after_a_reconnection_survives_the_end_of_the_copied_lease(is_ablated, monkeypatch):
    async def scenario(original, copy):
        await (await Lock("a", on=copy).acquire()).release()
        [copied] = key_backend(copy).sessions.sessions
        copy._leader.connection.abort("the machine was restored")
        await Lock("a", on=copy).acquire()
        await original.revoke_lease(copied.lease.id)
        return len(await key_backend(original).contenders("lock", "a"))

    if is_ablated:
        monkeypatch.setattr(Lease, "_has_reconnected", False)
    assert (0 if is_ablated else 1) == run(scenario)


@pytest.mark.full
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_lease_from_before_a_reconnection_lasts_as_long_as_its_locks(is_closed):
    async def scenario(client, observer):
        early = await Lock("a", on=client, ttl=2).acquire()
        client._leader.connection.abort("the leader failed")
        await Lock("b", on=client, ttl=2).acquire()
        await asyncio.sleep(7)
        assert (True, 2) == (early.hold.is_valid, len((await observer.leases()).ids))
        await (client.close() if is_closed else asyncio.gather(early.release(), asyncio.sleep(7)))
        return len((await observer.leases()).ids)

    assert (0 if is_closed else 1) == run(scenario)


def test_equal_random_numbers_give_neither_two_holders_nor_a_lost_job():
    async def scenario(*clients):
        for client in clients:
            client.rng = Random(1)
            await client.put("connected", "")
        await asyncio.gather(*(Queue("jobs", on=client).put("job") for client in clients))
        assert 2 == (await clients[0].range(prefix="_quorate/queue/jobs\0job/")).total
        for client in clients:
            client.rng.seed(1)
        results = await asyncio.gather(*(Lock("a", on=client, timeout=1).acquire() for client in clients), return_exceptions=True)
        return sorted(type(each).__name__ for each in results)

    assert ["Busy", "Grant"] == run(scenario)


def test_a_seeded_generator_for_jitter_does_not_choose_identities():
    assert 2 == len({key_backend(Client("127.0.0.1:1", rng=Random(1))).store.rng.getrandbits(64) for _ in range(2)})
