"""`quorate.django.backend` stores locks where Django's settings lead, and keeps tests away from the real database."""

import os
import re

import pytest

from tests.support.databases import mariadb, mysql, postgresql
from tests.support.django.project import Project, only, project

__all__ = ["mariadb", "mysql", "postgresql", "project"]

JOB = """
from quorate.django import backend
from quorate.sync import Lock, OncePerPeriod, claim_token
job = OncePerPeriod("report", period="100w", timezone="UTC", on=backend)(lambda: "ran")
"""
RUN = JOB + "print(job() or 'skipped')"
FENCE = """
from django.db import connection, models, transaction
class Invoice(models.Model):
    fence = models.BigIntegerField(default=0)
    class Meta:
        app_label = "shop"
with connection.schema_editor() as editor:
    editor.create_model(Invoice)
Invoice.objects.create()
with transaction.atomic(), Lock("invoice", on=backend) as grant:
    claim_token(Invoice.objects.all(), token=grant.token)
print(grant.token == Invoice.objects.get().fence)
"""
PLAIN_TESTS = """
import pytest
from cases.database_locks import lock, report

@pytest.mark.parametrize("fixture", ["tmp_path", "db", "transactional_db"] * 2)
def test_nothing_is_inherited(fixture, request):
    request.getfixturevalue(fixture)
    lock.acquire()
    assert "ran" == report()

@pytest.mark.django_db
def test_with_a_database(): ...
"""


@only("postgresql", "mariadb", "mysql", "sqlite")
def test_a_project_without_the_setting_runs_a_job_once_and_claims_a_token(project: Project) -> None:
    project.settings = {"DATABASES": {"default": project.database}, "INSTALLED_APPS": ["quorate.django"], "ROOT_URLCONF": None}
    project.settings["MIDDLEWARE"] = []
    project.manage("migrate")

    outputs = [project.manage("shell", "-v", "0", "-c", f"exec({each!r}, {{}})") for each in (RUN, RUN, JOB + FENCE)]
    assert ["ran\n", "skipped\n", "True\n"] == outputs
    is_sqlite = project.kind == "sqlite"
    assert [(0 if is_sqlite else 1,)] == project.sql("SELECT count(*) FROM quorate_runs")
    assert is_sqlite == (project.folder / "shop.db.locks").exists()


@only("postgresql")
def test_a_declaration_does_not_connect_and_missing_tables_ask_for_a_migration(project: Project) -> None:
    assert "run `manage.py migrate --database default`" in project.python(RUN, code=1)
    assert [] == project.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    project.database["NAME"] = "missing"
    project.python(JOB + "Lock('a', on=backend)")


@only("postgresql")
def test_the_backend_does_not_use_the_pool_of_django(project: Project) -> None:
    project.manage("migrate")
    project.database["OPTIONS"] = {"pool": {"min_size": -1}}  # Any use of this pool fails.

    assert "ran\n" == project.python(RUN + "; connection.settings_dict['OPTIONS'].clear()")


@only("sqlite")
def test_a_project_without_the_application_is_told_to_add_it(project: Project) -> None:
    project.settings["INSTALLED_APPS"] = []

    assert '"quorate.django" is not in INSTALLED_APPS' in project.manage("shell", "-c", f"exec({RUN!r}, {{}})", code=1)


@only("postgresql")
def test_the_setting_chooses_another_database_and_a_router_must_allow_it(project: Project) -> None:
    project.settings["DATABASES"] = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}, "locks": project.database}
    project.quorate["LOCKS"] = {"DATABASE": "locks"}
    project.manage("migrate", "--database", "locks")
    project.python(RUN)
    assert [("report",)] == project.sql("SELECT name FROM quorate_runs")

    # The tests do not list the alias, so Django creates no test database for it.
    project.manage("test", "--noinput", "cases.database_locks.LeaksInTestCase")
    assert ([("report",)], []) == (project.sql("SELECT name FROM quorate_runs"), project.sql("SELECT * FROM quorate_locks"))

    (project.folder / "router.py").write_text("class Default:\n    def allow_migrate(self, db, label, **hints): return db == 'default'\n")
    project.settings["DATABASE_ROUTERS"] = ["router.Default"]
    assert "quorate.E002" in project.manage("check", code=1)


@only("postgresql")
def test_a_schema_that_only_django_reaches_is_refused_until_a_url_leads_there(project: Project) -> None:
    receiver = """
from django.db.backends.signals import connection_created
connection_created.connect(lambda **_: connection.cursor().execute("SET search_path = tenant"), weak=False)
"""
    project.manage("migrate")
    project.sql("CREATE SCHEMA tenant")
    project.python(receiver + "from django.core.management import call_command; call_command('migrate')")
    assert ".tenant, but Quorate's own reaches" in project.python(receiver + RUN, code=1)

    project.quorate["DATABASES"]["default"]["URL"] = f"{project.url}?options=-c%20search_path%3Dtenant"
    project.sql("COMMENT ON SCHEMA tenant IS 'quorate: separate'")
    project.python(receiver + RUN)
    assert ([], [("report",)]) == tuple(project.sql(f"SELECT name FROM {each}.quorate_runs") for each in ("public", "tenant"))


