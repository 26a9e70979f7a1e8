"""The page of unfinished transactions in a real browser: it fetches nothing, and fits everything that a cluster may report."""

from pathlib import Path

import pytest

from quorate.transactions.model.status_report import StatusReport
from quorate.transactions.node.page import render
from tests.full.browser.chromium import missing, opened
from tests.full.transactions.made_survey import NOW_MS, survey

reason = missing()
pytestmark = pytest.mark.skipif(bool(reason), reason=f"browser: {reason}")

LONG = "a_database_whose_name_never_ends_" * 8
SURVEYS = {
    "none": StatusReport(NOW_MS, 0, ()),
    "a few": survey(3, error="OperationalError: the server closed the connection"),
    "a hundred with long names": survey(100, database=LONG, error="<script>alert(1)</script>" + "x" * 900),
    "more than there is room for": survey(12_345),
}


@pytest.mark.parametrize("name", SURVEYS)
@pytest.mark.parametrize("width", [1280, 600])
def test_the_page_fits_its_window_and_fetches_nothing(tmp_path: Path, name: str, width: int) -> None:
    found = opened(render(SURVEYS[name], node="n1", stale="no answer in time" if name == "a few" else ""), tmp_path, width=width)

    assert ([], [], [], 0) == (found.errors, found.violations, found.resources, found.too_wide)
    assert ("No unfinished transactions" if name == "none" else "database ") in found.text
