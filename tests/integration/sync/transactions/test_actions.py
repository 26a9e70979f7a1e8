"""Saga steps, TCC actions and XA actions as plain functions."""

import asyncio
import signal
import threading
import time
from contextvars import ContextVar

import pytest
from sqlalchemy.orm import Session

from quorate import BadRequest
from quorate.sync.transactions import Coordinator, Outcome, Refused, RolledBack, branch_key
from quorate.transactions.application.actions import actions
from tests.support.sync.bank import KINDS, OPENING, Account, Stop, Store, add, only_with_all
from tests.support.waiting import wait_until


def test_a_saga_runs_in_the_calling_thread_and_is_compensated_in_reverse(coordinator: Coordinator) -> None:
    calls, keys = [], []

    def record(what: str) -> None:
        calls.append((what, threading.current_thread()))
        keys.append(branch_key())

    @coordinator.action
    def book(seat: str) -> str:
        record(f"book {seat}")
        if len(calls) == 1:
            raise ConnectionError
        return seat.upper()

    book.cancel(lambda seat: record(f"cancel {seat}"))
    book.confirm(lambda seat: record(f"confirm {seat}"))
    with pytest.raises(KeyboardInterrupt), coordinator.begin():
        assert ["A", "B"] == [book("a"), book(seat="b")]
        signal.raise_signal(signal.SIGINT)
    with coordinator.begin():
        book("c")

    expected = ["book a", "book a", "book b", "cancel b", "cancel a", "book c", "confirm c"]
    assert [(what, threading.current_thread()) for what in expected] == calls
    assert [0, 0, 2, 2, 0, 5, 5] == [keys.index(key) for key in keys]


@pytest.mark.full
def test_a_step_that_is_interrupted_or_outlasts_the_timeout_is_compensated_after_it_has_returned(coordinator: Coordinator) -> None:
    calls = []

    @coordinator.action
    def book(how: str) -> None:
        try:
            if how == "interrupted":
                signal.raise_signal(signal.SIGINT)
            wait_until(lambda: time.monotonic() > deadline + 0.1, "the timeout has expired")
        finally:
            calls.append(how)

    book.cancel(lambda how: calls.append(f"cancel {how}"))
    with pytest.raises(KeyboardInterrupt), coordinator.begin():
        book("interrupted")
    with pytest.raises(RolledBack, match="timed out"), coordinator.begin(timeout=2):
        deadline = time.monotonic() + 2
        book("slow")
        calls.append("the block continued")

    wait_until(lambda: len(calls) == 4, "both steps are compensated")
    assert ["interrupted", "cancel interrupted", "slow", "cancel slow"] == calls


