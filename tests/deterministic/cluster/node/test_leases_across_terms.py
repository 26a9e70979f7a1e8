"""While the leader changes several times a second, an abandoned lease expires and a renewed lease does not."""

import asyncio
from itertools import cycle, islice

import pytest

from quorate.cluster.kv.leases import Deadlines, Renewal
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet


def surviving_keys(engine: str) -> list[str]:
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        client, _ = cluster.client("c1")

        async def work() -> list[str]:
            for key in ("renewed", "abandoned"):
                await client.put(key, "", lease=(lease := await client.lease(ttl=2)))
            lease._stop_renewing()
            for name in islice(cycle(cluster.hosts), 9):
                await client.transfer_leadership(to=name)
                await asyncio.sleep(0.45)
            return [key for key in ("renewed", "abandoned") if await client.get(key)]

        return do(cluster, work())


@pytest.mark.parametrize("engine", [each if each == "raft" else pytest.param(each, marks=pytest.mark.full) for each in CONSENSUS])
def test_only_the_renewed_lease_survives(engine: str) -> None:
    assert ["renewed"] == surviving_keys(engine)


def test_both_leases_survive_without_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Deadlines, "checkpoints", lambda *_: [])
    assert ["renewed", "abandoned"] == surviving_keys("raft")


def test_the_renewed_lease_expires_if_a_renewal_leaves_the_checkpoint_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    renew = Deadlines.renew
    monkeypatch.setattr(Deadlines, "renew", lambda *arguments: renew(*arguments) and Renewal.RENEWED)
    monkeypatch.setattr(Deadlines, "_take_outdated", lambda _: [])
    assert [] == surviving_keys("raft")
