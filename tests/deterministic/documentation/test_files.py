"""The files that pages show are accepted by what reads them, and no example is left out by the tests."""

import textwrap
import tomllib
from pathlib import Path

import pytest

from quorate.cluster.config.loading import load
from quorate.cluster.node.services import settings_of_services
from quorate.testkit.chaos import scenario_files
from quorate.testkit.proxy import serving
from tests.support.documentation.examples import COMMANDS, PROGRAMS, SESSIONS
from tests.support.documentation.pages import PAGES, blocks, page
from tests.support.documentation.tours import TOURS
from tests.support.paths import ROOT

DJANGO, DTM, ETCD, HISTORIES, LOCKS, SERVICES, TESTING, TRANSACTIONS = (
    "docs/guides/frameworks/django.md",
    "docs/guides/transactions/dtm.md",
    "docs/guides/etcd.md",
    "docs/testing/history-checking.md",
    "docs/guides/locks.md",
    "docs/internals/writing-a-service.md",
    "docs/guides/testing.md",
    "docs/reference/transactions-http-api.md",
)
"""Pages whose examples have a test file of their own."""
TUTORIAL, TRANSLATION = "docs/start/tutorial.md", "README.zh-CN.md"
TESTED = {
    "console": (TUTORIAL, TRANSLATION, *TOURS, *COMMANDS, *PROGRAMS, DTM, ETCD, HISTORIES, SERVICES, TRANSACTIONS),
    "python": (
        "docs/guides/lock-backends.md",
        "docs/operations/tracing.md",
        TUTORIAL,
        TRANSLATION,
        *TOURS,
        *SESSIONS,
        *PROGRAMS,
        DJANGO,
        HISTORIES,
        LOCKS,
        SERVICES,
        TESTING,
    ),
    "toml": (
        DTM,
        "docs/reference/configuration.md",
        "docs/operations/groups.md",
        "docs/testing/fault-proxy.md",
        "docs/operations/security.md",
        ETCD,
        SERVICES,
        TESTING,
        TESTING,
        TRANSACTIONS,
    ),
    "yaml": ("docs/reference/chaos-scenarios.md", ETCD),
    "sql": ("docs/guides/lock-backends.md",),  # See test_sql_schemas.py.
    "javascript": (DTM,),
    "text": (DTM,),
    "json": ("docs/reference/history-format.md",),
    "scenario": ("docs/testing/scenarios.md", "docs/reference/scenario-language.md"),
    "mermaid": tuple(f"docs/internals/{name}.md" for name in ("transactions", "locks", "zab-and-raft")),  # See test_manual.py.
}
"""For each language, the pages whose blocks a test runs. Those in `sh` are parsed wherever they are, see test_commands."""
UNTESTED = {
    ("CONTRIBUTING.md", "text"): "the map, which test_references.py compares with the packages",
    ("docs/guides/locks.md", "sql"): "for a table of the reader's",
    ("docs/operations/logging.md", "text"): "for logrotate and systemd",
    ("docs/reference/metrics.md", "yaml"): "for Prometheus",
    ("docs/start/platforms.md", "powershell"): "for Windows, which is not available",
    ("examples/shop/README.md", "text"): "what tests/full/docker/test_shop.py gets, and checks",
}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_example_is_tested(path: Path) -> None:
    name = str(path.relative_to(ROOT))
    languages = {block.language for block in blocks(path.read_text("utf-8"))} - {"sh"}

    assert [] == [one for one in languages if name not in TESTED.get(one, ()) and (name, one) not in UNTESTED]


def settings() -> dict[str, object]:
    [block] = blocks(page("docs/reference/configuration.md"), "toml")
    return tomllib.loads(block.body)


@pytest.mark.parametrize("text", [block.body for block in blocks(page("docs/operations/groups.md"), "toml")])
def test_the_groups_of_the_page_are_accepted(text: str) -> None:
    assert {"orders", "users"} == set(load(None, settings() | tomllib.loads(text)).groups)


@pytest.mark.parametrize("text", [block.body for block in blocks(page(ETCD), "toml")])
def test_the_settings_of_the_etcd_port_are_accepted(text: str) -> None:
    assert load(None, settings() | tomllib.loads(text), settings_of_services()).services.etcd.listen


def test_the_files_for_the_fault_proxy_are_accepted(tmp_path: Path) -> None:
    routes, proxy = (block.body for block in blocks(page("docs/testing/fault-proxy.md"), "toml"))
    (tmp_path / "cluster.toml").write_text(proxy, "utf-8")

    assert {"n2", "n3"} == set(load(None, settings() | tomllib.loads(routes)).routes)
    assert {"n1", "n2"} == set(serving.load(tmp_path / "cluster.toml").nodes)


def test_the_scenarios_of_chaos_runs_are_accepted() -> None:
    whole, random = (block.body for block in blocks(page("docs/reference/chaos-scenarios.md"), "yaml"))

    assert 2 == len(scenario_files.from_text(whole, "the page").schedule)
    drawn = scenario_files.from_text(textwrap.dedent("name: drawn\ndoc: Faults that a seed draws.\n") + random, "the page")
    assert drawn.random is not None and 3 == len(drawn.random.faults)
