"""A transaction accepts stacked statements only if the application's own driver does, so SQL injection gains nothing from Quorate."""

import pytest
from pymysql.constants.CLIENT import MULTI_STATEMENTS
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError, PendingRollbackError, ProgrammingError

from quorate import BadRequest
from tests.support.sync.bank import OPENING, only_with_all

EMPTY = "UPDATE account SET balance = 0"
ATTACKS = [
    f"SELECT 1; {EMPTY}",
    f"SELECT 1 /*! ; {EMPTY} */",
    f"SELECT 1 --\x01'\n; {EMPTY} -- '",
    f"SELECT '\\''; {EMPTY} -- '",
    f"SELECT 1 /* ' */; {EMPTY} -- '",
    f"SELECT 1 # '\n; {EMPTY} -- '",
    f"SELECT 1 AS `'`; {EMPTY} -- '",
    *(f"{first}; {EMPTY}" for first in ("DEALLOCATE PREPARE quorate_statement", "PREPARE other FROM 'DO 0'", "SHOW WARNINGS", "HELP ''")),
]
SOURCES = {
    "engine": (True, lambda url: create_engine(url)),
    "URL": (True, lambda url: url),
    "engine with the flag": (False, lambda url: create_engine(url, connect_args={"client_flag": MULTI_STATEMENTS})),
    "URL with the flag": (False, lambda url: url.update_query_dict({"client_flag": str(MULTI_STATEMENTS)})),
    "asynchronous URL": (False, lambda url: url.set(drivername=url.drivername.replace("pymysql", "aiomysql"))),
}


@pytest.mark.parametrize("source", ["engine", *only_with_all(*list(SOURCES)[1:])])
@pytest.mark.parametrize("store", ["mariadb-xa", *only_with_all("mariadb-local", "mysql-xa")], indirect=True)
def test_the_driver_of_the_application_decides(coordinator, store, source):
    refuses, make = SOURCES[source]
    bank = coordinator.database("bank", make(store.engine.url), mode=store.mode)

    with coordinator, coordinator.begin(), bank.session() as session:
        for attack in ATTACKS if refuses else ():
            with pytest.raises((ProgrammingError, BadRequest), match="syntax"):
                session.execute(text(attack))
        with pytest.raises(ProgrammingError if refuses else IntegrityError):
            session.execute(text("SELECT :id; INSERT INTO account VALUES (:id, 0)"), {"id": 0})
        assert ("a;b", "100%") == session.execute(text("SELECT 'a;b', :share; -- c; d"), {"share": "100%"}).one()
        session.execute(text("INSERT INTO entry (account_id, note) VALUES (0, CONCAT(:note, ';'))"), [{"note": "'"}, {"note": b"x"}])
        session.execute(text("EXECUTE IMMEDIATE 'DO \";\"'" if store.kind == "mariadb" else "PREPARE other FROM 'DO \";\"'"))

    assert (OPENING, ["';", "x;"]) == (store.balances(), store.notes())


@pytest.mark.parametrize("store", ["mariadb-xa", *only_with_all("mysql-xa")], indirect=True)
def test_a_later_error_is_not_lost_on_the_ordinary_connections_of_the_engine(coordinator, store):
    engine = SOURCES["engine with the flag"][1](store.engine.url)
    coordinator.database("bank", engine, mode=store.mode)

    with coordinator:
        for is_stream, error in (False, IntegrityError), (True, PendingRollbackError):
            with pytest.raises(error), engine.begin() as connection:
                connection.execute(text(EMPTY))
                failing = text("SELECT 1; INSERT INTO account VALUES (0, 0)")
                connection.execute(failing, execution_options={"stream_results": is_stream}).all()
    engine.dispose()

    assert OPENING == store.balances()
