"""The phases of an action on Django's connections, while a synchronous standby is away or the server is read-only."""

import asyncio
from collections.abc import Iterator
from uuid import uuid4

import pytest

from quorate.tasks import cancel_all
from tests.support.databases import MariaDB, PostgreSQL, Server, running
from tests.support.django.project import COMMAND_S_MAX, Project, only, project
from tests.support.replication import cancel_waits, configure
from tests.support.waiting import until

__all__ = ["project"]

PHASE = """
import pytest
from django.db import Error, transaction
from quorate.django import is_first_delivery
from quorate.django.actions import _Phase, _run_phase
from quorate.django.durability import acknowledged
from quorate.errors import Uncertain
from quorate.transactions.model.resources import BranchId, Operation
from uuid import uuid4

gid = uuid4().hex

def run():
    _run_phase(lambda: Entry.objects.create(text=gid), _Phase("default", BranchId("0" * 16, gid, "shop.1"), Operation.TRY))
"""
WITHOUT_STANDBY = """
for is_first in True, False:
    with pytest.raises(Error, match="synchronous standby"), acknowledged(connection), transaction.atomic():
        assert is_first == is_first_delivery("billing", gid)
connection.cursor().execute("SET client_min_messages = error")
for _ in range(2):
    with pytest.raises(Uncertain, match="synchronous standby"):
        run()
connection.cursor().execute("SET synchronous_commit = local")
run()
assert 1 == Entry.objects.filter(text=gid).count()
"""
READ_ONLY = """
connection.cursor().execute("SET GLOBAL read_only = 1" if connection.vendor == "mysql" else "SET default_transaction_read_only = on")
with pytest.raises(Error, match="read-only"):
    run()
assert connection.connection is None
assert 0 == Entry.objects.count()
"""


@pytest.fixture
def postgresql() -> Iterator[Server]:
    with running(PostgreSQL, uuid4().hex) as server:
        yield server


@pytest.fixture
def mariadb() -> Iterator[Server]:
    with running(MariaDB, uuid4().hex) as server:
        yield server


@only("postgresql")
async def test_a_phase_that_no_standby_has_is_uncertain_however_often_it_is_repeated(project: Project) -> None:
    project.manage("migrate")
    await configure(project.server, "synchronous_standby_names", "absent")
    cancelling = asyncio.create_task(until(lambda: cancel_waits(project.server), patience_s=COMMAND_S_MAX))
    try:
        for project.environment in {}, {"SITE_PSYCOPG2": "1"}:
            await asyncio.to_thread(project.python, PHASE + WITHOUT_STANDBY)
    finally:
        await cancel_all(cancelling)


@only("postgresql", "mariadb")
def test_a_phase_on_a_read_only_server_fails_and_closes_the_connection(project: Project) -> None:
    project.manage("migrate")
    project.python(PHASE + READ_ONLY)
