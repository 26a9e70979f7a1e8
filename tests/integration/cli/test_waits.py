"""No command waits for a Compose or remote cluster in silence.

Each command runs against Docker or a node that never responds, until it says what it is waiting for.
"""

import asyncio
import io
import socket
import subprocess
from contextlib import suppress
from http.client import HTTPConnection
from threading import Event

import pytest

from quorate import waits
from quorate.cli import output
from quorate.cli.global_options import honoured_by
from quorate.cli.invocation import Invocation
from quorate.cluster.client import probe
from quorate.cluster.targets import docker
from tests.support.command_table import COMMANDS, NEED_EXTRAS, ROOT, words_of
from tests.support.waiting import PATIENCE_S

OTHER_WORDS = {"restore": ["restore", "cluster.backup"]}
CASES = [
    pytest.param(name, option, marks=[pytest.mark.extras] * (name in NEED_EXTRAS))
    for name in COMMANDS
    for option in ("--compose", "--endpoints")
    if option in honoured_by(name)
]


class Reported(SystemExit):
    """Ends the command, even from within a background task."""


@pytest.mark.full(keep=24)
@pytest.mark.parametrize(("name", "option"), CASES)
def test_a_command_says_what_it_is_waiting_for(name, option, monkeypatch, tmp_path):
    lines, has_reported = [], Event()

    def error_line(text):
        if text.startswith("waiting for "):
            lines.append(text)
            has_reported.set()
            with suppress(RuntimeError):
                asyncio.get_running_loop()
                raise Reported

    def hang(*_, **__):
        has_reported.wait(PATIENCE_S)
        raise Reported

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BANK", "sqlite:///bank.db")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"secret words\n")))
    monkeypatch.setattr(waits, "NOTICE_S", 0.001)
    monkeypatch.setattr(output, "error_line", error_line)
    monkeypatch.setattr(docker.shutil, "which", str)
    for owner, blocking in (subprocess, "run"), (probe, "connect_blocking"), (HTTPConnection, "connect"):
        monkeypatch.setattr(owner, blocking, hang)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises((Reported, BaseExceptionGroup)):
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        selection = [option, address] if option == "--endpoints" else [option]
        if option == "--endpoints" and "--proxy" in honoured_by(name):
            selection += ["--proxy", address]
        ROOT.main([*selection, *(OTHER_WORDS.get(name) or words_of(name))], obj=Invocation(environment={"BANK": "sqlite:///bank.db"}))

    assert (address if option == "--endpoints" else "`docker compose version`") in lines[0]


def test_only_a_long_wait_is_reported_and_only_once_and_on_request(monkeypatch):
    lines, has_reported = [], Event()
    monkeypatch.setattr(waits, "NOTICE_S", 3_600)
    with waits.reporting(lambda line: (lines.append(line), has_reported.set())):
        with waits.waiting_for("a short wait"):
            pass
        monkeypatch.setattr(waits, "NOTICE_S", 0)
        with waits.waiting_for("a long wait"):
            has_reported.wait(PATIENCE_S)
        waits.report("a long wait")
    waits.report("a wait of a library")

    assert ["waiting for a long wait"] == lines
