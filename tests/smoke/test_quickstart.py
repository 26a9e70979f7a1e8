"""The README's first command, in an existing environment, reports what happened and leaves nothing behind."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import identity_of
from tests.support.paths import ROOT

SCRIPTS = ROOT / "scripts"
RUN_S = 180.0


def test_the_demo_kills_the_leader_loses_nothing_and_cleans_up(tmp_path: Path) -> None:
    """The script runs from outside the checkout."""
    done = subprocess.run(
        [SCRIPTS / "quickstart"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        env={**os.environ, "VIRTUAL_ENV": sys.prefix, "TMPDIR": str(tmp_path)},
        timeout=RUN_S,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert re.search(r"longest wait for a write around the crash: [\d,]+ ms", done.stdout)
    read, written = re.search(r"acknowledged writes read back: ([\d,]+) of ([\d,]+)", done.stdout).groups()  # type: ignore[union-attr]
    assert read == written
    assert "2 of 3 voters are up" in done.stdout and "3 of 3 voters are up" in done.stdout
    assert [] == list(tmp_path.iterdir())


@pytest.mark.full
def test_ctrl_c_in_the_middle_leaves_nothing_behind(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    show = subprocess.Popen([sys.executable, SCRIPTS / "quickstart.py"], stdout=subprocess.PIPE, text=True, env=environment)
    assert show.stdout is not None
    assert any("revision 1" in line for line in show.stdout)
    show.send_signal(signal.SIGSTOP)  # so that it cannot finish before it is interrupted
    [directory] = tmp_path.glob("*/cluster")
    pids = [node.pid for node in LocalCluster.open(directory).record.nodes.values()]

    show.send_signal(signal.SIGINT)
    show.send_signal(signal.SIGCONT)
    show.communicate(timeout=RUN_S)

    assert 130 == show.returncode
    assert [None, None, None] == [identity_of(pid) for pid in pids]
    assert [] == list(tmp_path.iterdir())
