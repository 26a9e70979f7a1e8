"""The migration creates exactly the tables that Quorate creates itself, and never loses their rows."""

import asyncio
import re

import pytest
from sqlalchemy import inspect

from quorate import Lock, SqlBackend
from quorate.transactions import Coordinator
from tests.support.databases import mariadb, postgresql
from tests.support.django.project import Project, only, project

__all__ = ["mariadb", "postgresql", "project"]


def use_without_django(project: Project) -> None:
    """Lets Quorate create its tables, and leaves one message in the outbox."""

    async def use() -> None:
        coordinator = Coordinator(data=project.folder / "data", service="shop")
        database = coordinator.database("shop", project.async_url, mode="local")
        outbox = database.outbox()
        async with coordinator, SqlBackend(project.async_url) as backend, Lock("a", on=backend):
            await database._resource.results.prepare()
            async with database.engine.begin() as connection:
                await database.is_first_delivery(connection, "billing", "m")
                await outbox.send(connection, "orders", 7)

    asyncio.run(use())


def tables(project: Project) -> list[str]:
    return sorted(name for name in inspect(project.engine).get_table_names() if name.startswith("quorate_"))


def schema(project: Project) -> dict[str, object]:
    if project.kind == "mariadb":
        return {name: re.sub(r" AUTO_INCREMENT=\d+", "", project.sql(f"SHOW CREATE TABLE {name}")[0][1]) for name in tables(project)}
    found = inspect(project.engine)
    parts = (found.get_columns, found.get_pk_constraint, found.get_unique_constraints, found.get_indexes)
    described: dict[str, object] = {name: [repr(part(name)) for part in parts] for name in tables(project)}
    if project.kind == "sqlite":
        described["counters"] = project.sql("SELECT name FROM sqlite_master WHERE name LIKE 'quorate%' AND sql LIKE '%AUTOINCREMENT%'")
    return described


def test_the_migration_adopts_and_equals_the_tables_that_quorate_creates(project: Project) -> None:
    use_without_django(project)
    own = schema(project)
    project.manage("migrate", "quorate")
    assert (own, "7\n") == (schema(project), project.python("print(outbox.pending()[0].body)"))

    project.sql("DELETE FROM quorate_outbox", "DELETE FROM quorate_inbox")
    project.manage("migrate", "quorate", "zero")
    assert [] == tables(project)
    project.manage("migrate", "quorate")

    assert (10, own, [(1,)]) == (len(tables(project)), schema(project), project.sql("SELECT * FROM quorate_outbox_claims"))


@pytest.mark.exhaustive(keep=1)
def test_a_reversal_drops_nothing_while_a_message_is_unpublished(project: Project) -> None:
    project.manage("migrate")
    project.python("outbox.send('orders', 7)")

    assert "quorate_outbox holds unpublished messages" in project.manage("migrate", "quorate", "zero", code=1)
    assert 10 == len(tables(project))


def test_the_output_of_sqlmigrate_creates_the_tables(project: Project) -> None:
    output = "".join(project.manage("sqlmigrate", "quorate", number, "--skip-checks") for number in ("0001", "0002", "0003"))
    script = re.sub(r"^(--.*|BEGIN;|COMMIT;)\n", "", output, flags=re.MULTILINE)
    project.sql(*filter(str.strip, script.split(";")))

    assert 10 == len(tables(project))


@only("sqlite")
def test_there_is_nothing_left_to_migrate_and_a_flush_outside_tests_keeps_the_messages(project: Project) -> None:
    project.manage("makemigrations", "--check", "--dry-run")
    project.manage("migrate")
    project.python("outbox.send('orders', 7)")
    project.manage("flush", "--noinput")

    assert [(1,)] == project.sql("SELECT count(*) FROM quorate_outbox")


@only("sqlite")
def test_a_router_can_keep_the_tables_out_of_a_database(project: Project) -> None:
    project.quorate["DATABASES"] = {"other": {"NAME": "shop"}}
    project.settings["DATABASES"]["other"] = {**project.database, "NAME": "other.db"}
    project.settings.update(INSTALLED_APPS=["quorate.django"], DATABASE_ROUTERS=["router.OnlyOther"], ROOT_URLCONF=None)
    project.quorate["OUTBOX"] = {}
    (project.folder / "router.py").write_text("class OnlyOther:\n    def allow_migrate(self, db, label, **hints): return db == 'other'\n")
    project.manage("migrate")

    assert [] == tables(project)


@only("postgresql")
def test_the_migration_does_not_hide_the_tables_of_a_later_schema(project: Project) -> None:
    use_without_django(project)
    project.sql("CREATE SCHEMA tenant")
    project.database["OPTIONS"] = {"options": "-c search_path=tenant,public"}
    project.manage("migrate")

    assert "1\n" == project.python("print(len(outbox.pending()))")


@pytest.mark.exhaustive(keep=1)
def test_the_advice_for_a_dropped_table_restores_it_and_keeps_the_others(project: Project) -> None:
    project.manage("migrate")
    project.sql("INSERT INTO quorate_inbox VALUES ('billing', 'm', 1)", "DROP TABLE quorate_outbox")
    for command in reversed(re.findall(r"`manage.py (.+?)`", project.manage("quorate_worker", code=1))):
        project.manage(*command.split())

    assert (10, [(1,)]) == (len(tables(project)), project.sql("SELECT COUNT(*) FROM quorate_inbox"))
