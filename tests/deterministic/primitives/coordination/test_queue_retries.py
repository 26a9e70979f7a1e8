"""Delayed jobs, retries with backoff, dead letters and lost jobs, on a clock that the test drives."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorate import BadRequest, Busy, InMemoryBackend, Job, JobLost, ManualClock, Queue, QueueStats, TooLarge, Unavailable, Uncertain
from quorate.cluster.kv_api import limits
from quorate.primitives.backends.interface import LockRequest
from quorate.primitives.backends.keys import sessions
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.memory import MemoryLease
from quorate.primitives.coordination import turns
from quorate.primitives.coordination.queue import JOB_BYTES_MAX
from quorate.primitives.coordination.queue.worker import POLLING_SUFFIX
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.support.clocks import spin
from tests.support.primitives.jobs import fail, take_all


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def memory(clock: ManualClock) -> InMemoryBackend:
    memory = InMemoryBackend(clock=clock)
    memory.store.rng.seed(1)
    return memory


async def bury(memory: InMemoryBackend, *values: str | bytes) -> Queue:
    queue = Queue("mail", on=memory, max_attempts=1)
    for value in values:
        await queue.put(value)
        await fail(await queue.get())
    return queue


async def test_delayed_jobs_become_due_in_the_order_of_their_times(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory)
    await asyncio.gather(queue.put("c", delay=3 * 86_400), queue.put("a", delay=5), queue.put("b", delay=5), queue.put("now"))
    clock.advance(4.999)

    assert [(b"now", 1)] == await take_all(queue)
    clock.advance(0.001)
    assert [(b"a", 1), (b"b", 1)] == await take_all(queue)
    waiting = asyncio.create_task(queue.get())
    await spin()
    clock.advance(3 * 86_400)
    assert b"c" == (await waiting).value


async def test_delayed_jobs_count_towards_the_size_and_dead_letters_do_not(memory: InMemoryBackend) -> None:
    await bury(memory, "dead")
    queue = Queue("mail", on=memory, maxsize=2)
    await queue.put("retried")
    await fail(await queue.get())
    await queue.put("delayed", delay=60)

    assert (2, QueueStats(waiting=0, running=0, delayed=2, dead=1)) == (await queue.size(), await queue.stats())
    with pytest.raises(Busy, match="is full"):
        await queue.put("more", timeout=0)


async def test_the_backoff_doubles_up_to_its_bound(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory, backoff=1, backoff_max=6)
    await queue.put("1")
    for longest_s in (1, 2, 4, 6, 6):
        await fail(await queue.get(timeout=0))
        clock.advance(longest_s / 2 - 0.001)
        assert [] == await take_all(queue)
        clock.advance(longest_s / 2 + 0.001)

    assert [(b"1", 6)] == await take_all(queue)


async def test_jobs_that_fail_together_are_retried_at_different_times(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory)
    for _ in range(20):
        await queue.put("1")
        await fail(await queue.get())
    clock.advance(0.375)

    assert 0 < len(await take_all(queue)) < 20


async def test_retries_that_are_always_due_do_not_starve_other_jobs(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue, seen = Queue("mail", on=memory), []
    for value in ("bad 1", "bad 2", "good"):
        await queue.put(value)
    for _ in range(5):
        job = await queue.get()
        seen.append(job.value)
        await fail(job)
        clock.advance(60)

    assert [b"bad 1", b"bad 2", b"good", b"bad 1", b"bad 2"] == seen


async def test_a_retry_does_not_wait_behind_jobs_that_were_put_later(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")
    first = await queue.get()
    await fail(first)
    await queue.put("2")
    clock.advance(1)
    second = await queue.get()

    assert (b"1", True) == (second.value, second.token > first.token)


async def test_a_cancelled_job_is_requeued_at_once_and_keeps_its_attempts(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory, max_attempts=1)
    await queue.put("1")
    await queue.put("2")

    async def work() -> None:
        async with await queue.get():
            await asyncio.Event().wait()

    for _ in range(2):
        working = asyncio.create_task(work())
        await spin()
        working.cancel()
        await asyncio.wait([working])
        memory.expire_leases()  # As closing the client does.

    assert [(b"1", 3), (b"2", 1)] == await take_all(queue)
    assert 2 == (await memory.store.range(prefix="_quorate/")).total, "only the counts are left"


async def test_a_job_that_is_requeued_inside_its_block_is_not_completed(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")
    async with await queue.get() as job:
        job.requeue()
    await spin()

    assert [(b"1", 2)] == await take_all(queue)


async def test_a_generator_that_is_closed_requeues_its_job(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1")

    async def stream() -> AsyncIterator[Job]:
        async with await queue.get() as job:
            yield job

    await anext(generator := stream())
    await generator.aclose()
    await spin()

    assert [(b"1", 2)] == await take_all(queue)


async def test_a_job_becomes_a_dead_letter_with_its_last_error(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory, max_attempts=2)
    await queue.put("1")
    await fail(await queue.get(), "first")
    clock.advance(7)
    await fail(await queue.get(), "second \udc80")
    [letter] = await queue.dead_letters()

    assert (b"1", 2, "ValueError: second \\udc80", 7_000) == (letter.value, letter.attempts, letter.error, letter.died_ms)
    clock.advance(3_600)
    assert [] == await take_all(queue)


async def test_attempts_whose_worker_crashed_count(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory, max_attempts=2)
    await queue.put("kills its worker")
    await queue.put("2")
    for _ in range(2):
        assert b"kills its worker" == (await queue.get()).value
        memory.expire_leases()

    assert [(b"2", 1)] == await take_all(queue)
    [letter] = await queue.dead_letters()
    assert (2, True) == (letter.attempts, "crashed" in letter.error)


async def test_dead_letters_are_paged_revived_and_dropped(memory: InMemoryBackend) -> None:
    queue = await bury(memory, *map(str, range(150)))
    first = await queue.dead_letters()
    second = await queue.dead_letters(after=first[-1].number, limit=70)

    assert (100, list(range(150))) == (len(first), [int(letter.value) for letter in first + second])
    assert (0, 0) == (await queue.drop([]), await queue.revive([]))
    assert 70 == await queue.drop([1, *(letter.number for letter in first[:70])])
    await queue.put("-1")
    assert 1 == await queue.revive([second[-1].number] * 2)
    assert 79 == await queue.revive()
    assert [(number, 1) for number in (-1, 149, *range(70, 149))] == [(int(value), attempt) for value, attempt in await take_all(queue)]
    assert 2 == await (await bury(memory, "1", "2")).drop()
    assert [] == await queue.dead_letters()


async def test_a_page_of_large_dead_letters_is_complete(memory: InMemoryBackend) -> None:
    queue = await bury(memory, *[bytes(JOB_BYTES_MAX)] * 3)
    letters = await queue.dead_letters()

    assert (3, 3) == (len(letters), await queue.revive(letter.number for letter in letters))


async def test_without_room_for_a_dead_letter_a_job_stays_and_does_not_run(
    memory: InMemoryBackend, clock: ManualClock, monkeypatch
) -> None:
    monkeypatch.setattr("quorate.primitives.coordination.queue.job.DEAD_MAX", 1)
    queue = await bury(memory, "1", "2")
    clock.advance(60)

    assert ([], 1, 1) == (await take_all(queue), await queue.size(), await queue.drop())
    clock.advance(60)
    assert ([], 0) == (await take_all(queue), await queue.size())
    assert [(b"2", 1, "ValueError: no address")] == [(each.value, each.attempts, each.error) for each in await queue.dead_letters()]


async def test_a_block_that_outlasts_its_lease_without_an_await_raises_job_lost(memory: InMemoryBackend) -> None:
    """The cluster has not noticed yet, so the job could still be removed."""
    queue = Queue("mail", on=memory)
    await queue.put("1")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(JobLost):
        async with await queue.get():
            patch.setattr(MemoryLease, "left_ms", 0)
    await spin()

    assert [(b"1", 2)] == await take_all(queue)


def test_a_paused_worker_raises_job_lost_after_another_has_done_the_job() -> None:
    async def work() -> None:
        queue = Queue("mail", on=client, ttl=2)
        await queue.put("1")
        with pytest.raises(JobLost):
            async with await queue.get():
                process.pause()
                await asyncio.sleep(0)

    with quiet_cluster(1) as cluster:
        (client, process), (other, other_process) = cluster.client("paused"), cluster.client("other")
        working = process.spawn(work())
        cluster.run_for(5 * SECOND)
        assert [(b"1", 2)] == cluster.run(other_process.spawn(take_all(Queue("mail", on=other))))
        process.resume()
        cluster.run(working)


async def test_a_due_job_is_given_to_one_of_two_racing_workers(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory)
    await queue.put("1", delay=1)
    clock.advance(1)
    racing = await asyncio.gather(queue.get(timeout=0), queue.get(timeout=0), return_exceptions=True)

    assert [Job, Busy] == [type(each) for each in racing]


def test_a_dead_letter_that_two_operators_revive_becomes_one_job() -> None:
    async def revive_twice() -> tuple[int, int]:
        queue = Queue("mail", on=client, max_attempts=1)
        await queue.put("1")
        await fail(await queue.get())
        return sum(await asyncio.gather(queue.revive(), queue.revive())), await queue.size()

    with quiet_cluster(1) as cluster:
        client, process = cluster.client("operator")

        assert (1, 1) == cluster.run(process.spawn(revive_twice()))


async def test_a_job_cannot_be_entered_again_after_it_has_failed(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory, max_attempts=1)
    await queue.put("1")
    await fail(job := await queue.get())

    with pytest.raises(JobLost, match="has already failed"):
        await job.__aenter__()


async def test_a_get_that_does_not_wait_passes_a_crashed_process_in_its_line(memory: InMemoryBackend, clock: ManualClock) -> None:
    queue = Queue("mail", on=memory)
    await asyncio.gather(queue.put("1"), queue.put("2"))
    await memory.acquire(LockRequest("queue-get", "mail" + POLLING_SUFFIX, 60, None, is_idle=True))
    racing = asyncio.gather(*(queue.get(timeout=0) for _ in range(3)), return_exceptions=True)
    for _ in range(3):
        await spin()
        clock.advance(0.1)
    await spin()

    assert racing.done()
    assert [Job, Job, Busy] == [type(each) for each in racing.result()]
    assert 1 == (await memory.store.range(prefix="_quorate/queue-get/")).total


@pytest.mark.parametrize("round_trip_s", [0.5, 3])
async def test_a_slow_cluster_is_not_mistaken_for_a_crashed_process_in_the_line(memory, clock, monkeypatch, round_trip_s) -> None:
    describe = turns.describe

    async def describe_slowly(*arguments):
        clock.advance(round_trip_s)
        return await describe(*arguments)

    async def work(turn):
        return turn

    monkeypatch.setattr(turns, "describe", describe_slowly)
    head = await memory.acquire(LockRequest("queue-get", "mail", 60, None, is_idle=True))
    waiter = asyncio.create_task(turns.run_in_turn_unless_stalled(memory, "queue-get", "mail", 60, work))
    for _ in range(5):
        await spin()
        clock.advance(round_trip_s)
    await spin()
    await head.release()

    assert await waiter is not None


async def test_a_failover_during_a_check_does_not_prolong_the_wait_for_a_crashed_process(memory, clock, monkeypatch) -> None:
    describe, delays_s = turns.describe, [5]

    async def describe_after_a_failover(*arguments):
        clock.advance(delays_s.pop() if delays_s else 0)
        return await describe(*arguments)

    async def work(turn):
        return turn

    monkeypatch.setattr(turns, "describe", describe_after_a_failover)
    await memory.acquire(LockRequest("queue-get", "mail", 60, None, is_idle=True))
    waiter = asyncio.create_task(turns.run_in_turn_unless_stalled(memory, "queue-get", "mail", 60, work))
    for _ in range(6):
        await spin()
        clock.advance(1)
    await spin()

    assert waiter.done()
    assert waiter.result() is None


async def test_a_client_holds_more_jobs_than_fit_on_one_lease(memory: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LEASE_KEYS_MAX", 8)
    monkeypatch.setattr(sessions, "CROWDED_COUNT", 2)
    queue = Queue("mail", on=memory)
    for _ in range(7):
        await queue.put("1")
        await queue.get()

    assert 7 == (await queue.stats()).running
    await memory.sessions.close()
    assert 7 == (await queue.stats()).waiting


def test_puts_do_not_wait_out_an_outage_one_batch_after_another() -> None:
    async def put_all() -> list[object]:
        return await asyncio.gather(*(Queue("mail", on=client).put("1") for _ in range(500)), return_exceptions=True)

    with quiet_cluster(1) as cluster:
        client, process = cluster.client("producer")
        cluster.cut([("producer", host) for host in cluster.hosts])
        putting = process.spawn(put_all())

        assert cluster.run_until(putting.done, 2 * cluster.settings.timeout_ms * SECOND // 1000)
        assert all(isinstance(each, Unavailable | Uncertain) for each in putting.result())


async def test_a_put_does_not_take_its_position_from_an_earlier_read(memory: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, other = Queue("mail", on=memory), Queue("mail", on=KeyBackend(memory.store))
    read, replied = memory.store.range, asyncio.Event()

    async def slow_read(*args, **kwargs):
        monkeypatch.undo()
        found = await read(*args, **kwargs)
        await replied.wait()
        return found

    monkeypatch.setattr(memory.store, "range", slow_read)
    first = asyncio.create_task(queue.put("first"))
    await spin()
    await asyncio.gather(*(other.put("other") for _ in range(3)))
    last = asyncio.create_task(queue.put("last"))
    await spin()
    replied.set()
    await asyncio.gather(first, last)

    assert (b"last", 1) == (await take_all(queue))[-1]


async def test_a_cancelled_put_leaves_the_line_and_the_next_one_works(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory, maxsize=1)
    await queue.put("1")
    cancelled = asyncio.create_task(queue.put("2"))
    await spin()
    cancelled.cancel()
    await spin()

    assert 0 == (await memory.store.range(prefix="_quorate/queue-put/")).total
    assert [(b"1", 1)] == await take_all(queue)
    await queue.put("3", timeout=0)
    assert [(b"3", 1)] == await take_all(queue)


async def test_a_put_with_a_bad_argument_does_not_fail_the_others(memory: InMemoryBackend) -> None:
    queue = Queue("mail", on=memory)
    bad = [{"id": "x" * 5_000}, {"delay": -1}, {"delay": float("nan")}, {"delay": 1.8e9}, {"timeout": -1}]
    results = await asyncio.gather(*(queue.put("1", **each) for each in bad), queue.put("2"), return_exceptions=True)

    assert [TooLarge, *[BadRequest] * 4, type(None)] == [type(each) for each in results]
    assert [(b"2", 1)] == await take_all(queue)


@pytest.mark.parametrize(("argument", "value"), [("max_attempts", 0), ("backoff", -1), ("backoff_max", float("inf")), ("maxsize", 0)])
def test_an_argument_out_of_range_is_named(argument: str, value: float) -> None:
    with pytest.raises(BadRequest, match=f"{argument} must be"):
        Queue("mail", on=InMemoryBackend(), **{argument: value})
