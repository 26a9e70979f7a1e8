"""Runs mypy on a program in which each wrong line ends with a comment that gives the code of its error."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT


def check_marked_errors(source: str, folder: Path) -> None:
    (program := folder / "program.py").write_text(source)
    checked = subprocess.run([sys.executable, "-m", "mypy", "--strict", program], cwd=ROOT, capture_output=True, text=True)

    expected = [(str(number), line.partition("  # ")[2]) for number, line in enumerate(source.split("\n"), 1) if "  # " in line]
    assert expected == re.findall(r"program\.py:(\d+): error: .*\[([\w-]+)\]$", checked.stdout, re.MULTILINE), checked.stdout
