"""An operator reaches an embedded coordinator, which has no port, through the data directory of its stopped program."""

import asyncio
import os

import pytest
from structlog.testing import capture_logs

from quorate import embedded
from quorate.cluster.storage.directory import DataDirectory
from tests.support.transactions.operated_shop import Shop
from tests.support.waiting import PATIENCE_S


@pytest.fixture
def command(quorate):
    with capture_logs():
        yield lambda data, *words: asyncio.to_thread(quorate, *words, "--data", str(data), "--timeout", str(PATIENCE_S))


@pytest.mark.parametrize("is_restored", [False, True])
async def test_a_stuck_run_is_retried_while_its_program_is_stopped(tmp_path, quorate, command, is_restored):
    data, backup = tmp_path / "data", str(tmp_path / "backup")
    async with embedded(data) as client, (shop := Shop(client)).coordinator, shop.coordinator.run_sagas():
        await shop.start("a", "" if is_restored else "stuck")
        assert "stop that program" in (await command(data, "sagas")).err
    if is_restored:
        assert 0 == (await asyncio.to_thread(quorate, "backup", backup, "--data", str(data))).code
        data = tmp_path / "restored"
        assert 0 == (await asyncio.to_thread(quorate, "restore", backup, "--data", str(data))).code

    for line in ("sagas signal shop/checkout/a paid 7", "sagas retry --all", "transactions", "transactions messages"):
        ran = await command(data, *line.split())
        assert 0 == ran.code, ran

    async with embedded(data) as client:
        shop = Shop(client)
        shop.is_fixed = True
        async with shop.coordinator, shop.coordinator.run_sagas():
            assert 7 == await shop.checkout.get("a").result(timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("change", "message"), [((os, "geteuid", lambda: -1), "another user"), ((DataDirectory, "is_upgraded", False), "another release")]
)
async def test_a_directory_that_the_program_could_not_open_afterwards_is_refused(tmp_path, command, monkeypatch, change, message):
    async with embedded(tmp_path / "data"):
        pass
    monkeypatch.setattr(*change)

    assert message in (await command(tmp_path / "data", "sagas")).err
