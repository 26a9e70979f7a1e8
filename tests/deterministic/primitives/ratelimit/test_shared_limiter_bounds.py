"""At each of its bounds, a DistributedRateLimiter refuses requests. It neither forgets usage nor mistakes the bound for an outage."""

import asyncio
from collections.abc import Coroutine, Iterator

import pytest

from quorate import DistributedRateLimiter, InMemoryBackend, ManualClock, Overloaded, Unavailable, Uncertain
from quorate.cluster.kv import keyvalue
from quorate.cluster.kv_api.results import LimitReached
from quorate.cluster.replica.request_handling import RequestHandler
from quorate.primitives.ratelimit import outages, owner, quota, uses
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.loop import Process
from tests.support.clocks import spin


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with quiet_cluster(1) as cluster:
        yield cluster


def finish(cluster: SimulatedCluster, process: Process, work: Coroutine) -> object:
    task = process.spawn(work)
    assert cluster.run_until(task.done, 600 * SECOND)
    return task.result()


async def allowed(limiter: DistributedRateLimiter, *keys: str) -> list[bool]:
    return [(await limiter.take(key)).allowed for key in keys]


def test_processes_that_start_during_an_outage_do_not_multiply_a_strict_limit(cluster: SimulatedCluster) -> None:
    limiters, names = {}, ("p1", "p2", "p3")
    links = [pair for name in names for host in cluster.hosts for pair in ((name, host), (host, name))]
    for name in names:
        client, process = cluster.client(name)
        limiters[process] = DistributedRateLimiter("login", rate="2/h", on=client, mode="strict")

    def admitted_count() -> int:
        return sum(sum(finish(cluster, process, allowed(limiter, "ada", "ada"))) for process, limiter in limiters.items())

    cluster.cut(links)
    assert 0 == admitted_count()
    cluster.restore(links)
    cluster.run_for(30 * SECOND)
    assert 2 == admitted_count()


async def test_more_uses_than_fit_on_one_lease_are_all_counted_and_all_expire() -> None:
    clock = ManualClock()
    memory = InMemoryBackend(clock=clock)
    limiter, other = (DistributedRateLimiter("login", rate="500/h", on=memory, mode="strict") for _ in range(2))
    users = [f"user/{number}" for number in range(21)]

    assert all([(await limiter.take(user, cost=500)).allowed for user in users])
    assert not limiter._is_disconnected
    assert not any(await allowed(other, *users))
    await spin()
    clock.advance(3_600)
    await spin()
    assert 0 == (await memory.store.range(prefix="_quorate/limit/login\0use/")).total


@pytest.mark.exhaustive(keep=1)
@pytest.mark.full
@pytest.mark.parametrize("mode", ["local", "quota", "strict"])
async def test_120_000_users_are_admitted_and_none_is_forgotten(mode: str) -> None:
    limiter = DistributedRateLimiter("login", rate="10/h", on=InMemoryBackend(clock=ManualClock()), mode=mode)
    assert (await limiter.take("mallory", cost=10)).allowed

    assert all(await allowed(limiter, *(f"user/{number}" for number in range(120_000))))
    assert [False] == await allowed(limiter, "mallory")
    assert not limiter._is_disconnected


@pytest.mark.parametrize("mode", ["quota", "strict"])
async def test_a_cluster_without_room_for_a_lease_is_not_an_outage(mode: str, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(keyvalue, "LEASES_MAX", 0)
    memory = InMemoryBackend(clock=ManualClock())
    limiter = DistributedRateLimiter("login", rate="10/h", on=memory, mode=mode)

    assert [False, False] == await allowed(limiter, "ada", "bob")
    assert not limiter._is_disconnected
    assert 1 == caplog.text.count("no capacity")
    with pytest.raises(LimitReached):
        await DistributedRateLimiter("login", rate="10/h", on=memory, mode=mode, fallback=False).take()


async def test_a_limit_with_too_many_uses_refuses_until_they_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uses, "USES_MAX", 5)
    monkeypatch.setattr(uses, "BATCH_KEYS_MAX", 2)
    clock = ManualClock()
    limiter = DistributedRateLimiter("login", rate="10/h", on=InMemoryBackend(clock=clock), mode="strict")

    assert [True] * 5 + [False] * 2 == await allowed(limiter, *"abcdefg")
    await spin()
    clock.advance(3_600)
    await spin()
    assert [True] == await allowed(limiter, "g")


