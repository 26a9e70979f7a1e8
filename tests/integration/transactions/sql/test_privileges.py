"""Ordinary users and roles: the GRANT statements that errors advise are complete, and SET ROLE does not strand a transaction."""

import uuid

import pytest
from sqlalchemy import event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from quorate.errors import BadRequest
from quorate.transactions.application.sql.database import SqlDatabase
from tests.contracts.resource_manager import COORDINATOR
from tests.support.databases import MariaDB, new_user, running
from tests.support.transactions.sql.ledger import Application, Ledger, on, spend
from tests.support.waiting import until


class Stop(Exception):
    pass


def url_of(ledger: Ledger, user: str) -> str:
    return make_url(ledger.url).set(username=user).render_as_string(hide_password=False)


async def commit_and_roll_back(application: Application) -> None:
    await application.commit(spend)
    with pytest.raises(Stop):
        async with application.tx.begin():
            await application.work(spend)
            raise Stop


async def follow_the_advice(ledger: Ledger, way: str, url: str) -> None:
    with pytest.raises(BadRequest, match="As an administrator, run: ") as refusal:
        async with ledger.application(way, url):
            pass
    await ledger.execute(*filter(str.strip, str(refusal.value).partition("run: ")[2].split(";")))


@pytest.mark.full
@on("postgresql:xa mariadb:action", "postgresql:local,action,at postgresql-psycopg:xa mariadb:xa,at mysql:xa,action mysql8:xa,local")
async def test_one_piece_of_advice_is_enough_for_a_user_with_an_odd_name(ledger: Ledger, way: str) -> None:
    user = f"App-{uuid.uuid4().hex[:8]}@site"
    if ledger.engine.name == "postgresql":
        grantee = f'"{user}"'
        await ledger.execute(f"CREATE USER {grantee}", "REVOKE ALL ON SCHEMA public FROM PUBLIC")
    else:
        grantee = f"'{user}'@'127.0.0.%'"
        await ledger.execute(f"CREATE USER {grantee} IDENTIFIED BY 'secret'")
    await ledger.execute(f"GRANT SELECT, UPDATE{', TRIGGER' if way == 'at' else ''} ON account TO {grantee}")
    await follow_the_advice(ledger, way, url_of(ledger, user))
    async with ledger.application(way, url_of(ledger, user)) as application:
        await commit_and_roll_back(application)

    assert 90 == await ledger.balance()


@on("", "postgresql:local mariadb:local mysql:local")
async def test_a_user_who_may_only_read_our_tables_is_refused_at_the_start(
    ledger: Ledger, way: str, request: pytest.FixtureRequest
) -> None:
    async with ledger.application(way):
        pass
    grants = "SELECT, UPDATE ON account", "SELECT ON quorate_branches", "SELECT ON quorate_coordinator"
    user = await new_user(request.getfixturevalue(ledger.engine.name), *grants, database=ledger.engine.url.database)
    await follow_the_advice(ledger, way, url_of(ledger, user))
    async with ledger.application(way, url_of(ledger, user)) as application:
        await application.commit(spend)

    assert 90 == await ledger.balance()


@on("", "mysql:xa mysql8:xa")
async def test_mysql_names_the_privilege_for_xa_recover_at_the_start(ledger: Ledger, way: str) -> None:
    user = f"u{uuid.uuid4().hex[:8]}"
    await ledger.execute(f"CREATE USER {user} IDENTIFIED BY 'secret'", f"GRANT ALL ON {ledger.engine.url.database}.* TO {user}")
    with pytest.raises(BadRequest, match=rf"run: GRANT XA_RECOVER_ADMIN ON \*\.\* TO `{user}`@`%`;"):
        async with ledger.application("xa", url_of(ledger, user)):
            pass
    async with ledger.application("local", url_of(ledger, user)) as application:
        await application.commit(spend)


