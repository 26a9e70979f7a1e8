"""A Django project behind Pgpool-II, whose standby has applied nothing since the migrations."""

import asyncio

import pytest

from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server
from tests.support.django.project import Project, only, project
from tests.support.pgpool import SplitReads, pgpool

__all__ = ["pgpool", "project"]

PROGRAM = """
from contextlib import suppress
from quorate.django import is_first_delivery

def count(table):
    with connection.cursor() as cursor:
        cursor.execute(f"/*NO LOAD BALANCE*/ SELECT count(*) FROM {table}")
        return cursor.fetchone()[0]

with run_worker():
    with coordinator.begin():
        reserve("a")
    with suppress(ZeroDivisionError), coordinator.begin():
        reserve("b")
        1 / 0
    for is_first in (True, False):
        with transaction.atomic():
            assert is_first == is_first_delivery("billing", "1")
    outbox.send("orders", 7)
    wait_until(lambda: (5, 0) == (count("shop_entry"), count("quorate_outbox")))
"""


@pytest.fixture
def postgresql(pgpool: SplitReads) -> Server:
    return pgpool.primary


@only("postgresql")
def test_actions_the_outbox_and_the_inbox_take_effect_once(project: Project, pgpool: SplitReads) -> None:
    project.manage("migrate")
    asyncio.run(pgpool.catch_up())
    project.database.update(PORT=pgpool.proxy.port)
    with running_cluster(project.folder / "cluster", nodes=1) as cluster:
        project.quorate["ENDPOINTS"] = cluster.endpoints
        project.python(PROGRAM)

    assert {"try a", "confirm a", "try b", "cancel b"} < {text for (text,) in project.sql("SELECT text FROM shop_entry")}
