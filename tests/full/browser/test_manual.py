"""The HTML manual works offline in a browser: its search finds the standard terms, and its diagrams and API pages are rendered."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.full.browser import chromium
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(bool(chromium.missing()), reason=chromium.missing()),
    pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed; on Debian: apt-get install npm"),
    pytest.mark.timeout(1200),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("manual")
    subprocess.run([ROOT / "scripts/docs", folder], check=True)
    return folder / "html"


@pytest.fixture
def tab(tmp_path: Path) -> Iterator[chromium.Phone]:
    with chromium.phone(tmp_path) as tab:
        yield tab


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("circuit breaker", "guides/circuit-breakers"),
        ("rate limit", "guides/rate-limiting"),
        ("backoff", "guides/circuit-breakers"),
        ("compensation", "guides/transactions/saga"),
        ("fencing token", "guides/locks"),
    ],
)
def test_the_search_finds_the_guide_by_its_standard_term(site: Path, tab: chromium.Phone, term: str, page: str) -> None:
    tab.open(f"{(site / 'search.html').as_uri()}?q={quote(term)}")

    wait_until(lambda: "Search finished" in tab.text(), "the search to finish")

    assert [link for link in tab.evaluate('[...document.querySelectorAll("ul.search a")].map((a) => a.href)') if f"/{page}.html" in link]


DIAGRAMS = {"transactions": ["flowchart", *["sequence"] * 5], "locks": ["sequence"] * 2, "zab-and-raft": ["sequence"] * 2}


@pytest.mark.parametrize("page", DIAGRAMS)
def test_every_diagram_is_drawn(site: Path, tab: chromium.Phone, page: str) -> None:
    tab.open((site / f"docs/internals/{page}.html").as_uri())

    roles = '[...document.querySelectorAll("pre.mermaid > svg")].map((svg) => svg.getAttribute("aria-roledescription")).filter(Boolean)'
    wait_until(lambda: len(tab.evaluate(roles)) == len(DIAGRAMS[page]), "the diagrams to be drawn")

    assert DIAGRAMS[page] == [role.partition("-")[0] for role in tab.evaluate(roles)]


def test_the_api_reference_shows_docstrings_under_the_current_names_only(site: Path, tab: chromium.Phone) -> None:
    tab.open((site / "docs/reference/api/coordination.html").as_uri())

    assert "ttl" in tab.evaluate('document.getElementById("quorate.Lock").parentElement.querySelector(".field-list").innerText')
    assert [True, False] == [tab.evaluate(f'!!document.getElementById("quorate.Backend.{name}")') for name in ("acquire", "enter")]
