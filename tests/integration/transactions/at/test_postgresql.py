"""AT mode on PostgreSQL: hidden writes, and row images that survive its types and settings."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate.errors import BadRequest, QuorateError, Refused
from quorate.transactions import Outcome
from tests.support.databases import Server, as_administrator, new_user
from tests.support.transactions.at.shop import WAITING, Shop, Stop, change, run
from tests.support.waiting import PATIENCE_S, until

FUNCTION = """
CREATE FUNCTION spend() RETURNS int LANGUAGE sql AS 'UPDATE hidden SET n = n - 1; SELECT 1';
CREATE FUNCTION harmless() RETURNS int LANGUAGE sql AS 'SELECT 1'
"""
TRIGGER = """
CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN UPDATE hidden SET n = n + 1; RETURN NEW; END $$;
CREATE TRIGGER log AFTER UPDATE ON item FOR EACH ROW EXECUTE FUNCTION log()
"""
STAMP = """
CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.stamp = 'changed'; RETURN NEW; END $$;
CREATE TRIGGER stamp BEFORE UPDATE ON item FOR EACH ROW EXECUTE FUNCTION stamp()
"""
DEFERRED = TRIGGER.replace("CREATE TRIGGER", "CREATE CONSTRAINT TRIGGER").replace("ON item", "ON item DEFERRABLE INITIALLY DEFERRED")
TABLES = (
    "CREATE TABLE item (id int PRIMARY KEY, n int, stamp text)",
    "INSERT INTO item VALUES (1, 10, 'new')",
    "CREATE TABLE hidden (id int PRIMARY KEY, n int)",
    "INSERT INTO hidden VALUES (1, 10)",
    "CREATE TABLE part (id int PRIMARY KEY, item int REFERENCES item ON DELETE CASCADE)",
    "INSERT INTO part VALUES (1, 1)",
)


@pytest.fixture(params=["asyncpg", pytest.param("psycopg", marks=pytest.mark.full)])
async def shop(request: pytest.FixtureRequest, postgresql: Server, tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop("postgresql", postgresql.url(await postgresql.new_database(), request.param), tmp_path / "log")
    yield shop
    await shop.close()


@pytest.mark.full
@pytest.mark.parametrize(
    ("definition", "statements"),
    [
        (FUNCTION, ["SELECT spend()"]),
        (FUNCTION, ["UPDATE item SET n = 1", "SELECT public.spend()"]),
        (TRIGGER, ["UPDATE item SET n = 1"]),
        (DEFERRED, ["UPDATE item SET n = 1"]),
    ],
    ids=["function", "function after an update", "trigger", "deferred trigger"],
)
async def test_hidden_writes_are_detected_before_the_commit(shop: Shop, definition: str, statements: list[str]) -> None:
    await shop.execute(*TABLES, *filter(str.strip, definition.replace("$$;", "$$\n;;").replace("SELECT 1';", "SELECT 1'\n;;").split(";;")))
    async with shop.tx:
        with pytest.raises(BadRequest, match="which AT mode did not record"):
            async with shop.tx.begin(), shop.database.session() as session:
                await run(session, *statements)

    assert [(10, 10, 1)] == await shop.rows("SELECT item.n, hidden.n, part.id FROM item, hidden, part")


async def test_a_function_that_writes_nothing_and_a_trigger_that_changes_its_own_row_are_allowed(shop: Shop) -> None:
    await shop.execute(
        *TABLES, *FUNCTION.strip().replace("SELECT 1';", "SELECT 1'\n;;").split(";;"), *STAMP.replace("$$;", "$$\n;;").split(";;")
    )
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin():
                async with shop.database.session() as session:
                    await run(session, "UPDATE item SET n = harmless() + 1")
                assert [(2, "changed")] == await shop.rows("SELECT n, stamp FROM item")
                await shop.execute("DROP TRIGGER stamp ON item")
                raise Stop

    assert [(10, "new")] == await shop.rows("SELECT n, stamp FROM item")


TYPES = {
    "a numeric(30, 10)": "12345678901234567890.0123456789",
    "b timestamptz": "'2024-03-31 02:30:00.123456+02'",
    "c timestamp": "'infinity'",
    "d bytea": r"'\x00ff27'",
    "e json": """'{"b": 1,  "a": [1, 2]}'""",
    "f jsonb": """'{"b": 1.50, "a": null}'""",
    "g text[]": "ARRAY['x,y', NULL, '\"', '']",
    "h double precision": "0.1::float8 + 0.2::float8",
    "i real": "0.1",
    "j interval": "'1 mon -2 days 03:04:05.6'",
    "k uuid": "'7a1f0c9e-5b5e-4f0e-8c0b-3f6f5f0f9a11'",
    "l int4range": "'[1,5)'",
    "m boolean": "true",
    "n text": "'it''s \\:odd %s %' || '(x)s'",  # SQLAlchemy 2.0 would take the unsplit text for a parameter.
    "o char(5)": "'ab'",
    "p date": "'2024-02-29'",
    "q time": "'23:59:59.999999'",
    "r inet": "'10.0.0.1/8'",
}


async def test_undo_restores_every_column_type(shop: Shop) -> None:
    columns = ", ".join(TYPES)
    await shop.execute(
        f"CREATE TABLE item (one int, two text, {columns}, computed int GENERATED ALWAYS AS (one * 2) STORED, "
        "always int GENERATED ALWAYS AS IDENTITY, PRIMARY KEY (two, one))"
    )
    names = ", ".join(column.split()[0] for column in TYPES)
    await shop.execute(
        f"INSERT INTO item (one, two, {names}) VALUES (1, 'x', {', '.join(TYPES.values())})", "INSERT INTO item (one, two) VALUES (2, 'x')"
    )
    everything = "SELECT item::text FROM item ORDER BY one"
    before = await shop.rows(everything)
    async with shop.tx:
        for statement in (f"UPDATE item SET {', '.join(f'{column.split()[0]} = NULL' for column in TYPES)}", "DELETE FROM item"):
            with pytest.raises(Stop):
                async with shop.tx.begin():
                    async with shop.database.session() as session:
                        await run(session, "SET LOCAL TimeZone = 'Asia/Tokyo'", statement)
                    raise Stop

    assert before == await shop.rows(everything)


@pytest.mark.full
async def test_a_row_is_read_for_update_only_once_it_is_committed(shop: Shop) -> None:
    await shop.execute(*TABLES)
    read = text("SELECT n FROM item WHERE id = :id FOR UPDATE")
    async with shop.tx:
        async with shop.tx.begin():
            async with shop.database.session() as session:
                await run(session, "UPDATE item SET n = 11")
                assert 11 == await session.scalar(read, {"id": 1})
            with pytest.raises(Refused, match="which is undecided"):
                await change(shop, "SELECT n FROM item WHERE id = 1 FOR UPDATE")
            reading = asyncio.create_task(change(shop, "SELECT n FROM item WHERE id = 1 FOR UPDATE", lock_s=PATIENCE_S))
        await reading


@pytest.mark.full
async def test_concurrently_inserted_rows_are_neither_changed_nor_missed(shop: Shop) -> None:
    """Many transactions run concurrently, and each adds to the rows that it finds."""
    await shop.execute(*TABLES[:2])

    async def add(number: int) -> None:
        await change(shop, "UPDATE item SET n = n + 1 WHERE n >= 10", lock_s=PATIENCE_S)

    async with shop.tx:
        await asyncio.gather(*map(add, range(20)))

    assert [(30,)] == await shop.rows("SELECT n FROM item")


WRITING_FUNCTION = "CREATE FUNCTION {} RETURNS {} LANGUAGE plpgsql AS $$ BEGIN UPDATE hidden SET n = n + 1; RETURN {}; END $$"


@pytest.mark.full
async def test_writes_are_noticed_however_their_function_is_reached(shop: Shop) -> None:
    await shop.execute(
        *TABLES,
        WRITING_FUNCTION.format("initcap(int)", "int", 1),
        WRITING_FUNCTION.format("noted()", "trigger", "NEW"),
        "CREATE FUNCTION wipe() RETURNS void LANGUAGE sql AS 'TRUNCATE hidden'",
        "CREATE VIEW spending AS SELECT initcap(1) AS n",
        "CREATE TABLE invoice (id int PRIMARY KEY, number int DEFAULT initcap(1))",
        "CREATE TABLE event (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE event_all PARTITION OF event DEFAULT",
        "CREATE TRIGGER noted AFTER INSERT ON event_all FOR EACH ROW EXECUTE FUNCTION noted()",
    )
    async with shop.tx:
        for statement in (
            "SELECT initcap(1)",
            "UPDATE item SET n = initcap(1)",
            "SELECT n FROM spending",
            "SELECT wipe()",
            "INSERT INTO invoice (id) VALUES (1)",
            "INSERT INTO event VALUES (1)",
        ):
            await shop.assert_refused("which AT mode did not record", statement)

    assert [(10,)] == await shop.rows("SELECT n FROM hidden")


async def test_a_key_with_a_time_zone_has_the_same_global_lock_in_every_zone(shop: Shop) -> None:
    await shop.execute("CREATE TABLE event (at timestamptz PRIMARY KEY, n int)", "INSERT INTO event VALUES ('2024-01-01 00:00+00', 1)")
    async with shop.tx, shop.tx.begin():
        async with shop.database.session() as session:
            await run(session, "SET LOCAL TimeZone = 'Asia/Tokyo'", "UPDATE event SET n = 2")
        with pytest.raises(Refused, match="which is undecided"):
            await change(shop, "UPDATE event SET n = 3")


@pytest.mark.full
async def test_deferred_constraints_and_the_search_path_apply_to_the_undo_too(shop: Shop) -> None:
    await shop.execute(
        "CREATE SCHEMA tenant",
        "CREATE TABLE seat (id int PRIMARY KEY)",
        "CREATE TABLE tenant.seat (id int PRIMARY KEY, place int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO tenant.seat VALUES (1, 1), (2, 2)",
    )
    swap = ["UPDATE seat SET place = 2 WHERE id = 1", "UPDATE seat SET place = 1 WHERE id = 2"]
    async with shop.tx:
        await shop.assert_undone("seat, tenant.seat", ["INSERT INTO seat VALUES (1)", "SET LOCAL search_path = tenant", *swap])
        deal = await shop.rolled_back("DELETE FROM tenant.seat", meanwhile=["INSERT INTO tenant.seat VALUES (3, 2)"])

    assert (Outcome.MIXED, [(1, 1), (3, 2)]) == (deal.outcome, await shop.rows("SELECT * FROM tenant.seat ORDER BY id"))


@pytest.fixture
async def tenants(postgresql: Server, tmp_path: Path) -> AsyncIterator[tuple[Shop, Shop, str]]:
    """A shop as an ordinary user under row-level security, the same shop as its administrator, and a role that the user may assume."""
    name = await postgresql.new_database()
    user, role = await new_user(postgresql, "CREATE ON SCHEMA public", database=name), await new_user(postgresql)
    await as_administrator(
        postgresql,
        "CREATE TABLE orders (id int PRIMARY KEY, tenant text, n int)",
        "INSERT INTO orders VALUES (1, 'a', 1), (2, 'b', 1)",
        "CREATE FUNCTION tenant() RETURNS text STABLE LANGUAGE sql AS $$ SELECT current_setting('app.tenant', true) $$",
        "ALTER TABLE orders ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY own ON orders USING (tenant = tenant())",
        "CREATE TABLE ledger (id int PRIMARY KEY)",
        f"GRANT ALL ON orders TO {role}",
        f"GRANT SELECT, INSERT ON ledger TO {user}",
        f"ALTER ROLE {user} NOINHERIT",
        f"GRANT {role} TO {user}",
        database=name,
    )
    shops = [Shop("postgresql", postgresql.url(name, "asyncpg", each), tmp_path / "log") for each in (user, None)]
    yield shops[0], shops[1], role
    for shop in shops:
        await shop.close()


@pytest.mark.full
async def test_the_undo_runs_with_the_role_and_settings_of_each_statement(tenants: tuple[Shop, Shop, str]) -> None:
    shop, administrator, role = tenants
    statements = [
        f"SET LOCAL ROLE {role}",
        "SET LOCAL app.tenant = 'a'",
        "INSERT INTO orders VALUES (3, 'a', 1)",
        "UPDATE orders SET n = 2",
        "SELECT set_config('app.tenant', 'b', true)",
        "DELETE FROM orders",
    ]
    async with shop.tx:
        deal = await shop.rolled_back(statements)

    assert Outcome.ROLLED_BACK is deal.outcome
    assert [(1, "a", 1), (2, "b", 1)] == await administrator.rows("SELECT * FROM orders ORDER BY id")


async def test_a_change_that_the_user_could_not_undo_is_refused_or_reported(tenants: tuple[Shop, Shop, str]) -> None:
    shop, administrator, role = tenants
    insert = [f"SET LOCAL ROLE {role}", "SET LOCAL app.tenant = 'a'", "INSERT INTO orders VALUES (3, 'a', 1)"]
    async with shop.tx:
        await shop.assert_refused("permission denied", "INSERT INTO ledger VALUES (1)")
        await administrator.execute("CREATE POLICY kept ON orders AS RESTRICTIVE FOR DELETE USING (false)")
        await shop.assert_refused("affected 0 rows", *insert)
        await administrator.execute("DROP POLICY kept ON orders")
        with pytest.raises(Stop):
            async with shop.tx.begin() as deal:
                async with shop.database.session() as session:
                    await run(session, *insert)
                await administrator.execute("CREATE POLICY nothing ON orders AS RESTRICTIVE USING (false)")
                raise Stop

    assert Outcome.MIXED is deal.outcome
    assert "orders 3 is missing or is hidden by row-level security" in str(deal.differences)


async def test_a_setting_with_a_computed_name_is_restored_and_a_revoked_role_is_reported(tenants: tuple[Shop, Shop, str]) -> None:
    shop, administrator, role = tenants
    await administrator.execute("ALTER POLICY own ON orders USING (tenant = current_setting('app.' || 'client', true))")
    statements = [f"SET LOCAL ROLE {role}", "SET LOCAL app.client = 'a'", "UPDATE orders SET n = 2"]
    async with shop.tx:
        restored = await shop.rolled_back(statements)
        with pytest.raises(Stop):
            async with shop.tx.begin() as revoked:
                async with shop.database.session() as session:
                    await run(session, *statements)
                await administrator.execute(f"REVOKE {role} FROM {shop.database.engine.url.username}")
                raise Stop

    assert (Outcome.ROLLED_BACK, Outcome.MIXED) == (restored.outcome, revoked.outcome)


async def test_writes_that_the_server_would_round_repeat_or_reject_are_handled(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE job (id int PRIMARY KEY, weight float8, worker int)",
        "INSERT INTO job SELECT n, 0.1::float8 + 0.2::float8 FROM generate_series(1, 1000) AS n",
        "CREATE TABLE page (title text UNIQUE, slug text GENERATED ALWAYS AS (title || n::text) STORED PRIMARY KEY, n int)",
        "INSERT INTO page (title, n) VALUES ('a', 1)",
        "CREATE TABLE log (n int)",
        "CREATE PUBLICATION everything FOR TABLE log",
    )
    pick = "SELECT id FROM job ORDER BY random() LIMIT 1 FOR UPDATE SKIP LOCKED"
    take = f"WITH next AS ({pick}) UPDATE job SET worker = 1 FROM next WHERE job.id = next.id"
    async with shop.tx:
        await shop.assert_undone(
            "job", ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SET LOCAL extra_float_digits = 0", "DELETE FROM job"]
        )
        await shop.assert_undone("job", take)
        await shop.assert_refused("changed the key", "INSERT INTO page (title, n) VALUES ('a', 1) ON CONFLICT (title) DO UPDATE SET n = 2")
        await shop.assert_refused("replica identity", "INSERT INTO log VALUES (1)")


async def test_a_write_on_the_drivers_own_connection_is_refused(shop: Shop) -> None:
    await shop.execute(*TABLES)
    async with shop.tx:
        with pytest.raises(BadRequest, match="the raw driver connection"):
            async with shop.tx.begin(), shop.database.session() as session:
                raw = await (await session.connection()).get_raw_connection()
                await raw.driver_connection.execute("DELETE FROM hidden")

    assert [(10,)] == await shop.rows("SELECT n FROM hidden")


@pytest.mark.full
async def test_an_upsert_that_loses_a_race_is_not_mistaken_for_a_hidden_write(shop: Shop) -> None:
    """The older index pauses the upsert after its check for conflicts and before it reaches the primary key."""
    await shop.execute(
        "CREATE FUNCTION pause(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql "
        "AS $$ BEGIN PERFORM pg_advisory_xact_lock(n); RETURN n; END $$",
        "CREATE TABLE counter (id int, n int)",
        "CREATE INDEX ON counter (pause(n))",
        "ALTER TABLE counter ADD PRIMARY KEY (id)",
    )
    async with shop.tx, shop.database.engine.connect() as other:
        await other.execute(text("SELECT pg_advisory_xact_lock(1)"))
        upsert = asyncio.create_task(change(shop, "INSERT INTO counter VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET n = counter.n + 1"))
        await until(lambda: shop.rows(WAITING), "the upsert is paused")
        await other.execute(text("INSERT INTO counter VALUES (1, 5)"))
        await other.commit()
        await upsert

    assert [(6,)] == await shop.rows("SELECT n FROM counter")


async def test_the_check_that_is_sent_with_the_commit_allows_exactly_the_recorded_writes(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE stock (id int PRIMARY KEY, n int)",
        "INSERT INTO stock VALUES (1, 0), (2, 0)",
        "CREATE FUNCTION restock() RETURNS int LANGUAGE sql AS 'UPDATE stock SET n = 9 WHERE id = 2 RETURNING n'",
        "CREATE TABLE event (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE event_all PARTITION OF event DEFAULT",
    )
    update = "UPDATE stock SET n = n + 1 WHERE id = 1"

    async def commit(*statements: str) -> None:
        async with shop.tx.begin(), shop.database.session() as session:
            await run(session, *statements)

    async with shop.tx:
        for _ in range(3):  # The first change of each kind is checked in a separate request, together with the dry run of its undo.
            await commit(update)
            await shop.assert_refused("of stock, which AT mode did not record", "UPDATE stock SET n = restock() WHERE id = 1")
        with pytest.raises(QuorateError, match="track_counts is off"):
            await commit(update, "SET LOCAL track_counts = off", "SELECT restock()")
        for id in range(3):
            await commit(f"INSERT INTO event_all VALUES ({id})")

    assert [(1, 3), (2, 0)] == await shop.rows("SELECT id, n FROM stock ORDER BY id")
