"""Runs scripts/bench."""

import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

BENCH = ROOT / "scripts" / "bench"
RUN_WITHIN_S = 120.0


def bench(*words: str | Path, timeout_s: float = RUN_WITHIN_S) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(BENCH), *map(str, words)], capture_output=True, text=True, timeout=timeout_s)
