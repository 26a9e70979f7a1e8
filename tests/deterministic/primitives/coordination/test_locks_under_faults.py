"""Under any faults, no process acquires while another may still consider itself the holder, and all can acquire again afterwards."""

from collections.abc import Callable

import pytest

from quorate import Lock, LockLost
from quorate.cluster.kv_api.results import RangeResult
from quorate.primitives.backends.keys import backend, recipe
from quorate.testkit.node_simulator.cluster import quiet_cluster
from tests.deterministic.primitives.coordination.simulated_locks import run_locks
from tests.support.seeds import campaign_seeds


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("seed", "permits"), [(1, 1), (3, 2), *(pytest.param(*case, marks=pytest.mark.full) for case in [(2, 1), (4, 3)])])
def test_holders_never_exceed_the_permits(seed: int, permits: int) -> None:
    world = run_locks(seed, permits, faults=20)

    assert world.entered_count > 10


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 10))])
def test_holders_never_exceed_the_permits_when_tasks_share_a_client(seed: int) -> None:
    assert run_locks(seed, 1, faults=20, tasks=4).entered_count > 10


@pytest.mark.full
@pytest.mark.parametrize("permits", [1, 3])
@pytest.mark.parametrize("seed", campaign_seeds(range(100, 130)))
def test_holders_never_exceed_the_permits_in_long_runs(seed: int, permits: int) -> None:
    assert run_locks(seed, permits, faults=60).entered_count > 10


@pytest.mark.full
@pytest.mark.parametrize("engine", ["zab", "kraft", "multipaxos", "fastpaxos"])
@pytest.mark.parametrize("seed", campaign_seeds(range(200, 205), 1))
def test_holders_never_exceed_the_permits_on_other_engines(seed: int, engine: str) -> None:
    assert run_locks(seed, 1, faults=20, engine=engine).entered_count > 10


def overtaking(patch: pytest.MonkeyPatch) -> None:
    class Waiter(recipe.KeyWaiter):
        async def _wait_for_turn(self, before: RangeResult) -> int:
            return before.revision

    patch.setattr(backend, "KeyWaiter", Waiter)


def leaving_the_key_behind(patch: pytest.MonkeyPatch) -> None:
    class Waiter(recipe.KeyWaiter):
        def _leave(self) -> None:
            self.entry.detach()

    patch.setattr(backend, "KeyWaiter", Waiter)


def ignoring_the_clock(patch: pytest.MonkeyPatch) -> None:
    class NeverExpiring(recipe.KeyHandle):
        is_valid = True

        def on_session_lost(self) -> None:
            pass

    patch.setattr(recipe, "KeyHandle", NeverExpiring)


@pytest.mark.full
@pytest.mark.parametrize("ablate", [overtaking, leaving_the_key_behind, ignoring_the_clock])
def test_removing_any_rule_causes_a_violation(ablate: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    ablate(monkeypatch)
    for seed in range(17, 50):  # starts at a seed that finds the rarest violation
        try:
            run_locks(seed, 1, faults=20)
        except AssertionError:
            return

    pytest.fail("no seed found a violation")


def test_a_client_that_closes_leaves_nothing_that_others_wait_for() -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("first")

        async def hold_and_close() -> None:
            await Lock("x", on=client, ttl=60).acquire()
            await client.close()

        cluster.run(process.spawn(hold_and_close()))
        other, process = cluster.client("other")

        cluster.run(process.spawn(Lock("x", on=other, timeout=1).acquire()))


def test_the_loss_of_a_lock_names_the_closing_of_its_client() -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("first")

        async def hold_and_close() -> int:
            grant = await Lock("x", on=client, ttl=60).acquire()
            await client.close()
            return grant.token

        with pytest.raises(LockLost, match="its client or backend was closed"):
            cluster.run(process.spawn(hold_and_close()))
