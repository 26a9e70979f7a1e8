"""Every runbook has a test in the full suite that follows it from the fault to a healthy cluster, and says so with a marker."""

import re

from tests.support.documentation.pages import page
from tests.support.paths import ROOT


def test_every_runbook_is_named_by_the_runbook_marker_of_a_full_test() -> None:
    sources = "".join(file.read_text("utf-8") for file in (ROOT / "tests/full/documentation").glob("test_*.py"))
    markers = re.findall(r"^@pytest\.mark\.runbook\(([^)]+)\)", sources, re.MULTILINE)
    titles = re.findall("^### (.+)", page("docs/operations/runbooks.md"), re.MULTILINE)

    assert set(titles) == set(re.findall('"([^"]+)"', "".join(markers)))
