"""What a thread detaches or allows ends with its `with` block, and does not depend on the transaction's deadline."""

import pytest
from sqlalchemy.orm import Session

from quorate import transactions
from quorate.sync.bridge.calls import shared_channel
from quorate.sync.transactions import Outcome, RolledBack, WriteOutsideAction, allow_writes, detached
from tests.support.sync.bank import add
from tests.support.waiting import wait_until


def test_a_block_at_the_end_of_an_action_does_not_extend_to_its_caller(coordinator, store):
    bank, blocks = coordinator.database("bank", store.url, mode="at"), [detached, transactions.detached, allow_writes]

    @bank.action
    def audit(session):
        with blocks.pop()():
            coordinator.send("audit", 7)

    while blocks:
        with pytest.raises(WriteOutsideAction), coordinator.begin(), Session(bank.engine) as ordinary:
            audit()
            add(ordinary, 1)


def test_detached_work_continues_after_the_deadline(coordinator):
    with pytest.raises(RolledBack, match="timed out"), coordinator.begin(timeout=0.01):
        wait_until(lambda: shared_channel().is_cancelled, "the deadline")
        with detached(), coordinator.begin() as own:
            own.send("audit", 7)

    assert Outcome.COMMITTED is own.outcome
