"""The contract of every lock backend. Subclass BackendContract and provide a `world` fixture."""

import asyncio
import gc
import time
import uuid
import weakref
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Protocol

import pytest

from quorate import BadRequest, Busy, Election, LeaderTerm, Lock, LockLost, OncePerPeriod, Semaphore, Skipped
from quorate.primitives.backends.interface import Backend, LockHandle, LockRequest
from tests.support.waiting import PATIENCE_S, doubling, until

SHORT_S = 0.5
"""A ttl that tests wait for. A lease that short can rightly expire on a slow machine, so a test that needs it to live doubles it."""
LONG_S = 300.0
"""A ttl that outlasts every test, so that a waiter that depends on an expiry or a renewal never acquires the lock."""
BLOCKED_S = 0.2
"""A ttl for which tests block the event loop."""
CENTURY = "5200w"
"""A period that does not end during a test."""
TURN_COUNT_MAX = 2_000
"""After this many turns of the event loop a contender has usually joined the queue."""


class World(Protocol):
    """A service that keeps locks, and processes that use it."""

    async def backend(self) -> Backend:
        """Returns a backend that acts as a separate process. The world closes it."""

    def cut_off(self, backend: Backend) -> AbstractContextManager[None]:
        """Silently blocks all traffic between the backend and the service for the duration of the block."""


@pytest.fixture
def name() -> str:
    return f"ä/{uuid.uuid4().hex}"


def lock(name: str, *, timeout: float | None = None, ttl: float = LONG_S) -> LockRequest:
    return LockRequest("lock", name, ttl, timeout)


async def start_waiter(backend: Backend, wanted: LockRequest) -> asyncio.Task[LockHandle]:
    """Starts a waiter and returns once it is visible in the queue."""
    before = {contender.token for contender in await backend.contenders(wanted.kind, wanted.name)}
    waiting = asyncio.create_task(backend.acquire(wanted))

    async def is_there() -> bool:
        return waiting.done() or any(contender.token not in before for contender in await backend.contenders(wanted.kind, wanted.name))

    await until(is_there)
    return waiting


@asynccontextmanager
async def leading(name: str, *, on: Backend, ttl: float) -> AsyncIterator[None]:
    """A block that begins once its candidate has won."""
    has_won = asyncio.Event()

    async def lead(term: LeaderTerm) -> None:
        has_won.set()

    async with Election(name, on=on, ttl=ttl).leading(lead):
        await has_won.wait()
        yield


async def tokens(backend: Backend, kind: str, name: str) -> list[int]:
    return [contender.token for contender in await backend.contenders(kind, name)]


def tasks(loop: asyncio.AbstractEventLoop | None = None) -> set[asyncio.Task[object]]:
    """Returns the backends' tasks, which wait, renew or clean up."""
    return {task for task in asyncio.all_tasks(loop) if "primitives/backends" in task.get_coro().cr_code.co_filename}