@only("postgresql")
def test_a_second_schema_that_has_been_migrated_is_refused_until_it_shares_the_locks(project: Project) -> None:
    project.manage("migrate")
    assert "ran\n" == project.python(RUN)
    project.sql("CREATE SCHEMA cron")
    project.database["OPTIONS"] = {"options": "-c search_path=cron"}
    project.manage("migrate")
    project.sql(*re.findall("As an administrator, run: (.*);", project.python(RUN, code=1))[-1].split("; "))
    assert "skipped\n" == project.python(RUN)

    project.manage("migrate", "quorate", "zero")
    assert [("report",)] == project.sql("SELECT name FROM public.quorate_runs")


@only("sqlite")
def test_every_name_of_a_sqlite_file_has_the_same_locks(project: Project) -> None:
    project.manage("migrate")
    project.python(RUN)
    (project.folder / "a link.db").symlink_to("shop.db")
    for name in "a link.db", "file:a%20link.db?mode=rw":
        project.database["NAME"] = name
        assert "skipped\n" == project.python(RUN)


@only("postgresql", "sqlite")
def test_a_forked_worker_and_an_event_loop_wait_for_the_lock_of_the_parent(project: Project) -> None:
    source = """
import asyncio, quorate, sys
from quorate.django import async_backend
lock = Lock("a", on=backend, timeout=0)
with lock:
    if not os.fork():
        for attempt in lock.acquire, lambda: asyncio.run(quorate.Lock("a", on=async_backend, timeout=0).acquire()):
            try:
                attempt()
            except quorate.Busy:
                print("busy", flush=True)
        os._exit(0)
    os.wait()
"""
    project.manage("migrate")

    assert project.python(JOB + source).endswith("busy\nbusy\n")


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("runner", ["django", "pytest"])
def test_tests_leave_the_real_database_alone(project: Project, runner: str) -> None:
    project.manage("migrate")
    project.python(RUN)
    if project.kind == "sqlite":
        project.database["TEST"] = {"NAME": "test.db"}
    (project.folder / "test_plain.py").write_text(PLAIN_TESTS)
    if runner == "django":
        for tests in "cases.database_locks.LeaksWithoutDatabase", "cases.database_locks":  # The first run has no test database.
            project.manage("test", "--noinput", tests)
    else:
        options = ["-c", os.devnull, "-pno:cacheprovider", "--no-migrations"]
        project.run("pytest", *options, "test_plain.py", "--pyargs", "cases.database_locks")

    assert ("skipped\n", []) == (project.python(RUN), list(project.folder.glob("test.db*")))


@only("postgresql")
def test_a_kept_test_database_is_used_and_starts_empty(project: Project) -> None:
    (project.folder / "test_used.py").write_text(
        "import os\nfrom django.test import TestCase\nfrom cases.database_locks import report\n"
        "class Killed(TestCase):\n    def test(self): os._exit(7 if report() else 8)\n"
    )
    for _ in range(2):
        project.manage("test", "--keepdb", "test_used", code=7)
    project.url = project.server.url(f"test_{project.database['NAME']}", "psycopg")

    assert [("report",)] == project.sql("SELECT name FROM quorate_runs")


@only("postgresql")
def test_a_lock_outside_any_test_does_not_keep_the_test_database_from_being_cloned(project: Project) -> None:
    (project.folder / "runner.py").write_text(
        "from django.db.models.signals import post_migrate\nfrom django.test.runner import DiscoverRunner as Runner\n"
        "from cases.database_locks import lock\n"
        "post_migrate.connect(lambda **given: 'plan' in given and lock.acquire().release(), weak=False)\n"
    )
    project.manage("test", "--noinput", "--parallel", "2", "--testrunner", "runner.Runner", "cases.database_locks")


@only("postgresql", "mariadb")
def test_a_reversal_keeps_held_locks_and_job_records_but_not_expired_locks(project: Project) -> None:
    project.manage("migrate")
    project.python(RUN + "\nLock('a', on=backend, ttl=300).acquire(); die()", code=-9)

    output = project.manage("migrate", "quorate", "0002", code=1)
    assert "quorate_locks holds locks that are in use, and quorate_runs holds the records" in output
    project.sql("UPDATE quorate_locks SET expires_ms = 1", "DELETE FROM quorate_runs")
    project.manage("migrate", "quorate", "0002")
