"""The picture of the page is what the simulation gives today."""

import subprocess
import sys

import pytest

from tests.support.documentation.pages import page
from tests.support.paths import ROOT


@pytest.mark.full
def test_the_picture_is_from_a_run() -> None:
    script = ROOT / "scripts" / "primitives" / "gossip_spread.py"
    drawn = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, check=True, timeout=120).stdout

    assert drawn == page("docs/images/gossip.svg"), "python scripts/primitives/gossip_spread.py > docs/images/gossip.svg"
