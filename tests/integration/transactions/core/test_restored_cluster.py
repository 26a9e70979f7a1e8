"""A restored cluster leaves the transactions that were undecided in its backup to an operator."""

from io import BytesIO
from pathlib import Path

import pytest

from quorate import Client, connect
from quorate.cluster.backup.restoring import restore
from quorate.cluster.backup.taking import take
from quorate.errors import Refused
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.model.administration import Administration
from quorate.transactions.node.coordinator.driver import PhaseTwoDriver
from quorate.transactions.node.coordinator.unfinished import samples
from tests.support.cluster.node.single_node import alone, running
from tests.support.transactions.services import reason_of, until_ended
from tests.support.waiting import PATIENCE_S


def travel(client: Client, calls: list[str]):
    coordinator = Coordinator(client, service="travel")

    @coordinator.action
    async def book() -> None: ...

    book.confirm(lambda: calls.append("confirm"))
    book.cancel(lambda: calls.append("cancel"))
    return coordinator, book


@pytest.mark.parametrize(
    ("outcome", "call"), [(Outcome.COMMITTED, "confirm"), pytest.param(Outcome.ROLLED_BACK, "cancel", marks=pytest.mark.full)]
)
async def test_a_transaction_that_ended_after_the_backup_waits_for_an_operator(tmp_path: Path, outcome: Outcome, call: str) -> None:
    backup, calls = BytesIO(), []
    (tmp_path / "restored").mkdir()
    first, second = alone(tmp_path), alone(tmp_path / "restored")

    async def write(data: bytes) -> None:
        backup.write(data)

    async with running(first), connect(first.client.listen, timeout=PATIENCE_S) as client:
        coordinator, book = travel(client, [])
        async with coordinator, coordinator.begin(timeout=PATIENCE_S) as tx:
            await book()
            with pytest.raises(Refused, match="an operator cannot commit it"):
                await Administration(client).commit_restored(tx.gid)
            await take(client, write, node=None, taken_unix_ms=0, timeout=PATIENCE_S)
    restore(BytesIO(backup.getvalue()).read, "backup", second)

    async with running(second) as n1, connect(second.client.listen, timeout=PATIENCE_S) as client:
        coordinator, log = travel(client, calls)[0], Administration(client)
        async with coordinator:
            machine, far_future_ms = n1.node.replica("_transactions").machine, 1 << 50
            assert not PhaseTwoDriver(machine, 0).scan(far_future_ms, far_future_ms).expired
            assert 1 == next(each.value for each in samples(machine, None, 0) if each.name.endswith("heuristic_branches"))
            assert "undecided in the backup" in await reason_of(client, tx.gid)
            assert Outcome.UNDECIDED == await coordinator.outcome(tx.gid)
            await (log.commit_restored(tx.gid) if outcome is Outcome.COMMITTED else log.decide(tx.gid, commit=False, timeout=PATIENCE_S))
            assert (outcome, [call]) == (await until_ended(client, tx.gid), calls)
