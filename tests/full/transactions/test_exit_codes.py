"""`quorate transactions` exits with 0 only if it has done all that was asked for. Each test has a node of its own."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from io import BytesIO
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from quorate import connect
from quorate.cli.transactions import unfinished
from quorate.cluster.backup.restoring import restore
from quorate.cluster.backup.taking import take
from quorate.transactions import Coordinator
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.records import Branch, Mode
from tests.support.cli.command import Command, Ran
from tests.support.cluster.node.single_node import alone, running
from tests.support.waiting import PATIENCE_S


@asynccontextmanager
async def serving(config) -> AsyncIterator[Administration]:
    with capture_logs():  # The node's log would be mixed with the output of the commands.
        async with running(config), connect(config.client.listen, timeout=PATIENCE_S) as client:
            yield Administration(client)


async def typed(quorate: Command, config, *words: str) -> Ran:
    return await asyncio.to_thread(quorate, "transactions", *words, "--endpoints", config.client_address, "--timeout", str(PATIENCE_S))


async def undecided(log: Administration) -> str:
    gid = await log.begin_without_caller(lasts=600)
    await log.register(gid, [Branch("bank", Mode.XA, "bank")], timeout=PATIENCE_S)
    return gid


@pytest.mark.parametrize(("count", "code"), [(2, 0), (3, 4)])
async def test_a_list_of_locks_that_is_cut_short_fails(tmp_path: Path, quorate: Command, monkeypatch, count: int, code: int) -> None:
    monkeypatch.setattr(unfinished, "LIMIT_MAX", 2)
    async with serving(config := alone(tmp_path)) as log:
        for _ in range(count):
            await undecided(log)

        assert code == (await typed(quorate, config, "locks")).code


@pytest.mark.parametrize(
    ("outcome", "is_upgraded", "code"),
    [("committed", True, 0), ("rolled-back", True, 0), ("committed", False, 0), ("rolled-back", False, 4)],
)
async def test_a_resolution_fails_only_if_its_mixed_outcome_cannot_be_recorded(
    tmp_path: Path, quorate: Command, monkeypatch, outcome: str, is_upgraded: bool, code: int
) -> None:
    async with serving(config := alone(tmp_path)) as log:
        await log.decide(gid := await undecided(log), commit=True, ready=["bank"], timeout=PATIENCE_S)
        if not is_upgraded:
            monkeypatch.setattr(Administration, "is_upgraded", property(lambda _: False, lambda *_: None), raising=False)
        ran = await typed(quorate, config, "resolve", gid, "bank", outcome, "--reason", "by hand")

    assert (code, outcome == "rolled-back") == (ran.code, "the outcome is mixed" in ran.out)


@pytest.mark.parametrize("command", ["commit", "rollback"])
@pytest.mark.parametrize(("has_worker", "code"), [(True, 0), (False, 4)])
async def test_a_decision_fails_until_its_branches_have_followed(
    tmp_path: Path, quorate: Command, command: str, has_worker: bool, code: int
) -> None:
    def travel(config):
        coordinator = Coordinator(config.client_address, service="travel")

        @coordinator.action
        async def book() -> None: ...

        book.confirm(lambda: None)
        book.cancel(lambda: None)
        return coordinator, book

    async def write(data: bytes) -> None:
        backup.write(data)

    backup = BytesIO()
    (tmp_path / "restored").mkdir()
    first, second = alone(tmp_path), alone(tmp_path / "restored")
    coordinator, book = travel(first)
    async with serving(first), connect(first.client.listen) as client, coordinator, coordinator.begin(timeout=PATIENCE_S) as tx:
        await book()
        await take(client, write, node=None, taken_unix_ms=0, timeout=PATIENCE_S)
    restore(BytesIO(backup.getvalue()).read, "backup", second)
    async with serving(second), travel(second)[0] if has_worker else nullcontext():
        ran = await typed(quorate, second, command, tx.gid)

    assert (code, not has_worker) == (ran.code, "action book has not followed the decision" in ran.err)
