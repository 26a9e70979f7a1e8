"""A client reaches the Compose cluster at the default addresses that docs/operations/compose.md names, also after a node is killed."""

import os
import re
import secrets
import subprocess
import sys
from pathlib import Path
from shutil import which

import pytest

from tests.full.docker.compose import TEST_S, missing
from tests.support.paths import ROOT

BLOCK_S = 600
"""Building the image where nothing is cached takes a minute, and four on a slow and busy machine."""

COMMANDS = """
docker-compose up --build --detach
quorate put greeting hello --timeout 60
docker-compose kill n1
quorate get greeting
"""

reason = missing() or ("" if which("docker-compose") else "docker-compose is not here, only its successor")
pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason), reason=f"docker: {reason}")]


def test_a_client_keeps_its_data_at_the_addresses_of_the_page() -> None:
    found = re.search(r"`((?:127\.0\.0\.1:\d+,?){3})`", (ROOT / "docs/operations/compose.md").read_text("utf-8"))
    assert found is not None
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    environment["QUORATE_ENDPOINTS"] = found[1]
    environment["COMPOSE_PROJECT_NAME"] = f"pages{secrets.token_hex(4)}"
    try:
        done = subprocess.run(
            ["bash", "-e", "-c", COMMANDS], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=BLOCK_S, check=False
        )
    finally:
        subprocess.run(
            ["docker-compose", "down", "--volumes"], cwd=ROOT, env=environment, capture_output=True, check=False, timeout=BLOCK_S
        )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert ["revision 1", "hello"] == [line for line in done.stdout.splitlines() if line in ("revision 1", "hello")]
