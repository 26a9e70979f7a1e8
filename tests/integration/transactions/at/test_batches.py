"""A batch whose statements are captured together has the results, the locks and the undo of the same statements run one at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.errors import BadRequest, Refused
from quorate.transactions import Outcome
from tests.support.transactions.at.shop import Shop, Stop, in_gate_on, run
from tests.support.waiting import PATIENCE_S

IDS = range(1, 13)
NODE = "CREATE TABLE node (id INT PRIMARY KEY, n INT CHECK (n >= 0), code INT UNIQUE)"
NODES = f"INSERT INTO node (id, n, code) VALUES {', '.join(f'({id}, 0, {id})' for id in IDS)}"
ROWS = "SELECT * FROM node ORDER BY 1, 2"
ADD = "UPDATE node SET n = n + :n WHERE id = :id"
SKIP_THREE = (
    "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN IF OLD.id = 3 AND NEW.n = {} THEN {} RETURN NULL; END IF; "
    "RETURN NEW; END $$"
)
SKIPPING = "CREATE TRIGGER skip BEFORE UPDATE ON node FOR EACH ROW EXECUTE FUNCTION skip()"
ON_POSTGRESQL = pytest.mark.parametrize("shop", ["postgresql"], indirect=True)

Work = Callable[[AsyncSession], Awaitable[object]]


def batch(statement: str, ids: Sequence[int] = IDS, **values: Callable[[int], object]) -> Work:
    """Returns a function that runs the statement for each of the ids, and returns the row count."""

    async def work(session: AsyncSession) -> int:
        result = await session.execute(text(statement), [{"id": id, "n": 1} | {name: of(id) for name, of in values.items()} for id in ids])
        return result.rowcount

    return work


async def undone(shop: Shop, work: Work) -> tuple[object, list[tuple[object, ...]]]:
    """Returns the result of the work and the rows after its session, and checks that a rollback restores the rows."""
    before = await shop.rows(ROWS)
    with pytest.raises(Stop):
        async with shop.tx.begin(timeout=PATIENCE_S) as deal:
            async with shop.database.session() as session:
                result = await work(session)
            rows = await shop.rows(ROWS)
            raise Stop
    assert (Outcome.ROLLED_BACK, before) == (deal.outcome, await shop.rows(ROWS))
    return result, rows


@in_gate_on("postgresql")
async def test_a_batch_can_repeat_rows_and_miss_rows(shop: Shop) -> None:
    ids = [5, 4, 3, 4, 99, 2, 1, 5, 5, 98, 6, 7]
    await shop.execute(NODE, NODES)
    async with shop.tx:
        assert (10, [(id, ids.count(id), id) for id in IDS]) == await undone(shop, batch(ADD, ids))
        assert (7, [(id, 0, id) for id in IDS[7:]]) == await undone(shop, batch("DELETE FROM node WHERE id = :id", ids))


@pytest.mark.full
async def test_a_statement_sees_the_version_that_an_earlier_one_has_written(shop: Shop) -> None:
    versions = iter([0, 7, 0, 0, 0, 0, 1, 0, 0, 2])
    work = batch("UPDATE node SET n = n + 1 WHERE id = :id AND n = :n", [1, 2, 3, 4, 5, 6, 1, 1, 2, 1], n=lambda _: next(versions))
    await shop.execute(NODE, NODES)
    async with shop.tx:
        row_count, rows = await undone(shop, work)

    assert (8, [3, 1, 1, 1, 1, 1, 0]) == (row_count, [n for _, n, _ in rows[:7]])


@pytest.mark.full
async def test_unique_values_that_move_along_a_batch_are_restored_in_the_opposite_order(shop: Shop) -> None:
    ids = [7, 2, 11, 5, 1, 12, 9, 3, 8, 4, 10, 6]
    codes = dict(zip(ids, [0, *ids]))
    await shop.execute(NODE, NODES)
    async with shop.tx:
        work = batch("UPDATE node SET code = :n WHERE id = :id", ids, n=codes.__getitem__)
        assert (12, [(id, 0, codes[id]) for id in IDS]) == await undone(shop, work)


@pytest.mark.parametrize("shop", ["mariadb", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("sqlite", "mysql"))], indirect=True)
async def test_the_statements_before_a_failed_one_remain_and_are_undone(shop: Shop) -> None:
    async def work(session: AsyncSession) -> None:
        with pytest.raises(DBAPIError):
            await batch(ADD, n=lambda id: -1 if id == 5 else 1)(session)
        with pytest.raises(IntegrityError):
            await batch("INSERT INTO node VALUES (:id, 9, NULL)", [20, 21, 1, 22])(session)

    await shop.execute(NODE, NODES)
    async with shop.tx:
        assert (None, [*((id, int(id < 5), id) for id in IDS), (20, 9, None), (21, 9, None)]) == await undone(shop, work)


@pytest.mark.full
async def test_a_batch_that_fails_inside_a_savepoint_leaves_nothing(shop: Shop) -> None:
    async def work(session: AsyncSession) -> object:
        with pytest.raises(IntegrityError):
            async with session.begin_nested():
                await batch("UPDATE node SET code = :n WHERE id = :id", n=lambda id: min(id, 9) + 100)(session)
        return await batch(ADD)(session)

    await shop.execute(NODE, NODES)
    async with shop.tx:
        assert (12, [(id, 1, id) for id in IDS]) == await undone(shop, work)


@pytest.mark.full
@ON_POSTGRESQL
async def test_a_session_cannot_commit_after_the_driver_has_given_up_in_the_middle_of_a_batch(shop: Shop) -> None:
    await shop.execute(NODE, NODES)
    async with shop.tx:
        with pytest.raises(Refused, match="could not be recorded"):
            async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
                with suppress(DBAPIError):
                    await batch(ADD, n=lambda id: object() if id == 9 else 1)(session)

    assert [(id, 0, id) for id in IDS] == await shop.rows(ROWS)


@pytest.mark.full
@pytest.mark.parametrize("copy_count", [0, 1])
async def test_a_batch_deletes_the_rows_of_an_association_table_without_a_key(shop: Shop, copy_count: int) -> None:
    rows = ", ".join(f"({id}, {n})" for id in [*IDS, *[4] * copy_count] for n in (1, 2))
    await shop.execute("CREATE TABLE node (id INT, n INT)", f"INSERT INTO node VALUES {rows}")
    async with shop.tx:
        work = batch("DELETE FROM node WHERE id = :id AND n = :n", [1, 2, 2, 99, *IDS[2:]])
        assert (12 + copy_count, sorted((id, 2) for id in [*IDS, *[4] * copy_count])) == await undone(shop, work)


@pytest.mark.full
async def test_a_cascade_can_reach_the_rows_of_later_statements(shop: Shop) -> None:
    await shop.execute(
        "CREATE TABLE node (id INT PRIMARY KEY, a INT, b INT, FOREIGN KEY (a) REFERENCES node (id) ON DELETE CASCADE, "
        "FOREIGN KEY (b) REFERENCES node (id) ON DELETE SET NULL)",
        *(f"INSERT INTO node VALUES ({id}, {1 if id in (2, 6) else 'NULL'}, {3 if id > 4 else 'NULL'})" for id in IDS),
    )
    async with shop.tx:
        work = batch("DELETE FROM node WHERE id = :id", [1, 2, 3, 99, 5, 6, 7, 8])
        assert (5, [(id, None, None) for id in (4, 9, 10, 11, 12)]) == await undone(shop, work)


@pytest.mark.full
async def test_a_row_cannot_reference_a_later_row_of_its_batch(shop: Shop) -> None:
    await shop.execute("CREATE TABLE node (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES node (id))")
    async with shop.tx:
        with pytest.raises(IntegrityError):
            async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
                await batch("INSERT INTO node VALUES (:id, :n)", n=lambda _: 12)(session)


@pytest.mark.full
async def test_a_row_that_reads_its_table_sees_the_earlier_rows_of_its_batch(shop: Shop) -> None:
    await shop.execute(NODE)
    async with shop.tx:
        work = batch("INSERT INTO node VALUES (:id, (SELECT count(*) FROM node AS earlier), NULL)")
        assert (12, [(id, id - 1, None) for id in IDS]) == await undone(shop, work)


@pytest.mark.full
async def test_a_batch_waits_for_the_global_lock_of_a_row_that_it_misses(shop: Shop) -> None:
    async def miss() -> None:
        async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
            await batch(ADD)(session)

    await shop.execute(NODE, NODES)
    async with shop.tx, shop.tx.begin(timeout=PATIENCE_S):
        async with shop.database.session() as session:
            await run(session, "DELETE FROM node WHERE id = 6")
        with pytest.raises(Refused, match="node 6 is locked"):
            await asyncio.create_task(miss(), context=Context())


@pytest.mark.full
@ON_POSTGRESQL
async def test_a_row_that_a_trigger_skips_is_not_counted(shop: Shop) -> None:
    await shop.execute(NODE, NODES, SKIP_THREE.format(1, ""), SKIPPING)
    async with shop.tx:
        assert (11, [(id, int(id != 3), id) for id in IDS]) == await undone(shop, batch(ADD))


@pytest.mark.full
@ON_POSTGRESQL
@pytest.mark.parametrize(
    ("trigger", "why"),
    [(SKIP_THREE.format(1, "UPDATE node SET n = 5 WHERE id = 12;"), "did not record"), (SKIP_THREE.format(0, ""), "affected 0 rows")],
    ids=["writes another row instead", "skips a row of the undo"],
)
async def test_a_batch_is_refused_if_a_trigger_makes_its_undo_inexact(shop: Shop, trigger: str, why: str) -> None:
    await shop.execute(NODE, NODES, trigger, SKIPPING)
    async with shop.tx:
        with pytest.raises(BadRequest, match=why):
            async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
                await batch(ADD, IDS[:10])(session)


@pytest.mark.full
@ON_POSTGRESQL
@pytest.mark.parametrize("volatility", ["STABLE", "VOLATILE"])
@pytest.mark.parametrize(
    "use",
    [
        "ALTER TABLE node ALTER n SET DEFAULT so_far()",
        "ALTER TABLE node ALTER n SET DEFAULT 0, ADD CHECK (so_far() = id - 1)",
        "CREATE TRIGGER number BEFORE INSERT ON node FOR EACH ROW EXECUTE FUNCTION number()",
    ],
    ids=["default", "check", "trigger"],
)
async def test_a_function_of_the_table_sees_the_earlier_rows_of_a_batch(shop: Shop, use: str, volatility: str) -> None:
    so_far = f"CREATE FUNCTION so_far() RETURNS int LANGUAGE sql {volatility} AS 'SELECT count(*)::int FROM node'"
    number = f"CREATE FUNCTION number() RETURNS trigger LANGUAGE plpgsql {volatility} AS 'BEGIN NEW.n = so_far(); RETURN NEW; END'"
    await shop.execute(NODE, so_far, number, use)
    async with shop.tx:
        _, rows = await undone(shop, batch("INSERT INTO node (id) VALUES (:id)"))
    assert [(id, 0 if "CHECK" in use else id - 1, None) for id in IDS] == rows


@pytest.mark.full
async def test_a_batch_can_have_more_values_than_one_statement(shop: Shop) -> None:
    names = [f"c{index}" for index in range(140)]
    values = dict.fromkeys(names, int)
    await shop.execute(f"CREATE TABLE node (id INT PRIMARY KEY, {', '.join(f'{name} INT' for name in names)})")
    insert = batch(f"INSERT INTO node VALUES (:id, {', '.join(f':{name}' for name in names)})", range(510), **values)
    delete = batch(f"DELETE FROM node WHERE id = :id AND {' AND '.join(f'{name} = :{name}' for name in names)}", range(510), **values)
    async with shop.tx:
        assert 510 == (await undone(shop, insert))[0]
        async with shop.tx.begin(timeout=PATIENCE_S), shop.database.session() as session:
            await insert(session)
        assert (510, []) == await undone(shop, delete)