@pytest.mark.full
@pytest.mark.parametrize("store", KINDS, indirect=True)
def test_a_tcc_action_is_confirmed_or_cancelled_in_sessions_of_its_own(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")

    @bank.action
    def reserve(session: Session, amount: int) -> int:
        account = session.get_one(Account, 0)
        account.balance -= amount
        session.flush()
        if account.balance < 0:
            raise Refused("insufficient funds")
        return len(account.entries)

    reserve.confirm(lambda session, amount: add(session, amount, 1))

    @reserve.cancel
    def release(session: Session, amount: int) -> None:
        session.get_one(Account, 0).balance += amount

    with coordinator.begin():
        assert 0 == reserve(30)
        assert [70, 100, 100, 100] == store.balances()
    with pytest.raises(Refused, match="insufficient"), coordinator.begin() as tx:
        reserve(60)
        reserve(60)

    assert (Outcome.ROLLED_BACK, [70, 130, 100, 100]) == (tx.outcome, store.balances())


@pytest.mark.full
@pytest.mark.parametrize("kind", ["saga", "tcc"])
def test_the_result_of_a_slow_compensation_is_kept(coordinator: Coordinator, store: Store, kind: str, monkeypatch) -> None:
    monkeypatch.setattr(actions, "HANDLER_TIMEOUT_S", 0.5)
    calls = []
    declare = coordinator.action if kind == "saga" else coordinator.database("bank", store.url, mode="local").action

    @declare
    def reserve(*session: Session) -> None: ...

    @reserve.cancel
    def release(*sessions: Session) -> None:
        calls.append(time.monotonic())
        wait_until(lambda: time.monotonic() > calls[-1] + 0.6, "the handler's timeout has expired")
        for session in sessions:
            add(session, 1)

    with pytest.raises(Stop), coordinator.begin() as tx:
        reserve()
        raise Stop

    assert (Outcome.ROLLED_BACK, 1) == (coordinator.outcome(tx.gid, timeout=20), len(calls))
    assert 100 + (kind == "tcc") == store.balances()[0]


@pytest.mark.parametrize("store", only_with_all("postgresql-xa", "mariadb-xa", "sqlite-at"), indirect=True)
def test_three_phase_commit_checks_every_action_before_it_runs_any(coordinator: Coordinator, store: Store) -> None:
    bank, calls = coordinator.database("bank", store.url, mode=store.mode), []

    @bank.action
    def withdraw(session: Session, account: int, amount: int) -> None:
        calls.append("run")
        session.get_one(Account, account).balance -= amount

    @withdraw.check
    def has_funds(session: Session, account: int, amount: int) -> bool:
        calls.append("check")
        return session.get_one(Account, account).balance >= amount

    with pytest.raises(RolledBack, match=r"bank.withdraw\(1, 101\) failed: has_funds returned false"), coordinator.begin(phases=3):
        withdraw(0, 1)
        withdraw(1, 101)
    assert OPENING == store.balances()
    with coordinator.begin(phases=3):
        withdraw(0, 1)
        withdraw(1, 2)
    with coordinator.begin(), bank.session():
        withdraw(2, 3)

    assert (["check"] * 4 + ["run"] * 3, [99, 98, 97, 100]) == (calls, store.balances())


def test_functions_of_the_wrong_kind_are_refused_where_they_are_declared(coordinator: Coordinator, store: Store) -> None:
    async def asynchronous(*_: object) -> None: ...

    def generator(*_: object):
        yield

    def plain(*_: object) -> None: ...

    bank = coordinator.database("bank", store.url, mode="local")
    step, reservation = coordinator.action(plain), bank.action(plain)
    for declare in (coordinator.action, bank.action, step.cancel, step.confirm, reservation.cancel, bank.outbox):
        with pytest.raises(BadRequest, match=r"must be a plain function in quorate.sync, but .*asynchronous is"):
            declare(asynchronous)
        with pytest.raises(BadRequest, match="is a generator"):
            declare(generator)
    with pytest.raises(BadRequest, match=r'bank.plain cannot have a check handler.*mode="xa"'):
        reservation.check(plain)
    with pytest.raises(BadRequest, match="'plain' is already declared"):
        coordinator.action(plain)


@pytest.mark.full
def test_a_function_that_returns_a_coroutine_is_not_taken_to_have_succeeded(coordinator: Coordinator) -> None:
    @coordinator.action
    def book() -> object:
        return asyncio.sleep(0)

    book.cancel(lambda: None)
    with pytest.raises(BadRequest, match="book returned an awaitable"), coordinator.begin():
        book()


@pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)
def test_a_deferred_action_does_not_commit_with_arguments_that_changed_after_the_call(coordinator: Coordinator, store: Store) -> None:
    bank, payment = coordinator.database("bank", store.url, mode="xa"), {}

    @bank.action
    def pay(session, payment: dict[str, int]) -> None:
        add(session, payment["cents"])

    with pytest.raises(RolledBack, match="pass a copy"), coordinator.begin(phases=3):
        for cents in (1, 2):
            payment["cents"] = cents
            pay(payment)

    assert 100 == store.balances()[0]


@pytest.mark.parametrize("store", ["sqlite-at"], indirect=True)
def test_a_deferred_action_has_the_context_of_its_call_and_the_thread_of_its_block(coordinator: Coordinator, store: Store) -> None:
    bank, tenant, checked, ran = coordinator.database("bank", store.url, mode=store.mode), ContextVar("tenant", default=""), set(), []

    @bank.action
    def pay(session) -> None:
        ran.append((tenant.get(), threading.get_ident()))

    pay.check(lambda session: checked.add(tenant.get()) or True)
    with coordinator.begin(phases=3):
        for name in "ab":
            pay()
            tenant.set(name)

    assert ({"", "a"}, [(each, threading.get_ident()) for each in ("", "a")]) == (checked, ran)