async def test_quota_that_a_process_has_no_room_for_stays_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "RESERVES_MAX", 2)
    limiter = DistributedRateLimiter("login", rate="100/h", on=InMemoryBackend(clock=ManualClock()), mode="quota")

    assert all(await allowed(limiter, *"a" * 21, *"bc"))  # The 21st request draws one unit in advance.
    assert 2 == len(limiter._quota._reserves)
    assert 78 == sum(await allowed(limiter, *"a" * 100))


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("mode", ["owner", "quota", "strict"])
def test_a_backlog_that_outlasts_the_timeout_is_not_an_outage(mode: str, cluster: SimulatedCluster, monkeypatch) -> None:
    monkeypatch.setattr(outages, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(outages, "PENDING_MAX", 150)
    client, process = cluster.client("p1")
    limiter = DistributedRateLimiter("login", rate="10/h", on=client, mode=mode, timeout=0.04)

    async def crowd() -> list[bool]:
        await limiter.take()
        began_ms = client.timing.now_ms()
        decisions = await asyncio.gather(*(limiter.take(str(number)) for number in range(160)))
        assert client.timing.now_ms() - began_ms > 80, "the backlog must outlast the timeout in virtual time"
        return [decision.allowed for decision in decisions]

    assert [True] * 150 + [False] * 10 == finish(cluster, process, crowd())
    assert not limiter._is_disconnected


async def test_a_blocked_event_loop_is_not_an_outage() -> None:
    class LateClock(ManualClock):
        """Runs only the timers that were already set, as an event loop does after it was blocked."""

        def jump(self, seconds: float) -> None:
            self._now_ns += round(seconds * 1e9)
            timers, self._timers = self._timers, []
            for _, _, timer in timers:
                timer.callback()

    clock = LateClock()
    asyncio.get_running_loop().call_soon(clock.jump, 60)
    await outages.OutageMonitor(clock, 1, []).attempt(spin)


async def test_a_backlog_learns_of_an_outage_after_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "IN_FLIGHT_MAX", 2)
    clock = ManualClock()
    silent = outages.OutageMonitor(clock, 1, [])
    attempts = asyncio.gather(*(silent.attempt(asyncio.Event().wait) for _ in range(6)), return_exceptions=True)
    await spin()
    clock.advance(1)
    await spin()

    assert ["no response within 1 s"] * 6 == [str(error) for error in attempts.result()]


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("mode", ["owner", "strict"])
def test_an_overloaded_cluster_is_not_an_outage(mode: str, cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise Overloaded("too much work")

    client, process = cluster.client("p1")
    limiter, without = (DistributedRateLimiter("login", rate="10/h", on=client, mode=mode, fallback=each) for each in (True, False))
    assert [True] == finish(cluster, process, allowed(limiter, "ada"))
    monkeypatch.setattr(RequestHandler, "propose_for" if mode == "strict" else "read_for", refuse)

    async def refused() -> None:
        assert [False] == await allowed(limiter, "ada")
        with pytest.raises(Overloaded, match="too much work"):
            await without.take("ada")

    finish(cluster, process, refused())
    assert not limiter._is_disconnected


@pytest.mark.parametrize("bound", ["KEYS_MAX", "LIMITS_MAX"])
def test_a_full_leader_refuses_new_keys_until_others_expire(bound: str, cluster: SimulatedCluster, monkeypatch) -> None:
    monkeypatch.setattr(owner, bound, 2)
    client, process = cluster.client("p1")
    first, second, third = (DistributedRateLimiter(name, rate="2/s", on=client, mode="owner") for name in "abc")

    async def use() -> None:
        assert [True, True] == [*await allowed(first, "\udcff"), *await allowed(second, "x" * 10_000)]
        assert [False] == await allowed(third, "ada")
        assert [True, False] == await allowed(first, "\udcff", "\udcff")
        await asyncio.sleep(3)
        assert [True] == await allowed(third, "ada")

    finish(cluster, process, use())
    assert not third._is_disconnected


async def test_local_mode_accepts_a_number_as_a_key() -> None:
    limiter = DistributedRateLimiter("login", rate="1/h", on=InMemoryBackend(clock=ManualClock()), mode="local")

    assert [True, False, True] == await allowed(limiter, 7, 7, 8)


async def test_a_backlog_is_refused_after_30_s_although_the_cluster_keeps_answering(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "IN_FLIGHT_MAX", 2)
    clock = ManualClock()
    busy = outages.OutageMonitor(clock, 1, [])
    attempts = asyncio.gather(*(busy.attempt(asyncio.Event().wait) for _ in range(6)), return_exceptions=True)
    for _ in range(60):
        await spin()
        assert not attempts.done()
        clock.advance(0.25)
        await busy.track(asyncio.sleep(0))
        clock.advance(0.25)
    await spin()

    assert [Overloaded] * 6 == [type(error) for error in attempts.result()]


async def test_a_client_timeout_without_a_fallback_raises_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    async def time_out(*args: object, **options: object) -> None:
        raise Uncertain("timed out")

    memory = InMemoryBackend(clock=ManualClock())
    monkeypatch.setattr(memory.store, "transaction", time_out)
    with pytest.raises(Unavailable, match="timed out"):
        await DistributedRateLimiter("login", rate="10/h", on=memory, mode="strict", fallback=False).take()
