"""Declarations, options and messages that could not take effect as they are written are refused."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from quorate import BadRequest, transactions
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Outcome, WriteOutsideAction, allow_writes


def work(*arguments) -> None: ...


async def async_work(*arguments) -> None: ...


@pytest.mark.parametrize(("api", "function"), [(transactions, async_work), (sync, work)], ids=["asyncio", "sync"])
@pytest.mark.parametrize(
    ("mode", "kind"), [(None, "confirm"), (None, "cancel"), ("local", "confirm"), ("local", "cancel"), ("xa", "check")]
)
def test_a_second_handler_of_one_kind_is_refused(api, function, mode: str | None, kind: str) -> None:
    coordinator = api.Coordinator(service="shop")
    action = (coordinator.database("shop", "postgresql:///shop", mode=mode) if mode else coordinator).action(function)
    getattr(action, kind)(function)

    with pytest.raises(BadRequest, match=f"already has .* {kind} handler"):
        getattr(action, kind)(function)


async def test_a_nested_option_that_cannot_be_honoured_is_refused(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path) as coordinator:
        for outer, inner in ({"phases": 3}, {"phases": 2}), ({}, {"on_event": print}):
            with pytest.raises(BadRequest, match="outermost `begin`"):
                async with coordinator.begin(**outer), coordinator.begin(**inner):
                    pytest.fail("the block has run")
        for outer, inner in ({"phases": 3}, {"label": "helper", "timeout": 9}), ({"phases": 2}, {"phases": 3}):
            async with coordinator.begin(**outer) as tx, coordinator.begin(**inner):
                pass
            assert Outcome.COMMITTED is tx.outcome


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("phase", "is_allowed", "count"), [("try", False, 0), ("try", True, 1), ("confirm", False, 1)])
async def test_the_outbox_is_refused_in_a_try_phase(tmp_path: Path, phase: str, is_allowed: bool, count: int) -> None:
    coordinator = Coordinator(data=tmp_path / "log", service="shop")
    shop = coordinator.database("shop", f"sqlite:///{tmp_path}/shop.db", mode="local")
    outbox = shop.outbox()

    async def send(session) -> None:
        with allow_writes() if is_allowed else nullcontext():
            await outbox.send(session, "orders", 1)

    reserve = shop.action(send if phase == "try" else async_work)
    reserve.confirm(send if phase == "confirm" else async_work)
    reserve.cancel(async_work)
    async with coordinator:
        with nullcontext() if count else pytest.raises(WriteOutsideAction, match="confirm handler"):
            async with coordinator.begin():
                await reserve()

        assert count == (await outbox.status()).waiting


@pytest.mark.full
def test_the_synchronous_outbox_is_refused_in_a_try_phase(tmp_path: Path) -> None:
    coordinator = sync.Coordinator(data=tmp_path / "log", service="shop")
    shop = coordinator.database("shop", f"sqlite:///{tmp_path}/shop.db", mode="local")
    outbox = shop.outbox()

    @shop.action
    def reserve(session) -> None:
        outbox.send(session, "orders", 1)

    reserve.cancel(work)
    with coordinator, pytest.raises(WriteOutsideAction), coordinator.begin():
        reserve()
