"""Runs a shell pipeline whose `quorate` commands reach a local cluster."""

import os
import subprocess
import sys

from quorate.cluster.local import LocalCluster
from tests.support.paths import ROOT

QUORATE = f"{sys.executable} -m quorate.cli.main"


def shell(cluster: LocalCluster, line: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"QUORATE_ENDPOINTS": cluster.endpoints, "PYTHONPATH": str(ROOT)}
    return subprocess.run(["bash", "-o", "pipefail", "-c", line], env=environment, capture_output=True, text=True, timeout=60)
