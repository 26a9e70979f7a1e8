"""The ORM corpus of AT mode gives the same results and rows in the session of a transaction as in a plain synchronous session."""

import re

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from quorate.sync.transactions import Coordinator
from tests.support.sync.bank import Base, Store
from tests.support.transactions.at.differential.corpus import models, orm

TIMESTAMP = re.compile(r"datetime\.datetime\(.*?\)|\d{4}-\d\d-\d\d \d\d:\d\d:\d\d")
"""Some columns default to the current time."""
WITHOUT_FOREIGN_KEYS = {
    "postgresql": "SET session_replication_role = replica",
    "mariadb": "SET foreign_key_checks = 0",
    "sqlite": "PRAGMA foreign_keys = OFF",
}


@pytest.mark.parametrize("store", ["postgresql-xa", "mariadb-xa", "sqlite-local"], indirect=True)
def test_every_use_of_the_orm_behaves_as_in_a_plain_session(coordinator: Coordinator, store: Store) -> None:
    bank, schema = coordinator.database("bank", store.url, mode=store.mode), models.schema(store.kind)
    Base.metadata.drop_all(store.engine)
    with store.engine.connect().execution_options(isolation_level="AUTOCOMMIT", no_parameters=True) as administrator:

        def execute(*statements: str) -> None:
            for statement in statements:
                administrator.exec_driver_sql(statement)

        def rows() -> list[list[str]]:
            queries = [f"SELECT {', '.join(set(table.columns) - set(table.set_by_trigger))} FROM {table.name}" for table in schema.tables]
            return [sorted(TIMESTAMP.sub("", repr(row)) for row in administrator.execute(text(query))) for query in queries]

        execute(WITHOUT_FOREIGN_KEYS[store.kind], *schema.create)
        for use in orm.uses(store.kind):
            execute(*schema.load, *schema.restart)
            with Session(bank.engine) as session, session.begin():
                expected = use(session)
            expected_rows = rows()
            execute(*schema.load, *schema.restart)
            with coordinator.begin(), bank.session() as session:
                actual = use(session)

            assert (expected, expected_rows) == (actual, rows()), use.__name__
