"""A PREPARE that arrives after its group has forgotten the branch's rollback locks keys only until the nodes roll the branch back."""

from random import Random

import pytest

from quorate.cluster.kv import locks
from quorate.cluster.kv_api import commands
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import Branch, Mode, began_ms, pack
from quorate.transactions.model.resources import BranchId, name_of_group
from quorate.transactions.node import groups

KEYS = name_of_group(DEFAULT_GROUP)
BRANCH = Branch(KEYS, Mode.XA, KEYS, details=pack({"group": DEFAULT_GROUP}))


def is_rolled_back_after_late_prepare(patch: pytest.MonkeyPatch, *, is_logged: bool) -> bool:
    """Returns whether the nodes release the lock. Checks that the transaction cannot commit afterwards, and that it wrote nothing."""
    patch.setattr(locks, "ROLLBACKS_MAX", 1)
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("caller")
        rng = Random(1)
        log = CoordinatorLog(client, lambda size: rng.randbytes(size).hex())

        async def prepare_late() -> str:
            await log.open()
            gid = log.new_gid()
            branch, began = str(BranchId(log.id, gid, KEYS)), began_ms(gid)
            if is_logged:
                await log.begin(gid, [BRANCH], phases=2, lasts=600)
                await log.decide(gid, commit=False, timeout=5)
            rollbacks = [commands.finish(id, began, commit=False) for id in (branch, "a branch that evicts the first")]
            for command in (*rollbacks, commands.prepare(branch, began, [], [], [(b"seat", b"12A", 0)])):
                await client.propose(commands.encode(command), timeout=5)
            return gid

        def is_locked() -> bool:
            return any(replica.machine.store.locks.branches for replica in cluster.replicas())

        gid = cluster.run(process.spawn(prepare_late()))
        assert is_locked()
        if not cluster.run_until(lambda: not is_locked(), 8 * SECOND):
            return False
        assert Outcome.ROLLED_BACK == cluster.run(process.spawn(log.commit(gid, [BRANCH], timeout=5)))[0]
        assert cluster.run(process.spawn(client.get("seat"))) is None
        return True


@pytest.mark.parametrize("is_logged", [True, False])
def test_the_nodes_roll_back_a_late_branch_of_a_rolled_back_or_unknown_transaction(
    monkeypatch: pytest.MonkeyPatch, is_logged: bool
) -> None:
    assert is_rolled_back_after_late_prepare(monkeypatch, is_logged=is_logged)


def test_if_the_group_does_not_ask_for_the_decision_the_late_branch_stays_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: object) -> None: ...

    monkeypatch.setattr(groups, "_finish_as_decided", nothing)

    assert not is_rolled_back_after_late_prepare(monkeypatch, is_logged=True)
