"""The contract of every ResourceManager: subclass ResourceManagerContract and give it a `world` fixture."""

import asyncio
import os
from itertools import count
from typing import Protocol

import pytest

from quorate.clock import unix_ms
from quorate.errors import BadRequest, QuorateError
from quorate.transactions.model.resources import BranchId, BranchResult, ResourceManager, Work
from tests.support.waiting import PATIENCE_S, doubling, until

COORDINATOR = "c0ffee0000000001"
_numbers = count(os.getpid() << 32)  # test workers share servers, and branch names are global to a server


def new_branch(branch: str = "1") -> BranchId:
    return BranchId(COORDINATOR, f"{unix_ms():012x}{next(_numbers):020x}", branch)


async def waiting(manager: ResourceManager, *branches: BranchId) -> list[BranchId]:
    """Returns those of the given branches that are prepared. The server may also hold branches of other tests."""
    return [branch for branch in await manager.prepared() if branch in branches]


class World(Protocol):
    """One resource that holds a number, and processes that work with it."""

    async def manager(self) -> ResourceManager:
        """Returns a manager that acts as a separate process, opened for COORDINATOR. The world closes it."""

    async def add(self, work: Work, amount: int) -> None:
        """Adds to the number within the branch."""

    async def read(self) -> int:
        """Returns the committed number, which is initially 0."""


class ResourceManagerContract:
    async def test_a_prepared_branch_takes_effect_when_it_is_committed(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()
        before = await world.read()
        finished = await manager.finish(branch, commit=True, details=work.details)

        assert (0, BranchResult.COMMITTED, 5) == (before, finished, await world.read())
        assert [] == await waiting(manager, branch)

    async def test_a_prepared_branch_that_is_rolled_back_leaves_nothing(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()
        finished = await manager.finish(branch, commit=False, details=work.details)

        assert (BranchResult.ROLLED_BACK, 0) == (finished, await world.read())
        assert [] == await waiting(manager, branch)

    @pytest.mark.parametrize("commit", [True, False])
    async def test_any_process_may_apply_a_decision_again(self, world: World, commit: bool) -> None:
        manager, branch = await world.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()
        managers = [manager, manager, await world.manager()]
        finished = [await each.finish(branch, commit=commit, details=work.details) for each in managers]

        assert 3 * [BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK] == finished
        assert (5 if commit else 0) == await world.read()

    async def test_a_prepared_branch_can_be_listed_and_finished_by_another_process(self, world: World) -> None:
        first, second, branch = await world.manager(), await world.manager(), new_branch()
        work = await first.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()

        assert [branch] == await waiting(second, branch)
        assert BranchResult.COMMITTED == await second.finish(branch, commit=True, details=work.details)
        assert 5 == await world.read()

    async def test_two_processes_may_finish_a_branch_at_the_same_time(self, world: World) -> None:
        first, second, branch = await world.manager(), await world.manager(), new_branch()
        work = await first.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()
        finished = await asyncio.gather(*(each.finish(branch, commit=True, details=work.details) for each in (first, second, second)))

        assert ([BranchResult.COMMITTED] * 3, 5) == (finished, await world.read())

    async def test_a_rollback_that_comes_before_the_prepare_makes_it_fail(self, world: World) -> None:
        first, second, branch = await world.manager(), await world.manager(), new_branch()
        work = await first.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        finished = await second.finish(branch, commit=False, details=work.details)
        with pytest.raises(QuorateError) as refusal:
            await work.prepare()

        assert (BranchResult.ROLLED_BACK, True) == (finished, refusal.value.definite)
        assert ([], 0) == (await waiting(first, branch), await world.read())

    async def test_a_rollback_in_the_process_that_still_works_on_the_branch_makes_its_prepare_fail(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        finished = await manager.finish(branch, commit=False, details=work.details)
        with pytest.raises(QuorateError):
            await work.prepare()

        assert (BranchResult.ROLLED_BACK, [], 0) == (finished, await waiting(manager, branch), await world.read())

    async def test_a_rollback_that_comes_before_the_branch_makes_its_prepare_fail(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()
        finished = await manager.finish(branch, commit=False, details={})
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        with pytest.raises(QuorateError):
            await work.prepare()

        assert (BranchResult.ROLLED_BACK, 0) == (finished, await world.read())

    async def test_committing_an_unprepared_branch_is_heuristic(self, world: World) -> None:
        manager = await world.manager()

        assert BranchResult.HEURISTIC == await manager.finish(new_branch(), commit=True, details={})

    async def test_rolling_back_a_committed_branch_is_heuristic(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()
        work = await manager.begin(branch, timeout=PATIENCE_S)
        await world.add(work, 5)
        await work.prepare()
        await manager.finish(branch, commit=True, details=work.details)

        assert BranchResult.HEURISTIC == await manager.finish(branch, commit=False, details=work.details)
        assert 5 == await world.read()

    async def test_an_abandoned_branch_leaves_nothing_and_holds_nothing(self, world: World) -> None:
        manager = await world.manager()
        branches = [new_branch(), new_branch()]
        for branch in branches:
            work = await manager.begin(branch, timeout=PATIENCE_S)
            await world.add(work, 5)
            await work.abandon()
            await work.abandon()

        assert ([], 0) == (await waiting(manager, *branches), await world.read())

    async def test_a_cancelled_prepare_is_settled_by_the_decision(self, world: World) -> None:
        manager = await world.manager()
        for commit in (True, False):
            branch = new_branch()
            work = await manager.begin(branch, timeout=PATIENCE_S)
            await world.add(work, 1)
            voting = asyncio.create_task(work.prepare())
            await asyncio.sleep(0)
            voting.cancel()
            await asyncio.wait([voting])
            finished = await manager.finish(branch, commit=commit, details=work.details)

            assert finished is (BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK)
            assert ([], 1) == (await waiting(manager, branch), await world.read())

    async def test_a_lock_wait_is_bounded_by_the_branch_timeout(self, world: World) -> None:
        manager = await world.manager()
        first = await manager.begin(new_branch(), timeout=10 * PATIENCE_S)
        await world.add(first, 1)

        for timeout_s in doubling(1, "the second branch reaches the lock before it times out"):
            second = await manager.begin(new_branch(), timeout=timeout_s)
            adding = asyncio.create_task(world.add(second, 1))
            await until(adding.done, "the second branch gives up")
            assert adding.exception() is not None
            await second.abandon()
            if "lock" in str(adding.exception()).lower():
                break
        await first.abandon()

    async def test_branches_of_one_transaction_are_independent(self, world: World) -> None:
        manager, a = await world.manager(), new_branch("a")
        upper = a._replace(branch="A")
        work = await manager.begin(a, timeout=PATIENCE_S)
        await world.add(work, 1)
        await work.prepare()

        assert BranchResult.ROLLED_BACK == await manager.finish(upper, commit=False, details={})
        assert [a] == await waiting(manager, a, upper)
        assert BranchResult.COMMITTED == await manager.finish(a, commit=True, details=work.details)

    async def test_another_coordinator_is_refused(self, world: World) -> None:
        manager = await world.manager()

        with pytest.raises(BadRequest, match=COORDINATOR):
            await manager.open("c0ffee0000000002")

    async def test_an_invalid_branch_name_is_refused(self, world: World) -> None:
        manager, branch = await world.manager(), new_branch()._replace(branch="1'; DROP TABLE account; --")

        with pytest.raises(BadRequest):
            await manager.begin(branch, timeout=PATIENCE_S)
        with pytest.raises(BadRequest):
            await manager.finish(branch, commit=False, details={})
