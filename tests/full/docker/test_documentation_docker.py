"""The Docker commands of docs/operations/cluster.md, word for word, on the ports that they name."""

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

reason = missing() or ("" if which("docker-compose") else "docker-compose is not here, only its successor")
pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason), reason=f"docker: {reason}")]


def test_the_docker_commands_of_the_page_do_what_it_says() -> None:
    found = re.search(r"## With Docker\n+```sh\n(.*?)```", (ROOT / "docs/operations/cluster.md").read_text("utf-8"), re.DOTALL)
    assert found is not None
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    environment["COMPOSE_PROJECT_NAME"] = f"pages{secrets.token_hex(4)}"
    try:
        done = subprocess.run(
            ["bash", "-e", "-c", found[1]], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=BLOCK_S, check=False
        )
    finally:
        subprocess.run(
            ["docker-compose", "down", "--volumes"], cwd=ROOT, env=environment, capture_output=True, check=False, timeout=BLOCK_S
        )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert ["revision 1", "hello"] == [line for line in done.stdout.splitlines() if line in ("revision 1", "hello")]
