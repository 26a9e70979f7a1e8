"""Runs `quorate` as a user does, with real processes, output and exit codes."""

import json
import os
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from quorate.cli.exits import Exit
from quorate.cluster.local import LocalCluster, NoLocalCluster
from tests.support.waiting import TimedOut

COMMAND = [sys.executable, "-m", "quorate.cli.main"]
RUN_S = 60


class Ran(NamedTuple):
    code: int
    out: str
    err: str


def succeeded(ran: Ran) -> Ran:
    """Requires exit code 0. A command that gave up at its own deadline raises TimedOut instead of failing the assertion."""
    if ran.code in (Exit.UNAVAILABLE, Exit.UNCERTAIN):
        raise TimedOut(f"the command gave up: {ran}")
    assert 0 == ran.code, ran
    return ran


@cache
def command_server() -> subprocess.Popen[str]:
    """Each test process has one command server, which exits with it."""
    server = [sys.executable, "-P", str(Path(__file__).with_name("command_server.py"))]  # -P: http.py must not shadow the library
    return subprocess.Popen(server, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


class Terminal:
    """A user's terminal with one local cluster."""

    def __init__(self, directory: Path, engine: str = "raft") -> None:
        self.directory = directory
        self.engine = engine
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.environment["QUORATE_LOCAL"] = str(directory)

    def __call__(self, *words: str, typed: bytes = b"") -> Ran:
        server = command_server()
        assert server.stdin is not None and server.stdout is not None
        with TemporaryDirectory() as directory:
            files = [Path(directory) / name for name in ("in", "out", "err")]
            for file in files:
                file.write_bytes(typed if file.name == "in" else b"")
            order = {"words": words, "environment": self.environment, "files": [str(file) for file in files], "limit_s": RUN_S}
            print(json.dumps(order), file=server.stdin, flush=True)
            code = int(server.stdout.readline())
            ran = Ran(code, files[1].read_text("utf-8"), files[2].read_text("utf-8"))
        if code == -signal.SIGALRM:
            raise TimedOut(f"timed out after {RUN_S} s running {words}: {ran}")
        return ran

    def json(self, *words: str) -> object:
        return json.loads(succeeded(self(*words, "--json")).out)

    def begin(self, *words: str) -> subprocess.Popen[str]:
        return subprocess.Popen([*COMMAND, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=self.environment)

    def up(self, *words: str) -> Ran:
        """Starts the cluster for the first time, detached."""
        return self("up", "--detach", "--engine", self.engine, *words)

    def clean_up(self) -> None:
        try:
            LocalCluster.open(self.directory).kill()
        except NoLocalCluster:
            return
