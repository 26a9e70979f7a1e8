"""Computed ttls leave a bounded number of leases behind, and only for a short time."""

import asyncio

import pytest

from quorate import InMemoryBackend, Lock, LockLost, ManualClock, Registration, Unavailable
from quorate.primitives.backends.session_pool import EXACT_COUNT_MAX, STEPS, SWEEP_MS, round_down
from tests.support.clocks import spin


def live_ttls(memory: InMemoryBackend) -> list[float]:
    return [lease.left_ms / 1000 for lease in memory.store.leases if lease.left_ms]


async def sweep(clock: ManualClock, count: int) -> None:
    for _ in range(count):
        clock.advance(SWEEP_MS / 1000)
        for _ in range(5):
            await asyncio.sleep(0)


@pytest.mark.parametrize("ttl_ms", [100, 119, 999, 1_000, 3_995, 10_000, 14_999, 45_000, 60_000, 3_600_000])
def test_a_rounded_ttl_is_never_longer_and_less_than_a_quarter_shorter(ttl_ms):
    assert 0.75 * ttl_ms <= round_down(ttl_ms / 1000) * 1000 <= ttl_ms


async def test_a_few_constant_ttls_are_kept_exactly():
    memory, ttls = InMemoryBackend(clock=ManualClock()), [0.5, 7, 45, 3600]
    for ttl in ttls * 2:
        await (await Lock("job", on=memory, ttl=ttl).acquire()).release()

    assert ttls == live_ttls(memory)


async def test_a_thousand_locks_with_computed_ttls_share_a_few_leases():
    memory = InMemoryBackend()
    grants = [await Lock(f"job/{number}", on=memory, ttl=99 - number / 12).acquire() for number in range(1_000)]

    assert len(live_ttls(memory)) <= EXACT_COUNT_MAX + len(STEPS)
    assert all(0 < grant.hold.left_ms <= round(grant.wanted.ttl * 1000) for grant in grants)


async def test_idle_leases_are_revoked_except_the_latest_and_those_in_use():
    memory = InMemoryBackend(clock=(clock := ManualClock()))
    held = await Lock("held", on=memory, ttl=20).acquire()
    for ttl in (30, 40, 50):
        await (await Lock("job", on=memory, ttl=ttl).acquire()).release()
    await sweep(clock, 3)

    assert ([20, 50], True) == (live_ttls(memory), held.hold.is_valid)
    await held.release()
    await sweep(clock, 3)
    assert [50] == live_ttls(memory)


async def test_concurrent_callers_share_one_failed_attempt_and_the_next_caller_tries_again(monkeypatch):
    memory, attempts = InMemoryBackend(), []

    async def unavailable(*, ttl):
        attempts.append(ttl)
        await asyncio.sleep(0)
        raise Unavailable("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(memory.store, "lease", unavailable)
        errors = await asyncio.gather(*(Lock("job", on=memory).acquire() for _ in range(100)), return_exceptions=True)

    assert ([10], {Unavailable}) == (attempts, set(map(type, errors)))
    assert (await Lock("job", on=memory).acquire()).token


async def test_a_lease_that_has_expired_under_blocking_code_is_not_used_for_the_next_lock(monkeypatch):
    memory = InMemoryBackend()
    await (await Lock("job", on=memory).acquire()).release()
    now_ms = memory.store.timing.now_ms
    monkeypatch.setattr(memory.store.timing, "now_ms", lambda: now_ms() + 11_000)

    assert (await Lock("job", on=memory).acquire()).hold.is_valid


def backend_with_late_grants(count: int) -> InMemoryBackend:
    """Returns a backend whose first leases exist in the store but arrive after their TTL, as they do after an outage."""
    memory = InMemoryBackend(clock=ManualClock())
    grant = memory.store.lease

    async def grant_late(*, ttl: float):
        lease = await grant(ttl=ttl)
        if len(memory.store.leases) <= count:
            lease.lost.set()
        return lease

    memory.store.lease = grant_late
    return memory


async def test_a_lease_that_arrives_after_its_ttl_is_replaced():
    async with Lock("job", on=backend_with_late_grants(1)) as grant:
        assert grant.token


async def test_a_block_does_not_run_on_a_lease_that_was_lost_before_it_arrived():
    with pytest.raises(LockLost):
        async with Lock("job", on=backend_with_late_grants(2)):
            pytest.fail("the block ran without the lock")


async def test_a_registration_leaves_a_lease_that_was_lost_before_it_arrived():
    memory = backend_with_late_grants(2)
    async with Registration("billing", address="127.0.0.1:1", on=memory):
        await spin()
        assert [10] == live_ttls(memory)
