"""Transactions in a database that outlives the cluster of each test, and in a web application that runs in another thread."""

import os
import time

import pytest
from anyio.from_thread import start_blocking_portal
from production import ENDPOINTS
from sqlalchemy import text

from quorate import transactions
from quorate.sync.transactions import Coordinator, Outcome

URL = os.environ["DATABASE_URL"]
INSERT = text("INSERT INTO orders VALUES (1)")


@pytest.fixture(scope="module", params=["at", "local", "xa"])
def declared(request):
    coordinator = Coordinator(ENDPOINTS, service="shop")
    database = coordinator.database("shop", URL, mode=request.param)
    yield coordinator, database
    database.engine.dispose()


@pytest.mark.parametrize(("point", "count"), [("before_decision", 0), ("after_decision", 1)])
def test_rows_and_messages_agree_after_a_crash(quorate_cluster, declared, point, count):
    coordinator, database = declared
    with database.engine.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY)"))
        connection.execute(text("DELETE FROM orders"))
    with quorate_cluster.crash_transaction(point), coordinator.begin() as transaction:
        with database.session() as session:
            session.execute(INSERT)
        transaction.send("orders", 1)
    quorate_cluster.recover()
    with database.engine.begin() as connection:
        assert [1] * count == connection.scalars(text("SELECT id FROM orders")).all() == quorate_cluster.messages("orders")
    assert [Outcome.COMMITTED if count else Outcome.ROLLED_BACK] == quorate_cluster.outcomes()


def test_recovery_may_begin_after_the_database_has_rolled_back(quorate_cluster):
    coordinator = Coordinator(ENDPOINTS, service="shop")
    database = coordinator.database("shop", URL, mode="local")
    with quorate_cluster.crash_transaction("before_decision"), coordinator.begin() as transaction:
        with database.session() as session:
            session.execute(text("SELECT 1"))
        transaction.send("orders", 1)
    while "shop" in quorate_cluster._transactions.begun[0]._registrar.branches:
        time.sleep(0.01)
    quorate_cluster.recover()
    database.engine.dispose()
    assert ([Outcome.ROLLED_BACK], []) == (quorate_cluster.outcomes(), quorate_cluster.messages("orders"))


served = transactions.Coordinator(ENDPOINTS, service="shop")
served_database = served.database("shop", URL, mode="at")


@pytest.mark.parametrize("repeat", range(2))
def test_a_plain_test_controls_a_loop_in_another_thread(quorate_cluster, repeat):
    async def endpoint():
        async with served.begin(), served_database.session() as session:
            await session.execute(text("INSERT INTO orders VALUES (2)"))

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(served):  # Starlette's TestClient works in this way.
        with quorate_cluster.crash_transaction("before_decision"):
            portal.call(endpoint)
        with quorate_cluster.unavailable():
            quorate_cluster.advance(1)
        quorate_cluster.recover()
    assert [Outcome.ROLLED_BACK] == quorate_cluster.outcomes()
