"""Inside a global transaction, a write on an ordinary session or connection is compensated or refused."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Engine, NullPool, create_engine, event, insert, make_url, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from quorate import BadRequest, QuorateError
from quorate.sync.transactions import Coordinator, Outcome, Refused, RolledBack, WriteOutsideAction, allow_writes
from tests.support.sync.bank import KINDS, MODES, OPENING, SERVERS, Entry, Stop, Store, add, new_store, only_with_all

every_mode = pytest.mark.parametrize("store", MODES, indirect=True)
every_driver = pytest.mark.parametrize("store", [*KINDS, *only_with_all("postgresql+psycopg2")], indirect=True)


def note(engine: Engine, *notes: str) -> None:
    with engine.begin() as connection:
        connection.execute(insert(Entry), [{"account_id": 1, "note": each} for each in notes])


def run(engine: Engine, *statements: str) -> None:
    with engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def assert_refused(coordinator: Coordinator, write: Callable[[], object]) -> None:
    with pytest.raises(RolledBack, match="is not part of transaction"), coordinator.begin(), pytest.raises(WriteOutsideAction):
        write()


@every_mode
def test_each_kind_of_write_is_refused_and_fails_the_transaction(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode=store.mode)
    outbox = bank.outbox()

    def flush(session: Session) -> None:
        session.add_all(Entry(account_id=0, note=each) for each in "ab")
        session.commit()

    cte = "WITH gone AS (DELETE FROM account RETURNING id) SELECT * FROM gone"
    writes = [
        flush,
        lambda session: add(session, 1),
        lambda session: session.connection().exec_driver_sql("/* SELECT */ delete from account"),
        lambda session: session.execute(text(cte)),
        lambda session: outbox.send(session, "orders", 1),
        lambda session: bank.is_first_delivery(session, "billing", "1"),
    ]
    for write in writes:
        for open_session in lambda: Session(bank.engine), bank.reading_session:
            with open_session() as session:
                assert_refused(coordinator, lambda: write(session))  # noqa: B023
    assert_refused(coordinator, lambda: note(bank.engine, "a", "b"))
    assert_refused(coordinator, lambda: note(bank.engine.execution_options(isolation_level="AUTOCOMMIT"), "a"))
    with ThreadPoolExecutor(1) as pool:
        assert_refused(coordinator, lambda: pool.submit(copy_context().run, note, bank.engine, "a").result())

    assert (OPENING, [], 0) == (store.balances(), store.notes(), outbox.status().waiting)


@pytest.mark.full
def test_a_schema_change_is_logged_unless_it_copies_or_deletes_rows(coordinator: Coordinator, store: Store, caplog) -> None:
    coordinator.database("bank", store.url, mode="local")
    with coordinator.begin():
        run(store.engine, "CREATE TABLE extra (id INT)", "ALTER TABLE extra ADD COLUMN n INT;")
    for write in "CREATE TABLE copy AS SELECT * FROM account", "DROP TABLE extra", "CREATE TABLE more (id INT); DELETE FROM account":
        assert_refused(coordinator, partial(run, store.engine, write))

    assert 2 == sum("a schema change is not part of the transaction" in each for each in caplog.messages)


@pytest.mark.full
def test_a_refused_step_that_has_committed_with_a_statement_is_compensated(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="local")

    @coordinator.action
    def book() -> None:
        with Session(store.engine) as session:
            session.execute(insert(Entry).values(account_id=1, note="booked"))
            session.execute(text("COMMIT"))
            session.execute(insert(Entry).values(account_id=1, note="lost"))
            raise Refused("sold out")

    book.cancel(partial(note, store.engine, "cancelled"))
    with pytest.raises(Refused), coordinator.begin():
        book()

    assert ["booked", "cancelled"] == store.notes()


@pytest.mark.parametrize("store", SERVERS[1:], indirect=True)
def test_the_check_does_not_change_the_row_count_that_a_statement_reads(coordinator: Coordinator, store: Store, request, tmp_path) -> None:
    coordinator.database("bank", store.url, mode="local")
    other = new_store(request, tmp_path, f"{store.kind}-at")
    change, save = "UPDATE account SET balance = balance + 1", "INSERT INTO entry (account_id, note) VALUES (1, {})"
    with coordinator.begin():
        run(other.engine, change, save.format("ROW_COUNT()"), change, "SET @count = ROW_COUNT()", save.format("@count * 2"))

    assert ["4", "8"] == other.notes()


def test_the_session_of_flask_sqlalchemy_reads_but_does_not_write(coordinator: Coordinator, store: Store) -> None:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = store.url
    db = SQLAlchemy(app)
    with app.app_context():
        coordinator.database("bank", db.engine, mode="local")
        with coordinator.begin():
            assert 4 == db.session.scalar(text("SELECT count(*) FROM account"))
        db.session.add(Entry(account_id=0, note="stray"))
        assert_refused(coordinator, db.session.commit)
        db.session.remove()
        db.engine.dispose()

    assert [] == store.notes()


@every_driver
def test_another_engine_is_refused_only_if_it_reaches_a_declared_database(
    coordinator: Coordinator, store: Store, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    coordinator.database("bank", store.url, mode="local")
    (tmp_path / "other").mkdir()
    (tmp_path / "link").symlink_to(tmp_path)
    undeclared, url = new_store(request, tmp_path / "other", store.kind), store.engine.url
    respelled = url.set(database=f"{tmp_path}/link/sqlite.db") if store.kind == "sqlite" else url.set(host="localhost")
    opaque = create_engine(f"{url.drivername}://", creator=lambda: store.engine.dialect.connect(*arguments, **options), poolclass=NullPool)
    arguments, options = store.engine.dialect.create_connect_args(url)

    for engine in store.engine, create_engine(respelled, poolclass=NullPool), opaque:
        assert_refused(coordinator, lambda: note(engine, "stray"))  # noqa: B023
    with coordinator.begin():
        note(undeclared.engine, "free")

    assert ([], ["free"]) == (store.notes(), undeclared.notes())


@pytest.mark.parametrize("store", SERVERS[:1], indirect=True)
def test_another_schema_of_postgresql_is_another_database(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="xa")
    with store.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA audit")
    audit = Store(make_url(store.url).update_query_dict({"options": "-csearch_path=audit"}).render_as_string(False), "local")

    with coordinator.begin():
        note(audit.engine, "free")

    assert ["free"] == audit.notes()


@pytest.mark.parametrize("store", SERVERS[:1], indirect=True)
def test_a_connection_with_another_search_path_is_refused_only_for_the_declared_schema(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="xa")
    wipe = "CREATE PROCEDURE wipe() LANGUAGE sql AS 'DELETE FROM account'"
    run(store.engine, "CREATE SCHEMA audit", "CREATE TABLE audit.entry (id INT)", wipe)
    path = "SET LOCAL search_path = audit, public"

    for write in "DELETE FROM Account", 'DELETE FROM "public".entry', "WITH a AS (SELECT 1) DELETE FROM account", "CALL wipe()":
        assert_refused(coordinator, partial(run, store.engine, path, write))
    with coordinator.begin():
        run(store.engine, path, "INSERT INTO entry SELECT id FROM public.account", "WITH a AS (SELECT 1) DELETE FROM entry")

    assert OPENING == store.balances()


@pytest.mark.full
@pytest.mark.parametrize("store", ["sqlite", *SERVERS[1:]], indirect=True)
def test_a_connection_to_another_database_is_refused_only_for_the_tables_of_the_declared_one(
    coordinator: Coordinator, store: Store, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    coordinator.database("bank", store.url, mode="local")
    other, name = new_store(request, tmp_path, f"{store.kind}-at"), store.engine.url.database
    if store.kind == "sqlite":
        run(store.engine, "CREATE TABLE extra (id INT)")
        attach, name = [f"ATTACH '{name}' AS bank"], "bank"
        assert_refused(coordinator, partial(run, other.engine, *attach, "DELETE FROM extra"))
    else:
        attach, nowhere = [], create_engine(store.engine.url._replace(database=None), poolclass=NullPool)
        assert_refused(coordinator, partial(run, nowhere, f"DELETE FROM {name}.account"))
        assert_refused(coordinator, partial(run, other.engine, f"USE {name}", "DELETE FROM account"))
        assert_refused(coordinator, partial(run, other.engine, f"UPDATE account a JOIN {name}.account b SET b.balance = 0"))

    assert_refused(coordinator, partial(run, other.engine, *attach, f"DELETE FROM `{name}`.account"))
    with coordinator.begin():
        run(other.engine, *attach, f"INSERT INTO entry (account_id, note) SELECT id, 'free' FROM {name}.account WHERE id = 0")

    assert (OPENING, ["free"]) == (store.balances(), other.notes())


@pytest.mark.parametrize("store", SERVERS[1:], indirect=True)
def test_set_and_do_are_refused_only_if_they_call_a_stored_function(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="local")
    run(store.engine, "CREATE FUNCTION wipe() RETURNS INT BEGIN DELETE FROM account; RETURN 1; END")

    for write in "SET @a = wipe()", "DO 1 + `WIPE` ()":
        assert_refused(coordinator, partial(run, store.engine, write))
    with coordinator.begin():
        run(store.engine, "SET @a = concat('wipe()', now())", "DO SLEEP(0)")

    assert OPENING == store.balances()


@pytest.mark.parametrize("store", SERVERS[:1], indirect=True)
def test_every_schema_on_the_declared_search_path_is_guarded(coordinator: Coordinator, store: Store) -> None:
    run(store.engine, "CREATE SCHEMA app", "CREATE SCHEMA audit")
    coordinator.database("bank", store.engine.url.update_query_dict({"options": "-csearch_path=app,public"}), mode="xa")

    for path, table in ("public", "account"), ("audit, public", "account"), ("audit", "PUBLIC . account"), ("''", "public.account"):
        assert_refused(coordinator, partial(run, store.engine, f"SET search_path = {path}", f"DELETE FROM {table}"))
    for change in "SET search_path = public", "RESET search_path":
        assert_refused(coordinator, partial(run, store.engine, "SET search_path = audit", f"{change}; DELETE FROM account"))

    assert OPENING == store.balances()


def procedure(store: Store, name: str, body: str) -> str:
    block = f"BEGIN {body}; END"
    return f"CREATE PROCEDURE {name}() " + (f"LANGUAGE plpgsql AS $${block}$$" if store.kind == "postgresql" else block)


@pytest.mark.parametrize("store", SERVERS, indirect=True)
def test_a_procedure_of_another_schema_is_refused_only_if_it_names_the_declared_one(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="local")
    name = store.engine.url.database
    use, declared = (f"SET search_path = {name}_b", "public") if store.kind == "postgresql" else (f"USE {name}_b", name)
    run(store.engine, f"CREATE SCHEMA {name}_b", use, "CREATE TABLE own (id INT)", procedure(store, "tidy", "DELETE FROM own"))
    run(store.engine, use, procedure(store, "wipe", f"DELETE FROM {declared}.account"))

    assert_refused(coordinator, partial(run, store.engine, use, "CALL wipe()"))
    with coordinator.begin():
        run(store.engine, use, "CALL tidy()")
    if store.kind == "postgresql":
        run(store.engine, use, "ALTER PROCEDURE tidy SET search_path = public")
        assert_refused(coordinator, partial(run, store.engine, use, "CALL tidy()"))


@pytest.mark.parametrize("store", [*SERVERS, *only_with_all("postgresql+psycopg2")], indirect=True)
def test_a_call_is_refused_only_if_its_routines_can_write(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")

    @coordinator.action
    def decline() -> None:
        run(bank.engine, "CALL report()")
        raise Refused("declined")

    if store.kind == "postgresql":
        select, dynamic, quoted = "PERFORM", "EXECUTE", '"wipe all"'
        function = "CREATE FUNCTION {}(a TEXT) RETURNS INT BEGIN ATOMIC {} SELECT 1; END"
        reads = ["ANALYZE account", "DO $$ BEGIN CALL report(); END $$", "PREPARE q (int) AS SELECT $1", "EXECUTE q(1)"]
        writes = ["DO $$ BEGIN PERFORM wiped(''); END $$", "CALL copied()", "DO $$ BEGIN PERFORM setval('entry_id_seq', 1); END $$"]
        run(store.engine, "CREATE PROCEDURE copied() LANGUAGE sql AS 'SELECT * INTO extra FROM account'")
        for execute in "EXECUTE w", "EXPLAIN ANALYZE EXECUTE w":
            with store.engine.connect() as connection:
                connection.exec_driver_sql("PREPARE w AS DELETE FROM account")
                assert_refused(coordinator, partial(connection.exec_driver_sql, execute))
    else:
        select, dynamic, quoted = "SELECT", "EXECUTE IMMEDIATE", "`wipe all`"
        function = "CREATE FUNCTION {}(a TEXT) RETURNS INT BEGIN {} RETURN 1; END"
        reads = ["ANALYZE TABLE account", "SET @a = counted('delete')", f"CALL `{store.engine.url.database}`.report"]
        writes = ["EXECUTE report", "SET STATEMENT max_statement_time = 1 FOR CALL nested()", "CALL limited()"]
        run(store.engine, procedure(store, "limited", "SET STATEMENT max_statement_time = 60 FOR UPDATE account SET balance = 0"))
    writers = {
        quoted: f"{select} 'it''s'; -- What it is for\n UPDATE account SET balance = 0; {select} 'done'",
        "nested": f"CALL report(); CALL {quoted}()",
        "indirect": f"{select} wiped('')",
        "built": f"{dynamic} concat('DEL', 'ETE FROM account')",
    }
    readers = {
        "report": f"\n-- Create the report.\n{select} counted(replace('a', 'b', 'c')) FROM account FOR UPDATE",
        "again": "IF false THEN CALL again(); END IF; CALL Report()",
    }
    run(store.engine, function.format("wiped", "DELETE FROM account;"), function.format("counted", ""))
    run(store.engine, *(procedure(store, name, body) for name, body in (writers | readers).items()))
    if store.kind == "postgresql":
        run(store.engine, "CREATE PROCEDURE defaulted(a INT = wiped('')) LANGUAGE sql AS 'SELECT 1'")
        writes.append("CALL defaulted()")

    for engine in bank.engine, store.engine:
        with coordinator.begin():
            run(engine, "CALL report()", "/* Totals */ call again();", *reads)
        for write in *writes, *(f"CALL {name}()" for name in writers), "CALL missing()", "CALL report(); DELETE FROM account":
            assert_refused(coordinator, partial(run, engine, write))
    with pytest.raises(Refused, match="declined"), coordinator.begin() as tx:
        decline()

    assert (Outcome.ROLLED_BACK, OPENING) == (tx.outcome, store.balances())


@pytest.mark.full
@every_driver
def test_a_temporary_table_can_be_written(coordinator: Coordinator, store: Store) -> None:
    coordinator.database("bank", store.url, mode="local")
    create = "CREATE TEMPORARY TABLE picked (id INT)"

    with coordinator.begin():
        run(store.engine, create, "INSERT INTO picked SELECT id FROM account", "UPDATE picked SET id = 1", "DROP TABLE picked")
    assert_refused(coordinator, partial(run, store.engine, create, "DELETE FROM account WHERE id IN (SELECT id FROM picked)"))
    assert_refused(coordinator, partial(run, store.engine, "DROP TABLE IF EXISTS picked"))
    if store.kind == "postgresql":
        assert_refused(coordinator, partial(run, store.engine, "CREATE TEMP VIEW v AS SELECT * FROM account", "DELETE FROM v"))


@pytest.mark.full
def test_a_write_that_was_sent_before_the_block_can_be_committed_in_it(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")
    coordinator.start()
    with Session(bank.engine) as session:
        add(session, 1)
        with coordinator.begin():
            session.commit()

    assert 101 == store.balances()[0]


def test_a_permission_covers_one_block_of_one_transaction(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")

    @coordinator.action
    def announce() -> None:
        note(bank.engine, "step")
        raise Refused("declined")

    with pytest.raises(Refused, match="declined"), coordinator.begin() as tx:
        with allow_writes("bank"), allow_writes("other"):
            note(bank.engine, "audit")
            tx.send("orders", 1)  # The transaction's task sees the permission, and must not keep it.
        announce()
    assert Outcome.MIXED == tx.outcome  # With the permission, the write would not count as an effect of the step.
    assert_refused(coordinator, allow_writes("other")(lambda: note(bank.engine, "stray")))
    with allow_writes():
        assert_refused(coordinator, lambda: note(bank.engine, "stray"))
    with pytest.raises(BadRequest, match="using must be the name"):
        allow_writes(bank)

    assert ["audit", "step"] == sorted(store.notes())


@pytest.mark.full
def test_a_try_phase_writes_only_through_its_session_but_its_handlers_are_free(
    coordinator: Coordinator, store: Store, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    other = new_store(request, tmp_path, "sqlite-at")
    bank, shop = coordinator.database("bank", store.url, mode="local"), coordinator.database("shop", other.url, mode="at")

    @bank.action
    def reserve(session: Session, is_stray: bool) -> None:
        if is_stray:
            note(shop.engine, "stray")

    reserve.confirm(lambda session, is_stray: note(shop.engine, "confirm"))
    reserve.cancel(lambda session, is_stray: note(shop.engine, "cancel"))

    with coordinator.begin():
        reserve(False)
    assert_refused(coordinator, lambda: (reserve(False), reserve(True)))

    assert ["confirm", "cancel"] == other.notes()


@pytest.mark.full
@pytest.mark.parametrize("store", ["sqlite-at", "postgresql-xa", "mariadb-xa"], indirect=True)
def test_a_check_handler_cannot_write(coordinator: Coordinator, store: Store) -> None:
    debit = coordinator.database("bank", store.url, mode=store.mode).action(add)

    @debit.check
    def can_debit(session: Session, amount: int) -> bool:
        with suppress(WriteOutsideAction):
            add(session, 1, account=1)
            session.commit()
        return True

    with pytest.raises(RolledBack, match="is not part of transaction"), coordinator.begin(phases=3):
        debit(-1)

    assert OPENING == store.balances()


@pytest.mark.full
@pytest.mark.parametrize("store", ["sqlite-local", "postgresql-xa", "mariadb-xa"], indirect=True)
def test_a_listener_that_runs_after_the_block_cannot_write(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode=store.mode)

    def write(session: Session) -> None:
        with suppress(WriteOutsideAction):
            note(bank.engine, "stray")

    with pytest.raises(RolledBack, match="is not part of transaction"), coordinator.begin(), bank.session() as session:
        add(session, 1)
        event.listen(session, "before_commit", write)

    assert (OPENING, []) == (store.balances(), store.notes())


def test_the_write_of_a_step_without_a_compensation_is_never_reported_as_rolled_back(coordinator: Coordinator, store: Store) -> None:
    bank = coordinator.database("bank", store.url, mode="local")

    @coordinator.action
    def announce() -> None:
        note(bank.engine, f"final {len(store.notes())}")

    with coordinator.begin() as committed:
        announce()
    with pytest.raises(Stop), coordinator.begin() as failed:
        announce()
        raise Stop

    assert (Outcome.COMMITTED, Outcome.MIXED, 2) == (committed.outcome, failed.outcome, len(store.notes()))


@every_driver
def test_a_step_is_compensated_if_a_write_may_remain(coordinator: Coordinator, store: Store) -> None:
    bank, cancelled = coordinator.database("bank", store.url, mode="local"), []
    autocommit = bank.engine.execution_options(isolation_level="AUTOCOMMIT")

    @coordinator.action
    def book(way: str) -> None:
        with suppress(IntegrityError), Session(autocommit if way == "autocommit" else bank.engine) as session:
            if way == "no row":
                add(session, 1, account=99)
            else:
                session.add(Entry(account_id=0, note="committed" if way == "duplicate" else way))
                session.flush()
            if way not in ("rolled back", "autocommit"):
                session.commit()
        if way != "succeeded":
            raise Refused("declined")

    book.cancel(lambda way: cancelled.append(way))

    with pytest.raises(Stop), coordinator.begin():
        book("succeeded")
        raise Stop
    for way in "committed", "autocommit":
        with pytest.raises(Stop), coordinator.begin():
            with pytest.raises(Refused, match=r"after it had written .*INSERT INTO entry.*allow_writes"):
                book(way)
            raise Stop
    for way in "no row", "rolled back", "duplicate":
        with pytest.raises(Refused), coordinator.begin():
            book(way)
    with coordinator.begin() as tx:
        for way in "no row", "rolled back", "duplicate":
            with pytest.raises(Refused):
                book(way)

    assert Outcome.COMMITTED is tx.outcome
    assert ["succeeded", "committed", "autocommit"] == cancelled == store.notes()


@pytest.mark.parametrize(
    ("handlers", "outcome", "handled"),
    [
        ("cancel", Outcome.COMMITTED, ["cancel"]),
        pytest.param("cancel confirm", Outcome.COMMITTED, ["cancel"], marks=pytest.mark.full),
        pytest.param("", Outcome.MIXED, [], marks=pytest.mark.full),
        pytest.param("confirm", Outcome.MIXED, [], marks=pytest.mark.full),
        pytest.param("cancel confirm failing", Outcome.ROLLED_BACK, ["cancel", "cancel"], marks=pytest.mark.full),
    ],
)
def test_an_alternative_can_follow_a_step_that_is_refused_after_a_write(
    coordinator: Coordinator, store: Store, handlers: str, outcome: Outcome, handled: list[str]
) -> None:
    bank, calls = coordinator.database("bank", store.url, mode="local"), []

    @coordinator.action
    def charge() -> None:
        note(bank.engine, "declined")
        raise Refused("declined")

    @coordinator.action
    def invoice() -> None:
        note(bank.engine, "invoiced")

    def handle(kind: str) -> None:
        calls.append(kind)
        if "failing" in handlers and len(calls) == 1:
            raise Stop

    invoice.cancel(lambda: None)
    for kind in handlers.split()[:2]:
        getattr(charge, kind)(partial(handle, kind))
    with suppress(QuorateError), coordinator.begin() as tx:
        with pytest.raises(Refused, match="declined"):
            charge()
        invoice()

    assert (outcome, handled) == (tx.outcome, calls)
    assert outcome is not Outcome.COMMITTED or ["declined", "invoiced"] == store.notes()