class BackendContract:
    async def test_a_lock_is_granted_exclusively_in_fifo_order_with_increasing_tokens(self, world: World, name: str) -> None:
        backends = [await world.backend() for _ in range(3)]
        holds = [await backends[0].acquire(lock(name))]
        waiting = [await start_waiter(backends[number % 3], lock(name)) for number in range(6)]
        for number, each in enumerate(waiting):
            assert not any(later.done() for later in waiting[number:])
            await holds[-1].release()
            holds.append(await asyncio.wait_for(each, PATIENCE_S))
        await holds[-1].release()

        assert all(earlier.token < later.token for earlier, later in pairwise(holds))

    async def test_other_clients_see_the_holder_and_the_waiters(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        hold = await backend.acquire(lock(name))
        waiting = await start_waiter(other, lock(name))
        await hold.proclaim("at home")
        seen = await other.contenders("lock", name)
        await hold.release()
        await (await waiting).release()

        assert [hold.token, waiting.result().token] == [contender.token for contender in seen]
        assert ["at home", ""] == [contender.note for contender in seen]
        assert all("pid" in contender.who and contender.asked_ms for contender in seen)
        assert [] == list(await backend.contenders("lock", name))

    async def test_a_waiting_task_without_a_reference_survives_a_garbage_collection(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        hold = await backend.acquire(lock(name))
        waiting = weakref.ref(await start_waiter(other, lock(name)))
        await other.contenders("lock", name)  # the waiter's own requests are answered by now
        gc.collect()

        task = waiting()
        assert task is not None
        await hold.release()
        await (await task).release()

    async def test_a_waiter_that_times_out_leaves_the_queue(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        hold = await backend.acquire(lock(name))
        for timeout in doubling(0.1, "the waiter is queued and its error names the holder"):
            # The time can run out before the queue has been listed, or before its holder has been read.
            with pytest.raises(Busy, match=r"pid|without a response|is held$") as refused:
                await other.acquire(lock(name, timeout=timeout))
            if "pid" in refused.value.message:
                break

        async def has_gone() -> bool:
            return [hold.token] == [contender.token for contender in await backend.contenders("lock", name)]

        await until(has_gone)
        await hold.release()
        await (await other.acquire(lock(name, timeout=0))).release()

    async def test_a_zero_timeout_acquires_at_once_or_fails_without_queueing(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        hold = await backend.acquire(lock(name, timeout=0))
        with pytest.raises(Busy, match="pid"):
            await other.acquire(lock(name, timeout=0))

        assert [hold.token] == [contender.token for contender in await backend.contenders("lock", name)]
        await hold.release()

    @pytest.mark.parametrize("is_held", [False, True])
    async def test_cancellation_anywhere_leaves_neither_a_contender_nor_a_task(self, world: World, name: str, is_held: bool) -> None:
        backend = await world.backend()
        await (await backend.acquire(lock(name))).release()
        before = tasks()
        hold = await backend.acquire(lock(name)) if is_held else None

        async def acquires_within(turn_count: int) -> bool:
            entering = asyncio.create_task(backend.acquire(lock(name)))
            for _ in range(turn_count):
                await asyncio.sleep(0)
            entering.cancel()
            await asyncio.wait([entering])
            if not entering.cancelled():
                await entering.result().release()
            return not entering.cancelled()

        turn_count = 0
        async with asyncio.timeout(PATIENCE_S):
            # A free lock is tried until it is acquired, however many turns of the event loop the server needs.
            while not (has_acquired := await acquires_within(turn_count)) and not (is_held and turn_count > TURN_COUNT_MAX):
                turn_count += 1 + turn_count // 4
        assert is_held != has_acquired

        async def have_gone() -> bool:
            return len(await backend.contenders("lock", name)) == is_held

        async def have_ended() -> bool:
            return tasks() <= before

        await until(have_gone)
        if hold is not None:
            (await start_waiter(backend, lock(name))).cancel()  # The latest point of cancellation is in the queue.
            await until(have_gone)
            await hold.release()
        await until(have_ended)

    async def test_a_cancelled_release_still_releases_the_lock(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        for turns in range(1, 20):
            hold = await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)
            releasing = asyncio.create_task(hold.release())
            for _ in range(turns):
                await asyncio.sleep(0)
            releasing.cancel()
            await asyncio.wait([releasing])
        await (await asyncio.wait_for(other.acquire(lock(name)), PATIENCE_S)).release()

    async def test_a_repeated_release_does_not_affect_the_next_holder(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        first = await backend.acquire(lock(name))
        await first.release()
        second = await backend.acquire(lock(name))
        await first.release()
        with pytest.raises(Busy):
            await other.acquire(lock(name, timeout=0))
        await second.release()

    async def test_a_lock_outlives_its_ttl_while_its_holder_lives(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        for ttl in doubling(SHORT_S, "the lock is renewed"):
            with suppress(LockLost):
                hold = await backend.acquire(lock(name, ttl=ttl))
                with suppress(Busy):
                    following = await other.acquire(lock(name, timeout=1.5 * ttl))
                    assert not hold.is_valid
                    await following.release()
                is_kept = hold.is_valid
                await hold.release()
                if is_kept:
                    break

    async def test_a_disconnected_holder_becomes_invalid_before_the_next_one_acquires(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        for ttl in doubling(SHORT_S, "a lease lives while its holder is connected"):
            with suppress(LockLost):
                key = f"{name}-{ttl}"  # An attempt that is given up may leave its lock held.
                hold = await backend.acquire(lock(key, ttl=ttl))
                with world.cut_off(backend):
                    following = await asyncio.wait_for(other.acquire(lock(key)), PATIENCE_S)

                    assert not hold.is_valid
                    assert following.token > hold.token
                    await asyncio.wait_for(hold.lost.wait(), PATIENCE_S)

                await hold.release()
                with pytest.raises(Busy):
                    await backend.acquire(lock(key, timeout=0, ttl=ttl))
                await following.release()
                again = await asyncio.wait_for(backend.acquire(lock(key, ttl=ttl)), PATIENCE_S)
                assert again.token > following.token
                is_valid = again.is_valid
                await again.release()
                if is_valid:
                    break

    async def test_a_disconnected_waiter_gets_lock_lost_and_leaves_the_queue(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        hold = await backend.acquire(lock(name))
        waiting = await start_waiter(other, lock(name, ttl=SHORT_S))
        with world.cut_off(other), pytest.raises(LockLost):
            await asyncio.wait_for(waiting, PATIENCE_S)
        await hold.release()
        await (await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)).release()

    async def test_a_block_is_cancelled_when_its_lock_is_lost(self, world: World, name: str) -> None:
        backend = await world.backend()
        grant = None
        for ttl in doubling(SHORT_S, "the block is entered"):
            with ExitStack() as faults, pytest.raises(LockLost):
                async with Lock(name, on=backend, ttl=ttl) as grant:
                    faults.enter_context(world.cut_off(backend))
                    await asyncio.wait_for(asyncio.Event().wait(), PATIENCE_S)
            if grant is not None:
                break

        with pytest.raises(LockLost):
            _ = grant.token

    @pytest.mark.parametrize("block", [Lock, partial(Semaphore, permits=2), leading], ids=["lock", "semaphore", "election"])
    async def test_blocking_code_that_outlasts_the_ttl_does_not_end_as_a_success(self, world: World, name: str, block) -> None:
        backend, has_blocked = await world.backend(), False
        for ttl in doubling(BLOCKED_S, "the block is entered"):
            with pytest.raises(LockLost):
                async with block(f"{name}-{ttl}", on=backend, ttl=ttl):
                    time.sleep(ttl)  # noqa: ASYNC251
                    has_blocked = True
            if has_blocked:
                break

        await asyncio.sleep(0)
        assert not asyncio.current_task().cancelling()

    async def test_a_semaphore_admits_as_many_holders_as_it_has_permits(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        wanted = LockRequest("semaphore", name, LONG_S, None, permits=3)
        holds = [await asyncio.wait_for(each.acquire(wanted), PATIENCE_S) for each in (backend, other, backend)]
        waiting = [await start_waiter(other, wanted), await start_waiter(backend, wanted)]
        await (await backend.acquire(lock(name, timeout=0))).release()  # a lock is independent of the semaphore of the same name
        assert not any(each.done() for each in waiting)
        await holds.pop(1).release()
        holds.append(await asyncio.wait_for(waiting[0], PATIENCE_S))
        assert not waiting[1].done()
        await holds.pop(0).release()
        holds.append(await asyncio.wait_for(waiting[1], PATIENCE_S))
        with pytest.raises(Busy):
            await backend.acquire(LockRequest("semaphore", name, LONG_S, 0, permits=3))
        for hold in holds:
            await hold.release()

    async def test_a_disconnected_leader_is_replaced(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        terms: asyncio.Queue[LeaderTerm] = asyncio.Queue()

        async def lead(term: LeaderTerm) -> None:
            terms.put_nowait(term)
            await asyncio.Event().wait()

        async with Election(name, on=backend, ttl=SHORT_S).leading(lead) as candidacy:
            first = await asyncio.wait_for(terms.get(), PATIENCE_S)
            async with Election(name, on=other, ttl=SHORT_S).leading(lead):
                with world.cut_off(backend):
                    second = await asyncio.wait_for(terms.get(), PATIENCE_S)

                    assert not first.hold.is_valid
                    assert second.hold.token > first.hold.token
            await candidacy.resign()  # The block would raise LeadershipLost if it ended before the lost term has.

    async def test_a_job_record_is_written_by_the_holder_and_read_and_deleted_by_anyone(self, world: World, name: str) -> None:
        backend, other = await world.backend(), await world.backend()
        records, others, similar = backend._job_records(), other._job_records(), f"{name.upper()}.{{*}}%2F "
        assert ({}, False) == (await others.read(name), await others.delete(name))
        for job in name, similar:
            hold = await backend.acquire(lock(job))
            for record in "first", f"ü {job}":
                assert await records.write(job, record, hold)
                assert {job: record} == await others.read(job)
            await hold.release()

        assert {name: f"ü {name}", similar: f"ü {similar}"}.items() <= (await others.read(None)).items()
        assert [True, False] == [await others.delete(name), await others.delete(name)]
        assert {similar} == {name, similar} & (await records.read(None)).keys()
        assert await others.delete(similar)

    async def test_a_job_record_that_is_deleted_during_a_run_can_be_written_again(self, world: World, name: str) -> None:
        backend = await world.backend()
        records, hold = backend._job_records(), await backend.acquire(lock(name))
        assert await records.write(name, "started", hold)
        assert await records.delete(name)
        assert {} == await records.read(name)
        assert await records.write(name, "succeeded", hold)
        await hold.release()

        assert {name: "succeeded"} == await records.read(name)
        assert await records.delete(name)

    @pytest.mark.parametrize("is_forced", [False, True])
    async def test_a_former_holder_cannot_write_a_job_record(self, world: World, name: str, is_forced: bool) -> None:
        backend, other = await world.backend(), await world.backend()
        records, former = backend._job_records(), await backend.acquire(lock(name))
        await (other._force_release("lock", name, former.token) if is_forced else former.release())
        assert (False, {}) == (await records.write(name, "former", former), await records.read(name))
        hold = await other.acquire(lock(name))
        assert await other._job_records().write(name, "current", hold)

        assert (False, {name: "current"}) == (await records.write(name, "former", former), await records.read(name))
        await former.release()
        await hold.release()
        assert await records.delete(name)

    async def test_a_job_runs_until_it_has_succeeded_once_in_its_period(self, world: World, name: str) -> None:
        job, elsewhere = [OncePerPeriod(name, period=CENTURY, timezone="UTC", on=await world.backend(), ttl=LONG_S) for _ in range(2)]

        async def work(*, fails: bool = False) -> object:
            if fails:
                raise ValueError("the job failed")
            return [(await elsewhere.last_run()).state, (await elsewhere(work)()).reason]

        with pytest.raises(ValueError, match="the job failed"):
            await elsewhere(work)(fails=True)
        assert "failed" == (await job.last_run()).state
        assert ["started", "busy"] == await job(work)()
        skipped = await elsewhere(work)()
        assert (Skipped, "done") == (type(skipped), skipped.reason)
        with pytest.raises(BadRequest, match="arguments that differ"):
            await job(work)(fails=True)
        assert await elsewhere.reset()
        assert ["started", "busy"] == await job(work)()
        assert await job.reset()

    async def test_a_semaphore_refuses_other_permits_while_it_is_in_use(self, world: World, name: str) -> None:
        backend = await world.backend()
        one, two = (LockRequest("semaphore", name, LONG_S, None, permits=permits) for permits in (1, 2))
        hold = await backend.acquire(one)
        with pytest.raises(BadRequest, match=r"permits=1 by .*, got permits=2"):
            await backend.acquire(two)
        await hold.release()

        await (await backend.acquire(one)).release()  # The refused contender has left the queue.
        await (await backend.acquire(two)).release()

    async def test_an_operator_lists_the_contenders_of_every_kind(self, world: World, name: str) -> None:
        backend, operator = await world.backend(), await world.backend()
        backend._task_prefix, odd = "inherited", f"{name}.{{*}}%2F:"
        await (await backend.acquire(lock(f"{name}/released"))).release()
        wanted = [lock(name), LockRequest("semaphore", name, LONG_S, None, permits=2), LockRequest("election", odd, LONG_S, None)]
        holds = [await backend.acquire(each) for each in wanted]
        waiting = await start_waiter(backend, lock(name))
        listed = {key: queue for key, queue in (await operator._all_contenders(100_000)).items() if name in key[1]}
        for hold in holds:
            await hold.release()
        await (await waiting).release()

        assert {
            ("lock", name): [holds[0].token, waiting.result().token],
            ("semaphore", name): [holds[1].token],
            ("election", odd): [holds[2].token],
        } == {key: [each.token for each in queue] for key, queue in listed.items()}
        [holder] = listed["semaphore", name]
        assert (2, f"inherited/{asyncio.current_task().get_name()}") == (holder.permits, holder.task)

    @pytest.mark.parametrize("permits", [1, 2])
    async def test_a_force_release_removes_one_holder_and_admits_the_next_waiter(self, world: World, name: str, permits: int) -> None:
        backend, other = await world.backend(), await world.backend()
        wanted = LockRequest("semaphore", name, LONG_S, None, permits=permits)
        kept, removed = [await backend.acquire(wanted) for _ in range(permits)], []
        for waiting in [await start_waiter(other, wanted) for _ in range(3)]:  # The first may look again because it has just subscribed.
            removed.append(kept.pop())
            await other._force_release("semaphore", name, removed[-1].token)
            kept.append(await asyncio.wait_for(waiting, PATIENCE_S))
        await other._force_release("semaphore", name, removed[-1].token)
        await other._force_release("lock", name, kept[0].token)

        assert [hold.token for hold in kept] == await tokens(other, "semaphore", name)
        for hold in removed + kept:
            await hold.release()

    @pytest.mark.full
    async def test_a_holder_notices_a_force_release(self, world: World, name: str) -> None:
        backend, operator = await world.backend(), await world.backend()
        for ttl in doubling(4 * SHORT_S, "the holder notices the force-release before its lease expires"):
            with suppress(LockLost):
                hold = await backend.acquire(lock(name, ttl=ttl))
                await operator._force_release("lock", name, hold.token)
                await asyncio.wait_for(hold.lost.wait(), PATIENCE_S)
                assert (False, 0) == (hold.is_valid, hold._left_ms)
                if "not renewed" not in hold.loss_reason:
                    break

    async def test_the_time_left_is_within_the_ttl_and_is_zero_after_a_loss(self, world: World, name: str) -> None:
        hold = await (await world.backend()).acquire(lock(name))

        assert 0 < hold._left_ms <= LONG_S * 1000
        assert 0 < hold._assured_s(LONG_S) <= LONG_S
        await hold.release()
        hold.lose("was lost")
        assert 0 == hold._left_ms
