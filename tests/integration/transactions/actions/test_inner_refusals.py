"""The refusal of a database's action does not speak for the saga step that has called it."""

from contextlib import nullcontext

import pytest

from quorate.transactions import Coordinator, Refused, detached
from tests.support.databases import mariadb
from tests.support.transactions.sql.ledger import Ledger, ledger

__all__ = ["ledger", "mariadb"]


@pytest.mark.parametrize(
    ("ledger", "mode", "place"),
    [
        ("mariadb", "xa", "detached"),
        pytest.param("mariadb", "xa", "same transaction", marks=pytest.mark.full),
        pytest.param("mariadb", "xa", "detached with three phases", marks=pytest.mark.full),
        pytest.param("sqlite", "local", "detached", marks=pytest.mark.full),
    ],
    indirect=["ledger"],
)
async def test_the_calling_step_is_compensated(ledger: Ledger, mode: str, place: str) -> None:
    coordinator, calls = Coordinator(data=ledger.data, service="shop"), []

    @coordinator.database("bank", ledger.url, mode=mode).action
    async def debit(session) -> None:
        raise Refused("no funds")

    @coordinator.action
    async def book() -> None:
        calls.append("book")
        with detached() if "detached" in place else nullcontext():
            async with coordinator.begin(phases=3 if "three" in place else 2):
                await debit()

    book.cancel(lambda: calls.append("cancel"))
    if mode == "local":
        debit.cancel(nothing)
    async with coordinator:
        with pytest.raises(Refused, match="no funds"):
            async with coordinator.begin():
                await book()

    assert ["book", "cancel"] == calls


async def nothing(session) -> None: ...
