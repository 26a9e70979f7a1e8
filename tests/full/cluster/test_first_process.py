"""A node that runs as PID 1 of a container exits on signals from the start, and can kill itself."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import PATIENCE_S

CONTAINER = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--")
"""Runs a command as PID 1 of a namespace of its own."""

SLOW_START = """
import sys, time
from quorate.cli.main import main

class Importing:
    def find_spec(self, name, path, target=None):
        if name == "quorate.cli.cluster.node_start":
            print("importing", flush=True)
            while True:  # One long sleep would delay the handler of a signal that arrived just before it.
                time.sleep(0.05)

sys.meta_path.insert(0, Importing())
main(["node"])
"""


def test_a_signal_during_imports_terminates_pid_1() -> None:
    with subprocess.Popen([*CONTAINER, sys.executable, "-c", SLOW_START], stdout=subprocess.PIPE, text=True) as outside:
        assert outside.stdout is not None
        assert "importing\n" == outside.stdout.readline()
        first = int(Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text())
        os.kill(first, signal.SIGTERM)
        try:
            code = outside.wait(PATIENCE_S)
        finally:
            outside.kill()

    assert 128 + signal.SIGTERM == code


def test_a_node_running_as_pid_1_can_kill_itself() -> None:
    program = "from quorate.cluster.node.process.termination import kill_self; kill_self(); print('still here')"
    ran = subprocess.run([*CONTAINER, sys.executable, "-c", program], capture_output=True, text=True, check=False)

    assert (128 + signal.SIGKILL, "", "") == (ran.returncode, ran.stdout, ran.stderr)
