"""A session's `after_commit` and `after_rollback` listeners report the outcome of the global transaction."""

import asyncio
import threading
from contextlib import suppress
from contextvars import Context

import pytest
from sqlalchemy import event
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from quorate import embedded
from quorate.transactions import Coordinator, Outcome, RolledBack
from tests.support.databases import mariadb, postgresql
from tests.support.sync.bank import MODES, Stop, Store, add, coordinator, store
from tests.support.transactions.sql.ledger import Application, Ledger, ledger, on, spend
from tests.support.waiting import until

__all__ = ["coordinator", "ledger", "mariadb", "postgresql", "store"]


def listening(events: list[str]) -> async_sessionmaker:
    class Listened(Session): ...

    for name in "after_commit", "after_rollback":
        event.listen(Listened, name, lambda session, name=name: events.append(name) if session.info.get("is_watched") else None)
    return async_sessionmaker(sync_session_class=Listened)


async def plainly(session) -> None:
    session.info["is_watched"] = True
    await spend(session)


async def noting(session) -> None:
    session.info["is_confirmed"] = True


async def with_commit(session) -> None:
    await plainly(session)
    await session.commit()
    await session.commit()


async def with_begin(session) -> None:
    async with session.begin():
        await plainly(session)


async def with_error(session) -> None:
    await plainly(session)
    raise Stop


async def with_rollback(session) -> None:
    await plainly(session)
    await session.rollback()
    raise Stop


@on("sqlite:local", "sqlite:action,at postgresql mariadb")
async def test_one_listener_runs_once_after_the_outcome(ledger: Ledger, way: str) -> None:
    events = []
    async with ledger.application(way, sessionmaker=listening(events)) as application:
        for work in plainly, with_commit, with_begin, with_error, with_rollback:
            for is_abandoned in False, True:
                events.clear()
                with suppress(Stop):
                    async with application.tx.begin() as tx:
                        await application.work(work)
                        assert [] == events, work
                        if is_abandoned:
                            raise Stop
                assert ["after_commit" if tx.outcome is Outcome.COMMITTED else "after_rollback"] == events, work


@on("", "sqlite:local,at postgresql:xa")
async def test_a_listener_that_is_added_to_one_session_runs_and_its_error_does_not_hide_the_commit(
    ledger: Ledger, way: str, caplog
) -> None:
    events = []

    async def work(session) -> None:
        event.listen(session.sync_session, "after_commit", lambda _: 1 / 0)
        await with_commit(session)
        event.listen(session.sync_session, "after_commit", events.append, once=True)

    async with ledger.application(way) as application:
        await application.commit(work)

    assert (1, 90, 1) == (len(events), await ledger.balance(), caplog.text.count("listener has failed"))


@on("", "postgresql:xa")
async def test_a_prepared_session_reports_a_rollback_if_another_branch_votes_no(ledger: Ledger, way: str) -> None:
    events = []
    async with ledger.application(way, sessionmaker=listening(events)) as application:
        with pytest.raises(RolledBack):
            async with application.tx.begin() as tx:
                await application.work(plainly)
                async with application.tx.join(await tx.invite()) as joined:  # Its vote never reaches the caller.
                    await joined.send("events", 1)
                    await joined.vote()

    assert ["after_rollback"] == events


@on("", "sqlite:at,action")
async def test_a_session_that_is_undone_with_its_savepoint_announces_no_commit(ledger: Ledger, way: str) -> None:
    events = []
    async with ledger.application(way, sessionmaker=listening(events)) as application, application.tx.begin():
        with suppress(Stop), Session() as outer, outer.begin_nested():
            await application.work(plainly)
            raise Stop

    assert ([], 100) == (events, await ledger.balance())


@on("", "sqlite:action")
async def test_a_handler_reports_its_own_commit(ledger: Ledger, way: str) -> None:
    events = []
    application = Application(Coordinator(data=ledger.data, service="shop"), way, ledger.url, sessionmaker=listening(events))
    application._act.confirm(plainly)
    async with application.tx:
        await application.commit(spend)

    assert (["after_commit"], 80) == (events, await ledger.balance())


@pytest.mark.parametrize("commits", [True, False])
@on("", "sqlite:at,action postgresql:xa mariadb:xa")
async def test_a_joined_service_runs_its_listeners_when_its_branch_is_finished(ledger: Ledger, way: str, commits: bool) -> None:
    events = []
    async with embedded(ledger.data) as client:
        service = Application(Coordinator(client, service="bank"), way, ledger.url, sessionmaker=listening(events))

        async def serve(header: str) -> str:
            async with service.tx.join(header) as joined:
                await service.work(plainly)
                return await joined.vote()

        async with service.tx, Coordinator(client) as caller:
            with suppress(Stop):
                async with caller.begin() as tx:
                    tx.record_vote(await asyncio.create_task(serve(await tx.invite()), context=Context()), service="bank")
                    await caller.status(tx.gid)  # A round trip, during which a premature listener would run.
                    assert [] == events
                    if not commits:
                        raise Stop
            await until(lambda: events, "a listener has run")

            assert ((["after_commit"], 90) if commits else (["after_rollback"], 100)) == (events, await ledger.balance())


@on("sqlite:action", "sqlite:at postgresql:xa")
async def test_a_joined_service_that_closes_runs_its_listeners_first(ledger: Ledger, way: str) -> None:
    events, vote = [], asyncio.Future()
    async with embedded(ledger.data) as client, Coordinator(client) as caller:
        service = Application(Coordinator(client, service="bank"), way, ledger.url, sessionmaker=listening(events))
        if way == "action":
            service._act.confirm(noting)

        async def serve(header: str) -> None:
            async with service.tx, service.tx.join(header) as joined:
                await service.work(plainly)
                vote.set_result(await joined.vote())

        async with caller.begin() as tx:
            serving = asyncio.create_task(serve(await tx.invite()), context=Context())
            tx.record_vote(await vote, service="bank")
        await until(serving.done, "the service has closed")

    assert (None, ["after_commit"], 90) == (serving.result(), events, await ledger.balance())


@pytest.mark.parametrize("store", MODES, indirect=True)
def test_a_synchronous_listener_runs_in_the_applications_thread_and_sees_the_result(coordinator, store: Store) -> None:
    maker, events = sessionmaker(), []
    for name in "after_commit", "after_rollback":
        event.listen(maker, name, lambda _, name=name: events.append((name, threading.get_ident(), store.balances()[0])))
    bank = coordinator.database("bank", store.url, mode=store.mode, sessionmaker=maker)

    for fails in False, True:
        with suppress(Stop), coordinator.begin():
            with bank.session() as session:
                add(session, -10)
                session.commit()
            if fails:
                raise Stop

    assert [(name, threading.get_ident(), 90) for name in ("after_commit", "after_rollback")] == events
