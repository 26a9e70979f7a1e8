"""The scenario of scripts/primitives/fencing.py in virtual time, in both orders that its processes can take."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Grant, Lock, LockLost
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster

TTL_S = 2


class FencedCell:
    """Refuses a write whose token is below the highest that it has seen."""

    def __init__(self) -> None:
        self.value = ""
        self.highest_token = 0

    def write(self, token: int, value: str) -> None:
        if token >= self.highest_token:
            self.highest_token, self.value = token, value


def cell_after_a_paused_holder_writes(*, second_asks_after_s: int) -> FencedCell:
    cell = FencedCell()
    with quiet_cluster(1) as cluster:
        (first, first_process), (second, second_process) = cluster.client("first"), cluster.client("second")

        async def write_late() -> None:
            with suppress(LockLost):
                async with Lock("cell", on=first, ttl=TTL_S) as grant:
                    asyncio.get_running_loop().call_soon(cell.write, grant.token, "first")
                    first_process.pause()  # the write is in flight, and no cancellation can stop it
                    await asyncio.Event().wait()

        async def write() -> None:
            await asyncio.sleep(second_asks_after_s)
            async with Lock("cell", on=second, ttl=TTL_S) as grant:
                cell.write(grant.token, "second")

        late = first_process.spawn(write_late())
        assert cluster.run_until(lambda: first_process.is_paused, 10 * SECOND)
        cluster.run(second_process.spawn(write()))
        first_process.resume()
        assert cluster.run_until(late.done, 10 * SECOND)
        late.result()
    return cell


@pytest.mark.parametrize(("second_asks_after_s", "token"), [(0, 2), (2 * TTL_S, 3)], ids=["before the expiry", "after the expiry"])
def test_the_write_of_a_paused_holder_is_refused_whenever_the_next_holder_asks(second_asks_after_s: int, token: int) -> None:
    """A token is the revision of the holder's key, and the expiry of the first holder's lease takes a revision too."""
    cell = cell_after_a_paused_holder_writes(second_asks_after_s=second_asks_after_s)

    assert ("second", token) == (cell.value, cell.highest_token)


def test_without_growing_tokens_the_paused_holder_overwrites_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Grant, "token", 1)

    assert "first" == cell_after_a_paused_holder_writes(second_asks_after_s=0).value
