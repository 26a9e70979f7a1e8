"""The users of a PostgreSQL database share their locks whatever their search paths, or are refused with advice that works."""

import asyncio
import os
import re
import subprocess
import sys

import pytest

from quorate import BadRequest, Busy, Forbidden, Lock, OncePerPeriod, Refused, Skipped, SqlBackend
from quorate.primitives.backends.sql.tables import COLUMNS, create_statement
from tests.contracts.backends import CENTURY, lock, start_waiter
from tests.support.databases import new_user
from tests.support.older_release import install_older_release
from tests.support.paths import ROOT
from tests.support.primitives.sql_backends import SqlWorld, on

DIRECT = "^postgresql"
OLDER_PROCESS = """
import sys, quorate
from quorate.sync import Lock, SqlBackend

backend = SqlBackend(sys.argv[1])
with Lock("free", on=backend, timeout=0):
    try:
        Lock("held", on=backend, timeout=0).acquire()
    except quorate.Busy:
        print(quorate.__file__)
"""


@pytest.fixture
def user_with_schema(new_sql_world, sql_server, entered):
    """Creates a user with a schema of the same name, as PostgreSQL's manual recommends, and returns the user's world."""

    async def create() -> SqlWorld:
        user = await new_user(sql_server[0])
        await new_sql_world.execute(f"CREATE SCHEMA AUTHORIZATION {user}")
        return SqlWorld(entered, new_sql_world.url.set(username=user))

    return create


async def with_path(world: SqlWorld, schema: str) -> SqlWorld:
    await world.execute(f'CREATE SCHEMA "{schema}"')
    return SqlWorld(world.entered, world.url.update_query_dict({"options": f'-csearch_path="{schema}"'}))


async def create_tables_as_release_0_6(world: SqlWorld) -> None:
    await world.execute(*(create_statement(table, "postgresql") for table in COLUMNS))


async def run_advice(world: SqlWorld, error: Exception, *, shares: bool = True) -> None:
    pattern = "As an administrator, run: (.*);" if shares else "as a tenant does, run: (.*);"
    await world.execute(*re.search(pattern, str(error))[1].split("; "))


async def refusal(world: SqlWorld, kind: type[Exception], **options: object) -> Exception:
    with pytest.raises(kind) as refused:
        await (await world.backend(**options)).acquire(lock("a", timeout=0))
    return refused.value


async def runs_job(backend: SqlBackend, name: str = "job") -> bool:
    return not isinstance(await OncePerPeriod(name, period=CENTURY, timezone="UTC", on=backend)(asyncio.sleep)(0), Skipped)


async def assert_shared(first: SqlBackend, second: SqlBackend) -> None:
    hold = await first.acquire(lock("shared"))
    waiting = await start_waiter(second, lock("shared"))
    assert not waiting.done()
    await hold.release()
    await (await waiting).release()
    assert [True, False] == [await runs_job(each, "shared") for each in (second, first)]


@on("postgresql-psycopg", only=DIRECT)
async def test_another_search_path_of_the_same_user_finds_the_locks_and_jobs(new_sql_world):
    first, second, reader = [await (await with_path(new_sql_world, schema)).backend() for schema in ("web", "Cron-%s", "reader")]
    async with Lock("a", on=first) as grant:
        assert [grant.token] == [each.token for each in await reader.contenders("lock", "a")]

    await assert_shared(first, second)


@on(only=DIRECT)
async def test_the_latest_release_shares_the_locks_through_the_views(new_sql_world, tmp_path):
    first, other = await new_sql_world.backend(), await with_path(new_sql_world, "cron")
    words = [sys.executable, "-P", "-c", OLDER_PROCESS, other.url.render_as_string(hide_password=False)]
    environment = os.environ | install_older_release(tmp_path)
    async with Lock("held", on=first):
        await runs_job(await other.backend())
        ended = await asyncio.to_thread(subprocess.run, words, env=environment, capture_output=True, text=True)

    assert ended.stdout.startswith(str(tmp_path)), ended.stderr


@on(only=DIRECT)
async def test_the_statements_of_the_manual_give_a_tenant_locks_and_jobs_of_its_own(new_sql_world):
    first, tenant = await new_sql_world.backend(), await with_path(new_sql_world, "tenant")
    assert await runs_job(first)
    await new_sql_world.execute(
        *re.search("```sql\n(.*?)\n```", (ROOT / "docs/guides/lock-backends.md").read_text(), re.DOTALL)[1].splitlines()
    )

    async with Lock("a", on=first), Lock("a", on=(second := await tenant.backend()), timeout=0):
        assert await runs_job(second)


