"""One process at a time leads, is notified when it no longer does, and leads again."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from quorate import BadRequest, Contender, Election, InMemoryBackend, LeadershipEnded, LeadershipStarted, LeaderTerm, ManualClock
from quorate.errors import Unavailable
from tests.support.waiting import until


class Worker:
    """A candidate that leads until it is stopped."""

    def __init__(self) -> None:
        self.terms: list[LeaderTerm] = []
        self.cancelled_count = 0
        self.changed = asyncio.Event()

    async def lead(self, term: LeaderTerm) -> None:
        self.terms.append(term)
        self.changed.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled_count += 1

    async def leads_again(self) -> LeaderTerm:
        await self.changed.wait()
        self.changed.clear()
        return self.terms[-1]


@pytest.fixture
def memory() -> InMemoryBackend:
    return InMemoryBackend(clock=ManualClock())


async def test_the_next_candidate_leads_when_the_leader_leaves(memory: InMemoryBackend) -> None:
    first, second = Worker(), Worker()
    async with Election("scheduler", on=memory).leading(first.lead):
        token = (await first.leads_again()).token
        waiting = Election("scheduler", on=memory).leading(second.lead)
        await waiting.__aenter__()
        await until_contenders(memory, 2)
        assert [] == second.terms
    later = (await second.leads_again()).token
    await waiting.__aexit__(None, None, None)

    assert later > token
    assert (1, 1) == (first.cancelled_count, second.cancelled_count)
    assert [] == await memory.contenders("election", "scheduler")


async def test_the_leader_function_is_cancelled_on_loss_and_called_again_on_reelection(memory: InMemoryBackend) -> None:
    worker = Worker()
    async with Election("scheduler", on=memory).leading(worker.lead):
        before = await worker.leads_again()
        memory.expire_leases()
        after = await worker.leads_again()

        assert 1 == worker.cancelled_count
        assert after.token > before.hold.token
        assert not before.hold.is_valid


async def test_with_on_error_raise_an_exception_in_the_leader_function_ends_the_block(memory: InMemoryBackend) -> None:
    async def fail(term: LeaderTerm) -> None:
        raise ValueError("no jobs")

    with pytest.raises(ValueError, match="no jobs"):
        async with Election("scheduler", on=memory).leading(fail, on_error="raise"):
            await asyncio.Event().wait()

    assert [] == await memory.contenders("election", "scheduler")
    task = asyncio.current_task()
    assert task is not None and 0 == task.cancelling()


async def test_a_failure_of_the_leader_function_during_exit_is_raised(memory: InMemoryBackend) -> None:
    began = asyncio.Event()

    async def fail(term: LeaderTerm) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("cannot clean up")

    with pytest.raises(ValueError, match="cannot clean up"):
        async with Election("scheduler", on=memory).leading(fail, on_error="raise"):
            await began.wait()


async def test_a_failure_in_the_same_loop_iteration_as_the_exit_is_raised(memory: InMemoryBackend) -> None:
    began = asyncio.Event()

    async def fail(term: LeaderTerm) -> None:
        began.set()
        raise ValueError("no jobs")

    with pytest.raises(ValueError, match="no jobs"):
        async with Election("scheduler", on=memory).leading(fail, on_error="raise"):
            await began.wait()


async def test_an_invalid_name_ends_the_block(memory: InMemoryBackend) -> None:
    with pytest.raises(BadRequest, match="name"):
        async with Election("", on=memory).leading(Worker().lead):
            await asyncio.Event().wait()


async def test_a_token_that_is_refused_after_a_sleep_is_a_loss_and_not_a_failure(memory: InMemoryBackend) -> None:
    tokens = []

    async def write(term: LeaderTerm) -> None:
        tokens.append(term.token)
        if len(tokens) == 1:
            memory.expire_leases()
            _ = term.token

    async with Election("scheduler", on=memory).leading(write):
        await until(lambda: len(tokens) == 2)

    assert tokens[1] > tokens[0]


async def test_leadership_continues_after_the_leader_function_returns(memory: InMemoryBackend) -> None:
    calls = []

    async def start(term: LeaderTerm) -> None:
        calls.append(term.token)

    async with Election("scheduler", on=memory).leading(start):
        await until_contenders(memory, 1)
        for _ in range(20):
            await asyncio.sleep(0)

        assert calls == [contender.token for contender in await memory.contenders("election", "scheduler")]
        memory.expire_leases()
        await until(lambda: len(calls) == 2)


async def test_a_resigned_candidate_lets_another_lead_until_it_resumes(memory: InMemoryBackend) -> None:
    first, second = Worker(), Worker()
    async with Election("scheduler", on=memory).leading(first.lead) as candidacy:
        await first.leads_again()
        async with Election("scheduler", on=memory).leading(second.lead):
            await candidacy.resign()
            assert 1 == first.cancelled_count
            await second.leads_again()
            assert 1 == len(await memory.contenders("election", "scheduler"))
            candidacy.resume()
            candidacy.resume()
            await until_contenders(memory, 2)
        await first.leads_again()

        assert 2 == len(first.terms)
    assert 2 == first.cancelled_count
    assert [] == await memory.contenders("election", "scheduler")


async def test_the_leader_function_may_resign(memory: InMemoryBackend) -> None:
    ended = asyncio.Event()

    async def lead_once(term: LeaderTerm) -> None:
        try:
            await candidacy.resign()
        finally:
            ended.set()

    async with Election("scheduler", on=memory).leading(lead_once) as candidacy:
        await ended.wait()
        await until_contenders(memory, 0)


async def test_observers_see_each_leader_and_what_it_proclaims(memory: InMemoryBackend) -> None:
    worker = Worker()
    election = Election("scheduler", on=memory)
    leaders = election.observe()

    assert await anext(leaders) is None
    async with election.leading(worker.lead):
        term = await worker.leads_again()
        elected = await seen(leaders)
        await term.proclaim("10.0.0.7:8080")
        proclaimed = await seen(leaders)

        assert (term.token, "") == (elected.token, elected.note)
        assert (term.token, "10.0.0.7:8080") == (proclaimed.token, proclaimed.note)
        assert elected.who == proclaimed.who != ""
        with pytest.raises(BadRequest, match="characters"):
            await term.proclaim("x" * 1_001)
    assert await anext(leaders) is None


async def test_no_end_event_is_emitted_without_its_start_event(memory: InMemoryBackend) -> None:
    worker = Worker()
    election = Election("scheduler", on=memory)
    async with election.leading(worker.lead):
        first = await worker.leads_again()
        events = election.events()  # begins while it leads
        reported = [await anext(events)]
        memory.expire_leases()
        second = await worker.leads_again()
        reported += [await anext(events), await anext(events)]
    reported.append(await anext(events))

    match reported:
        case [LeadershipStarted(_, a), LeadershipEnded(_, b, lost), LeadershipStarted(_, c), LeadershipEnded(_, d, "")]:
            assert (first.hold.token,) * 2 + (second.hold.token,) * 2 == (a, b, c, d)
            assert "is no longer valid" in lost
        case _:
            pytest.fail(f"{reported}")


async def seen(leaders: AsyncIterator[Contender | None]) -> Contender:
    leader = await anext(leaders)
    assert leader is not None
    return leader


async def until_contenders(memory: InMemoryBackend, count: int) -> None:
    async def are_there() -> bool:
        return len(await memory.contenders("election", "scheduler")) == count

    await until(are_there, f"{count} contenders")


async def test_a_leader_function_that_catches_its_cancellation_gives_up_the_leadership(memory: InMemoryBackend) -> None:
    worker = Worker()

    async def lead(term: LeaderTerm) -> None:
        with suppress(asyncio.CancelledError):
            await worker.lead(term)

    async with Election("scheduler", on=memory).leading(lead) as candidacy:
        await worker.leads_again()
        await asyncio.wait_for(candidacy.resign(), 60)
        candidacy.resume()
        await worker.leads_again()
    assert [] == await memory.contenders("election", "scheduler")


async def test_a_leader_whose_task_group_has_failed_is_reelected_after_a_loss(memory: InMemoryBackend) -> None:
    worker = Worker()

    async def fail() -> None:
        raise ValueError

    async def lead(term: LeaderTerm) -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        await worker.lead(term)

    async with asyncio.timeout(60), Election("scheduler", on=memory).leading(lead):
        await worker.leads_again()
        memory.expire_leases()
        await worker.leads_again()


async def test_no_campaign_outlives_the_block(memory: InMemoryBackend) -> None:
    worker = Worker()

    async def lead(term: LeaderTerm) -> None:
        try:
            await worker.lead(term)
        finally:
            candidacy.resume()
            await worker.lead(term)

    async with Election("scheduler", on=memory).leading(lead) as candidacy:
        await worker.leads_again()
        resigning = asyncio.create_task(candidacy.resign())
        await worker.leads_again()
    assert 2 == worker.cancelled_count
    await resigning
    tasks = asyncio.all_tasks()
    candidacy.resume()
    assert tasks == asyncio.all_tasks()


async def test_an_observer_outlasts_an_outage(memory: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = [2, 1, 1]

    async def observe_first(kind: str, name: str) -> AsyncIterator[Contender]:
        yield Contender("web", tokens.pop())
        raise Unavailable("outage")

    monkeypatch.setattr(memory, "observe_first", observe_first)
    leaders = Election("scheduler", on=memory).observe()
    assert [Contender("web", 1), Contender("web", 2)] == [await anext(leaders), await anext(leaders)]


async def test_a_leader_that_has_released_its_term_can_resume(memory: InMemoryBackend) -> None:
    worker = Worker()
    async with asyncio.timeout(60), Election("scheduler", on=memory).leading(worker.lead) as candidacy:
        await (await worker.leads_again()).release()
        candidacy.resume()
        await worker.leads_again()


async def test_a_candidacy_does_not_raise_the_failure_of_an_earlier_block(memory: InMemoryBackend) -> None:
    async def lead(term: LeaderTerm) -> None:
        raise ValueError

    candidacy = Election("scheduler", on=memory).leading(lead, on_error="raise")
    with pytest.raises(ValueError):
        async with candidacy:
            await asyncio.Event().wait()
    async with candidacy:
        pass
