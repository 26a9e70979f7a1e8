"""Runs the programs of scripts/chaos."""

import subprocess
import sys

from tests.support.paths import ROOT

FOLDER = ROOT / "scripts" / "chaos"
RUN_S = 180.0


def play(name: str, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(FOLDER / f"{name}.py"), *words], capture_output=True, text=True, timeout=RUN_S, check=False)