@pytest.mark.full
@pytest.mark.parametrize(("version", "is_refused"), [("10.4.34", True), ("10.5.2", False)])
async def test_xa_is_refused_on_a_mariadb_that_loses_prepared_branches(version: str, is_refused: bool) -> None:
    class Old(MariaDB):
        def _command(self) -> list[str]:
            return [*super()._command(), f"--version={version}-MariaDB"]

    with running(Old, uuid.uuid4().hex) as server:
        url = server.url(await server.new_database(), "asyncmy")
        local, xa = SqlDatabase("bank", url, mode="local"), SqlDatabase("bank", url, mode="xa")
        await local.open(COORDINATOR)
        if is_refused:
            with pytest.raises(BadRequest, match=r"MariaDB 10\.4\.34 rolls .* needs 10\.5\.2"):
                await xa.open(COORDINATOR)
        else:
            await xa.open(COORDINATOR)
        await local.close()
        await xa.close()


async def user_with_a_tenant_role(ledger: Ledger) -> tuple[str, str]:
    """The tenant may use the accounts, but not our tables. A deferred trigger records the role under which it runs."""
    user, tenant = f"u{uuid.uuid4().hex[:8]}", f"t{uuid.uuid4().hex[:8]}"
    await ledger.execute(
        f"CREATE USER {user}",
        f"CREATE ROLE {tenant} ROLE {user}",
        f"GRANT CREATE ON SCHEMA public TO {user}",
        "CREATE TABLE audit (role text)",
        f"GRANT ALL ON account, audit TO {tenant}",
        "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql "
        "AS 'BEGIN INSERT INTO public.audit VALUES (current_user); RETURN NULL; END'",
        "CREATE CONSTRAINT TRIGGER audit AFTER UPDATE ON account INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()",
    )
    return user, tenant


@pytest.mark.full
@on("postgresql:xa", "postgresql:local,action postgresql-psycopg:xa,local,action")
@pytest.mark.parametrize(
    "change",
    [
        "SET LOCAL ROLE {}",
        *(
            pytest.param(each, marks=pytest.mark.full)
            for each in ("SET ROLE {}", "SELECT set_config('role', '{}', true)", "SET SESSION AUTHORIZATION {}")
        ),
    ],
)
async def test_a_transaction_commits_whatever_role_the_application_has_set(ledger: Ledger, way: str, change: str) -> None:
    user, tenant = await user_with_a_tenant_role(ledger)

    async def work(session: AsyncSession) -> None:
        await session.execute(text(change.format(tenant)))
        await spend(session)
        await session.execute(text("SET LOCAL search_path = pg_catalog"))

    async def is_committed_twice() -> bool:
        return 80 == await ledger.balance()

    async with ledger.application(way, ledger.url if "AUTHORIZATION" in change else url_of(ledger, user)) as application:
        for _ in range(2):
            await application.commit(work)
        await until(is_committed_twice)

    assert [tenant, tenant] == await ledger.scalar("SELECT array_agg(role) FROM audit")


@on("", "postgresql:xa,local")
@pytest.mark.parametrize("has_plpgsql", [True, False])
async def test_the_role_that_an_engine_sets_on_connecting_is_kept(ledger: Ledger, way: str, has_plpgsql: bool) -> None:
    user, tenant = await user_with_a_tenant_role(ledger)
    login = f"l{uuid.uuid4().hex[:8]}"
    await ledger.execute(f"CREATE USER {login} NOINHERIT IN ROLE {user}")
    if not has_plpgsql:
        await ledger.execute("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    engine = create_async_engine(url_of(ledger, login))
    event.listen(engine.sync_engine, "connect", lambda adapted, _: adapted.run_async(lambda own: own.execute(f"SET ROLE {user}")))

    async def work(session: AsyncSession) -> None:
        assert user == await session.scalar(text("SELECT current_user"))
        await session.execute(text(f"SET LOCAL ROLE {tenant}"))
        await spend(session)

    async with ledger.application(way, engine) as application:
        for _ in range(2):
            await application.commit(work)
    await engine.dispose()

    assert 80 == await ledger.balance()
