"""The users of a PostgreSQL database share their locks whatever their search paths, or are refused with advice that works."""

import asyncio
import os
import re
import subprocess
import sys
from itertools import combinations, product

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


async def with_path(world: SqlWorld, schema: str, *others: str) -> SqlWorld:
    await world.execute(f'CREATE SCHEMA "{schema}"')
    return SqlWorld(world.entered, world.url.update_query_dict({"options": ",".join([f'-csearch_path="{schema}"', *others])}))


def separation(schema: str) -> str:
    """Returns the manual's statement that keeps a schema apart."""
    return re.search("```sql\n(.*?);\n```", (ROOT / "docs/guides/lock-backends.md").read_text(), re.DOTALL)[1].replace("tenant", schema)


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
@pytest.mark.parametrize("first_lock", ["none", "public", "tenant", "both"])
async def test_the_statement_of_the_manual_gives_a_user_locks_and_jobs_of_its_own_at_any_time(new_sql_world, user_with_schema, first_lock):
    tenant = await user_with_schema()
    schema = tenant.url.username
    if first_lock == "tenant":
        await runs_job(await tenant.backend(), "earlier")
        await run_advice(new_sql_world, await refusal(new_sql_world, Forbidden))
    elif first_lock != "none":
        await runs_job(await new_sql_world.backend(), "earlier")
    if first_lock == "both":
        await new_sql_world.execute(*(f"CREATE VIEW {schema}.{table} AS TABLE public.{table}" for table in COLUMNS))
    await new_sql_world.execute(separation(schema))
    if first_lock == "both":  # The user cannot read the holders that it has to take over.
        await run_advice(new_sql_world, await refusal(tenant, Forbidden))

    first, second = await new_sql_world.backend(), await tenant.backend()
    async with Lock("a", on=first), Lock("a", on=second, timeout=0):
        assert [True, True] == [await runs_job(each) for each in (second, first)]


@on("postgresql-asyncpg", only=DIRECT)
async def test_a_tenant_that_has_connected_before_any_table_existed_does_not_use_those_of_public(new_sql_world):
    tenant = await with_path(new_sql_world, "tenant", "public")
    await new_sql_world.execute(separation("tenant"))
    first, second = await new_sql_world.backend(), await tenant.backend()
    assert [] == await second.contenders("lock", "a")

    async with Lock("a", on=first):
        assert [] == await (await tenant.backend(create_tables=False)).contenders("lock", "a")
        assert [True, True] == [await runs_job(each) for each in (first, second)]


@on(only=DIRECT)
async def test_a_lock_that_is_held_through_a_view_is_kept_when_the_schema_is_marked(new_sql_world):
    tenant = await with_path(new_sql_world, "tenant")
    await runs_job(await new_sql_world.backend())
    hold = await (await tenant.backend()).acquire(lock("a"))
    await new_sql_world.execute(separation("tenant"))

    await refusal(tenant, Busy)
    await hold.proclaim("renewed")
    await hold.release()
    assert await runs_job(await tenant.backend())


@on(only=DIRECT)
async def test_the_advice_for_a_marked_schema_in_which_the_user_cannot_create_tables_works(new_sql_world, sql_server, entered):
    user = await new_user(sql_server[0])
    await runs_job(await new_sql_world.backend())
    await new_sql_world.execute(f"CREATE SCHEMA {user}", f"GRANT USAGE ON SCHEMA {user} TO {user}", separation(user))
    tenant = SqlWorld(entered, new_sql_world.url.set(username=user))
    await run_advice(new_sql_world, await refusal(tenant, Forbidden))

    assert await runs_job(await tenant.backend())


@on(only="postgresql-asyncpg")
@pytest.mark.parametrize("is_separate", [True, False])
@pytest.mark.parametrize("kind", ["table", "view"])
async def test_the_tables_of_a_process_belong_to_one_set_whichever_of_them_each_schema_has(new_sql_world, kind, is_separate):
    subsets = [each for size in range(len(COLUMNS) + 1) for each in combinations(COLUMNS, size)]
    tenant = await with_path(new_sql_world, "tenant", "public")
    for in_public, in_tenant in product(subsets, subsets):
        if kind == "view" and not {*in_tenant} <= {*in_public}:
            continue
        statements = [
            "DROP SCHEMA tenant, public CASCADE; CREATE SCHEMA tenant; CREATE SCHEMA public",
            *[separation("tenant")] * is_separate,
            *(create_statement(table, "postgresql", "public") for table in in_public),
            *(create_statement(table, "postgresql", "tenant") for table in in_tenant if kind == "table"),
            *(f"CREATE VIEW tenant.{table} AS TABLE public.{table}" for table in in_tenant if kind == "view"),
        ]
        await new_sql_world.execute(f"DO $$ BEGIN {'; '.join(statements)}; END $$")
        async with SqlBackend(tenant.url) as first, SqlBackend(new_sql_world.url) as second:
            ran = []
            for backend in first, second:
                try:
                    ran.append(await runs_job(backend))
                except Refused as error:
                    assert not is_separate
                    await run_advice(new_sql_world, error)
                    ran.append(await runs_job(backend))
        rows = await new_sql_world.execute("SELECT count(*) FROM pg_tables WHERE tablename ^@ 'quorate' GROUP BY schemaname")
        assert ([True, is_separate], [(3,)] * (1 + is_separate)) == (ran, rows), (in_public, in_tenant)


@on(only=DIRECT)
async def test_dropping_the_schema_that_took_the_first_lock_keeps_the_locks_and_jobs(new_sql_world):
    await runs_job(await (await with_path(new_sql_world, "temporary")).backend())
    async with Lock("a", on=await new_sql_world.backend()):
        await new_sql_world.execute("DROP SCHEMA temporary CASCADE")

        await refusal(new_sql_world, Busy)
        assert not await runs_job(await new_sql_world.backend())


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
    await new_sql_world.execute(separation(cron.url.username))  # This lets a backend stand in for a process of that release.
    hold = await running.acquire(lock("held"))
    assert await runs_job(running)
    await new_sql_world.execute(f"COMMENT ON SCHEMA {cron.url.username} IS NULL")

    assert await runs_job(first, "another")
    await run_advice(new_sql_world, await refusal(cron, Refused), shares=shares)
    await hold.proclaim("renewed")
    assert hold.is_valid
    assert shares == bool(await first.contenders("lock", "held"))
    assert [False, not shares] == [await runs_job(each) for each in (await cron.backend(), first)]
    await hold.release()
