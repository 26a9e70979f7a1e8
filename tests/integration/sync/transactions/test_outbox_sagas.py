"""Starts and signals that commit with a synchronous session, driven as an application's test would drive them."""

from contextlib import suppress
from pathlib import Path
from weakref import WeakValueDictionary

import pytest
from sqlalchemy.orm import Session

from quorate import isolation
from quorate.sync.transactions import Coordinator, UnknownRun
from quorate.testing import InProcessCluster
from tests.support.sync.bank import KINDS, Stop, Store, add


@pytest.fixture(autouse=True)
def without_earlier_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """An in-process cluster takes over every client of the process, which includes those that other tests have left behind."""
    for registry in "_tracked", "_resettable":
        monkeypatch.setattr(isolation, registry, WeakValueDictionary())


@pytest.mark.parametrize("store", KINDS, indirect=True)
def test_a_committed_start_fans_out_before_wait_for_sagas_returns(store: Store, tmp_path: Path) -> None:
    coordinator = Coordinator(data=tmp_path / "log", service="bank")
    bank = coordinator.database("bank", store.url, mode="local")
    outbox = bank.outbox()

    @bank.action
    def spawn(session, amount):
        for account in (1, 2):
            outbox.start_run(session, credit, f"to {account}", account=account)
            outbox.signal_run(session, credit.get(f"to {account}"), "amount", amount, id="first")

    deposit = bank.action(add)

    @coordinator.saga("credit", version=1)
    def credit(saga, *, account):
        saga.commit()
        deposit(saga.wait("amount"), account)

    @coordinator.saga("payroll", version=1)
    def payroll(saga, amount):
        saga.commit()
        spawn(amount)

    with InProcessCluster() as cluster, coordinator, coordinator.run_sagas():
        with suppress(Stop), Session(bank.engine) as session, session.begin():
            outbox.start_run(session, payroll, "rolled back", 9)
            raise Stop
        with Session(bank.engine) as session, session.begin():
            outbox.start_run(session, payroll, "may", 5)
            outbox.signal_run(session, payroll.get("never started"), "ignored")
        cluster.wait_for_sagas()

        assert [100, 105, 105, 100] == store.balances()
        with pytest.raises(UnknownRun):
            payroll.get("rolled back").status()
