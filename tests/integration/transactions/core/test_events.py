"""The `on_event` function of a transaction sees the commit protocol, and cannot disturb it."""

from pathlib import Path

import pytest

from quorate.transactions import Coordinator, Mixed, Outcome, TransactionEvent


async def test_a_commit_is_reported_in_order_although_the_function_fails(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    coordinator, events = Coordinator(data=tmp_path, service="shop"), []
    keys = coordinator.keys()

    def on_event(event: TransactionEvent) -> None:
        events.append((event.kind, event.branch, event.error))
        raise ValueError("a bug in the application")

    async with coordinator, coordinator.begin(on_event=on_event) as transaction:
        await keys.put("a", "1")

    assert [("prepare", "keys.default", ""), ("ready", "", ""), ("commit", "", ""), ("commit", "keys.default", "")] == events
    assert Outcome.COMMITTED is transaction.outcome
    assert "a bug in the application" in caplog.text


async def test_a_no_vote_and_a_branch_that_cannot_be_undone_have_an_error(tmp_path: Path) -> None:
    coordinator, events = Coordinator(data=tmp_path, service="shop"), []
    keys = coordinator.keys()

    @coordinator.action
    async def charge() -> None: ...

    with pytest.raises(Mixed):
        async with coordinator, coordinator.begin(on_event=events.append):
            await keys.put("a", "1", lease=7)
            await charge()

    assert [("prepare", "keys.default"), ("rollback", "charge.1")] == [(each.kind, each.branch) for each in events if each.error]
    assert {("rollback", ""), ("rollback", "keys.default")} == {(each.kind, each.branch) for each in events if not each.error}
