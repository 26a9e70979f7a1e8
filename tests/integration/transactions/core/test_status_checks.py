"""A process keeps responding to status checks after its subscription has ended."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from quorate.cluster.embedded import embedded
from quorate.errors import Unavailable
from quorate.transactions import Coordinator
from quorate.transactions.application.topics.topics import Topics
from tests.support.waiting import until


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("cause", ["dropped", "disconnected"])
async def test_a_process_resubscribes_although_its_heartbeats_succeed(cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    offers: list[list[str]] = []
    subscribe = Topics.status_checks

    async def ending() -> AsyncIterator[list[object]]:
        if cause == "disconnected":
            raise Unavailable("lost the connection")
        yield []
        await asyncio.Event().wait()

    @asynccontextmanager
    async def ending_once(topics: Topics, databases: Iterable[str]) -> AsyncIterator[AsyncIterator[list[object]]]:
        async with subscribe(topics, databases) as checks:
            offers.append(sorted(databases))
            yield ending() if len(offers) == 1 else checks

    monkeypatch.setattr(Topics, "status_checks", ending_once)
    async with embedded(tmp_path / "node") as client:
        coordinator = Coordinator(client)
        coordinator.database("shop", f"sqlite+aiosqlite:///{tmp_path}/shop.db", mode="local")
        async with coordinator:
            await until(lambda: len(offers) > 1, "the process subscribes again")

    assert [] != offers[0] == offers[1]