@on(only=DIRECT)
@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
async def test_processes_with_different_search_paths_that_start_together_get_one_holder(new_sql_world, isolation):
    await new_sql_world.execute(f"ALTER DATABASE {new_sql_world.url.database} SET default_transaction_isolation = '{isolation}'")
    backends = [await (await with_path(new_sql_world, f"s{number}")).backend() for number in range(8)]
    attempts = await asyncio.gather(*(each.acquire(lock("a", timeout=0)) for each in backends), return_exceptions=True)

    [hold] = [each for each in attempts if not isinstance(each, Busy)]
    await hold.release()


@on("postgresql-asyncpg", only=DIRECT)
@pytest.mark.parametrize("shares", [True, pytest.param(False, marks=pytest.mark.full)])
async def test_another_user_is_refused_until_an_administrator_has_decided(new_sql_world, user_with_schema, shares):
    web, cron = await user_with_schema(), await user_with_schema()
    first = await web.backend()
    async with Lock("a", on=first):
        await run_advice(new_sql_world, await refusal(cron, Forbidden), shares=shares)
        second = await cron.backend()
        assert shares == bool(await second.contenders("lock", "a"))

    assert [True, not shares] == [await runs_job(each) for each in (first, second)]


@on(only=DIRECT)
async def test_the_tables_of_a_less_privileged_user_are_not_used_unasked(new_sql_world, user_with_schema):
    """Their triggers would run with the privileges of the administrator."""
    await runs_job(await (await user_with_schema()).backend())

    assert "which another user owns" in str(await refusal(new_sql_world, Forbidden))


@on(only=DIRECT)
async def test_without_create_tables_the_advice_leads_to_the_existing_tables(new_sql_world):
    first, other = await new_sql_world.backend(), await with_path(new_sql_world, "cron")
    await runs_job(first)
    await run_advice(new_sql_world, await refusal(other, BadRequest, create_tables=False))

    await assert_shared(first, await other.backend(create_tables=False))


@on(only=DIRECT)
async def test_the_advice_for_missing_tables_names_the_schema_of_the_user(new_sql_world, user_with_schema):
    user = await user_with_schema()
    await run_advice(new_sql_world, await refusal(user, BadRequest, create_tables=False))

    assert await runs_job(await user.backend(create_tables=False))
    assert [] == await new_sql_world.execute("SELECT FROM pg_tables WHERE schemaname = 'public'")


@on(only=DIRECT)
async def test_a_search_path_without_a_usable_schema_is_named(new_sql_world, entered):
    world = SqlWorld(entered, new_sql_world.url.update_query_dict({"options": "-csearch_path=absent"}))

    assert "search_path names no schema" in str(await refusal(world, BadRequest))


@on(only=DIRECT)
async def test_a_dropped_table_is_created_beside_the_others(new_sql_world, entered):
    await runs_job(await new_sql_world.backend())
    await new_sql_world.execute("DROP TABLE quorate_runs", "CREATE SCHEMA cron")
    other = SqlWorld(entered, new_sql_world.url.update_query_dict({"options": "-csearch_path=cron,public"}))

    await assert_shared(await new_sql_world.backend(), await other.backend())


@on("postgresql-psycopg", only=DIRECT)
@pytest.mark.parametrize("shares", [True, pytest.param(False, marks=pytest.mark.full)])
async def test_only_the_younger_of_two_sets_of_tables_is_refused_and_the_advice_keeps_its_holders_and_jobs(
    new_sql_world, user_with_schema, shares
):
    web, cron = await user_with_schema(), await user_with_schema()
    for world in web, cron:
        await create_tables_as_release_0_6(world)
    first, running = await web.backend(), await cron.backend()
    comment = f"COMMENT ON TABLE {cron.url.username}.quorate_locks IS "
    await new_sql_world.execute(f"{comment} 'separate'")  # This lets a backend stand in for a process of that release.
    hold = await running.acquire(lock("held"))
    assert await runs_job(running)
    await new_sql_world.execute(f"{comment} NULL")

    assert await runs_job(first, "another")
    await run_advice(new_sql_world, await refusal(cron, Refused), shares=shares)
    await hold.proclaim("renewed")
    assert hold.is_valid
    assert shares == bool(await first.contenders("lock", "held"))
    assert [False, not shares] == [await runs_job(each) for each in (await cron.backend(), first)]
    await hold.release()
