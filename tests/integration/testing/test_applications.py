"""Runs the tests of applications, each suite in its own process, with the pytest plugin that the package's entry point provides."""

import asyncio
import os
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.support.databases import mariadb, postgresql
from tests.support.documentation.pages import blocks, page
from tests.support.paths import ROOT
from tests.support.transactions.services import new_stock
from tests.support.waiting import PATIENCE_S

__all__ = ["mariadb", "postgresql"]

SUITE = ROOT / "tests/support/application_tests"


def python(folder: Path, *words: object, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | variables
    command = [sys.executable, *map(str, words)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=4 * PATIENCE_S)
    assert (0, "") == (done.returncode, done.stderr), done.stdout + done.stderr
    return done.stdout


def run_pytest(folder: Path, *words: str, plugins: tuple[str, ...] = ("asyncio", "anyio"), **variables: str) -> str:
    loading = [f"-p{name}" for name in ("quorate", "timeout", "no:cacheprovider", *plugins)]
    return python(folder, "-m", "pytest", "--disable-plugin-autoload", "--tb=short", *loading, *words, **variables)


def test_the_central_cases_pass() -> None:
    run_pytest(
        SUITE,
        "sync_cases.py",
        "shared_cases.py",
        "saga_cases.py::TestCentral",
        "asyncio_cases.py::TestWithOneLoopForEachTest",
        "-k",
        "not (survive or label or 86400)",
    )


@pytest.mark.full
def test_the_cases_of_durable_sagas_pass() -> None:
    run_pytest(SUITE, "saga_cases.py")


@pytest.mark.full
def test_all_cases_pass_under_xdist() -> None:
    run_pytest(SUITE, "-n2", "sync_cases.py", "asyncio_cases.py", plugins=("asyncio", "anyio", "xdist"))


@pytest.mark.full
def test_a_database_serves_the_clusters_of_many_tests(postgresql) -> None:
    run_pytest(SUITE, "database_cases.py", DATABASE_URL=postgresql.url(asyncio.run(postgresql.new_database()), "psycopg"))


@pytest.mark.full
@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_a_suite_may_empty_all_tables_while_its_application_runs(tmp_path: Path, kind: str, request: pytest.FixtureRequest) -> None:
    server = kind != "sqlite" and request.getfixturevalue(kind)
    url = asyncio.run(new_stock(server, tmp_path, "shop"))
    run_pytest(SUITE, "-x", "emptying_cases.py", DATABASE_URL=url, MODES="at local xa" if server else "at local")


@pytest.mark.full
def test_the_examples_of_the_guide_pass(tmp_path: Path) -> None:
    shutil.copy(SUITE / "production.py", tmp_path)
    for block in blocks(page("docs/guides/testing.md"), "python", "toml"):
        source = block.body.replace('"quorate.example.com:7001"', '__import__("production").ENDPOINTS')
        (tmp_path / source.split()[1]).write_text(source)
    (tmp_path / "settings.py").write_text("SECRET_KEY = 'test'")
    assert "8 passed" in run_pytest(
        tmp_path, "--ds=settings", "-oasyncio_default_fixture_loop_scope=function", plugins=("asyncio", "django")
    )


@pytest.mark.full
def test_the_programs_in_the_guide_to_durable_sagas_work(tmp_path: Path) -> None:
    shutil.copy(SUITE / "guide_saga_cases.py", tmp_path)
    for block in blocks(page("docs/guides/transactions/durable-sagas.md"), "python"):
        (tmp_path / block.body.split()[1].rstrip(":")).write_text(block.body)

    assert len((tmp_path / "subscription.py").read_text().splitlines()) <= 40
    assert "2 passed" in run_pytest(tmp_path, "guide_saga_cases.py", "-oasyncio_default_fixture_loop_scope=function", plugins=("asyncio",))


OPTING_IN = """
import sys
import pytest
from production import ENDPOINTS, was_contacted

def test_the_plugin_has_imported_almost_nothing():
    assert [] == [name for name in sys.modules if name.startswith(("asyncio", "quorate.cluster", "quorate.sync"))]

@pytest.fixture(scope="session")
def client():
    from quorate.sync import connect
    return connect(ENDPOINTS).start(timeout=60)

@pytest.fixture(autouse=True)
def unrelated():
    pass

@pytest.fixture
def stored(client):
    client.put("key", "1")

def test_the_cluster_starts_before_other_fixtures(stored, client, quorate_cluster):
    assert ("1", False) == (client.get("key").text, was_contacted())

def test_a_test_without_the_fixture_is_left_alone(client):
    from quorate import Unavailable
    while not was_contacted():
        with pytest.raises(Unavailable):
            client.get("key", timeout=0.05)
"""
OWN_FIXTURE = """
@pytest.fixture
def groups():
    return ["orders"]

@pytest.fixture
def quorate_cluster(groups):
    from quorate.testing import InProcessCluster
    with InProcessCluster(groups=groups) as cluster:
        yield cluster

def test_the_group_exists(groups, client, quorate_cluster):
    client.group("orders").put("key", "1")
"""


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("source", [OPTING_IN, OPTING_IN + OWN_FIXTURE], ids=["plugin", "overridden"])
def test_the_plugin_affects_only_the_tests_that_use_the_fixture(tmp_path: Path, source: str) -> None:
    shutil.copy(SUITE / "production.py", tmp_path)
    (tmp_path / "test_application.py").write_text(source)
    run_pytest(tmp_path, "-p", "no:debugging", plugins=())  # pdb imports asyncio.


FREEZES = product(["freezegun", "freezegun-tick", "time-machine"], ["import", "first-use", "later"], ["embedded", "fixture"])


@pytest.mark.exhaustive(keep=6)
@pytest.mark.full
@pytest.mark.parametrize("words", list(FREEZES), ids=" ".join)
def test_calls_return_while_time_is_frozen(tmp_path: Path, words: tuple[str, ...]) -> None:
    # Any compiled module that is imported under freezegun warns about the size of the datetime classes.
    python(tmp_path, "-Wignore:datetime.date", SUITE / "frozen.py", *words)
