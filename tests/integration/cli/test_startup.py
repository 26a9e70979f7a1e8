"""The lazy names of the package, and Ctrl-C during a start. tests/smoke/test_imports.py lists what must not be imported."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from tests.support.ports import reserved_address
from tests.support.waiting import PATIENCE_S

GET = ("-m", "quorate.cli.main", "get", "k", "--endpoints", reserved_address(), "--timeout", "0.01")


def run(*words: str, path: Path | None = None) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(path)} if path else None
    return subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False, env=environment)


def test_the_package_imports_its_exports_lazily() -> None:
    done = run("-c", "import sys, quorate; print('asyncio' in sys.modules, callable(quorate.connect), 'asyncio' in sys.modules)")

    assert ("False True True\n", "") == (done.stdout, done.stderr)


def test_the_package_lists_its_public_names_and_has_no_others() -> None:
    assert set(quorate.__all__) <= set(dir(quorate))
    assert not hasattr(quorate, "Cliient")


def interrupt_in(module: str, directory: Path) -> None:
    """Shadows a module with one that sends Ctrl-C during its import and then imports the real module."""
    text = f"""import os, signal, sys
os.kill(os.getpid(), signal.SIGINT)
sys.path.remove({str(directory)!r})
del sys.modules[{module!r}]
import {module}
"""
    (directory / f"{module}.py").write_text(text)


@pytest.mark.parametrize("module", ["typer", "msgpack"])
def test_ctrl_c_while_the_command_or_the_client_is_imported_ends_it_quietly(tmp_path: Path, module: str) -> None:
    interrupt_in(module, tmp_path)

    done = run(*GET, path=tmp_path)

    assert (130, "", "") == (done.returncode, done.stdout, done.stderr.strip())


def test_ctrl_c_while_the_client_looks_for_a_node_ends_it_quietly() -> None:
    """The node accepts the connection and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        words = [sys.executable, "-m", "quorate.cli.main", "get", "k", "--endpoints", endpoint, "--timeout", "60"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command, server.accept()[0]:
            command.send_signal(signal.SIGINT)
            out, err = command.communicate(timeout=PATIENCE_S)

    assert (130, "", "") == (command.returncode, out, err)
