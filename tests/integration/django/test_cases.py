"""Runs the cases in tests/support/django/site/cases with Django's own test runner, as a project would."""

import os
import re

import pytest

from tests.support.databases import mariadb, postgresql
from tests.support.django.project import SITE, Project, only, project

__all__ = ["mariadb", "postgresql", "project"]

ALL = [f"cases.{path.stem}" for path in sorted((SITE / "cases").glob("[a-z]*.py"))]


def run_cases(project: Project, *words: str) -> None:
    project.settings["DATABASES"]["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.db"}
    output = project.manage("test", "--noinput", "--failfast", *words)
    assert re.search(r"Ran [1-9]\d* tests", output), output


@only("sqlite")
def test_the_central_cases_pass(project: Project) -> None:
    actions = [f"cases.actions.{name}" for name in ("Transactions", "Barrier", "Interruptions")]
    run_cases(
        project,
        *actions,
        "cases.messages.InTestCase",
        "cases.guard",
        "cases.locks",
        "cases.database_locks",
        "cases.views.Joining",
        "cases.async_views",
        "cases.tracing",
        "cases.isolation",
    )


@only("postgresql")
def test_locks_in_the_database_do_not_outlast_their_test(project: Project) -> None:
    run_cases(project, "cases.database_locks.LeaksInTestCase")


@only("sqlite", *(pytest.param(kind, marks=pytest.mark.full) for kind in ("postgresql", "mariadb")))
def test_the_cases_of_durable_sagas_pass(project: Project) -> None:
    project.add_sagas()
    del project.quorate["OUTBOX"]  # Starts and signals need no publisher.
    run_cases(project, "orders.cases")


@pytest.mark.full
@only("sqlite")
def test_a_test_database_in_a_file_can_relay_starts_beside_a_publisher(project: Project) -> None:
    project.add_sagas()
    project.database["TEST"] = {"NAME": "test.db"}
    assert "skipped" not in project.manage("test", "--noinput", "orders.cases.ThroughTheOutbox")


@pytest.mark.full
@only("sqlite")
def test_the_cases_pass_in_an_in_memory_database(project: Project) -> None:
    run_cases(project, *ALL)


@pytest.mark.full
def test_the_cases_pass_with_persistent_connections(project: Project) -> None:
    project.database["CONN_MAX_AGE"] = None  # The runner must be able to drop the test database nevertheless.
    if project.kind == "sqlite":
        project.database["TEST"] = {"NAME": "test.db"}
    run_cases(project, *ALL)


@pytest.mark.full
@only("postgresql")
def test_the_cases_pass_with_psycopg2(project: Project) -> None:
    project.environment["SITE_PSYCOPG2"] = "1"
    assert "psycopg2\n" == project.python("print(connection.Database.__name__)")
    run_cases(project, *ALL)


@pytest.mark.full
@only("postgresql")
def test_the_cases_pass_in_parallel_and_without_migrations(project: Project) -> None:
    project.database["TEST"] = {"MIGRATE": False}
    run_cases(project, "--parallel", "2", *ALL)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.full
@only("postgresql", "sqlite")
@pytest.mark.parametrize("fixtures", ["", "quorate_cluster"])
def test_the_mixin_works_with_pytest_django(project: Project, fixtures: str) -> None:
    options = ["-c", os.devnull, "-pno:cacheprovider", f"-ousefixtures={fixtures}"]
    assert "4 passed" in project.run("pytest", *options, "-k", "not Overrides", "--pyargs", "cases.isolation")


@pytest.mark.full
@only("sqlite")
def test_a_project_with_actions_needs_a_name(project: Project) -> None:
    del project.settings["QUORATE"]["SERVICE"]
    assert 'QUORATE["SERVICE"]' in project.manage("check", code=1)
