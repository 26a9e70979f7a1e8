"""Modules, commands and scripts work in interpreters that imitate macOS and Windows, or name an alternative."""

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from quorate.cli.dispatch import NODE_COMMANDS, UNIX_COMMANDS
from quorate.cluster.local import LocalCluster
from quorate.platforms import USE_DOCKER
from tests.support.checkout import tracked
from tests.support.paths import ROOT
from tests.support.platforms.imitation import MACOS, WINDOWS, Imitation
from tests.support.waiting import PATIENCE_S, wait_until

NOT_ON_WINDOWS = ("quorate.testkit.", "quorate.cluster.node.process.main", "quorate.cli.primitives.held_command")
NOT_IMPORTED = ("quorate.cli.primitives.command_guard",)
"""The modules that only run as programs."""
IMPORT_ALL = """
import importlib, pkgutil, sys
import django.conf
django.conf.settings.configure()
from quorate import *
import quorate
for module in pkgutil.walk_packages(quorate.__path__, "quorate.", onerror=lambda name: None):
    if not module.name.startswith(tuple(sys.argv[1:])) and not module.name.endswith(".__main__"):
        importlib.import_module(module.name)
        print(module.name)
"""


@pytest.fixture
def windows(tmp_path: Path) -> Imitation:
    return Imitation(WINDOWS, tmp_path)


@pytest.fixture
def macos(tmp_path: Path) -> Iterator[Imitation]:
    made = Imitation(MACOS, tmp_path)
    yield made
    if (tmp_path / "local").exists():
        made.quorate("down", "--wipe", "--yes")


def record_of(machine: Imitation) -> dict:
    return json.loads((machine.folder / "local/cluster.json").read_text())


def state_of(pid: int) -> str:
    """Returns the state that Linux reports for a process, such as "T", or "Z" if the process has exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"


@pytest.mark.parametrize(("system", "skipped"), [(MACOS, ()), (WINDOWS, NOT_ON_WINDOWS)])
def test_every_module_imports(system: str, skipped: tuple[str, ...], tmp_path: Path) -> None:
    imported = Imitation(system, tmp_path).python("-c", IMPORT_ALL, *NOT_IMPORTED, *skipped).split()

    assert {"quorate.cluster.embedded", "quorate.transactions.application.outbox.inbox", "quorate.cli.main"} <= set(imported)


def test_on_windows_everything_that_needs_a_node_explains_docker(windows: Imitation) -> None:
    explanation = f"a node needs Linux or macOS; on Windows, {USE_DOCKER}"
    for command in NODE_COMMANDS:
        assert f"error: {explanation}\n" == windows.quorate(command, code=5)
    for statement in (
        "import quorate; quorate.embedded('data')",
        "import quorate.sync; quorate.sync.embedded('data')",
        "from quorate.cluster.local import LocalCluster; LocalCluster.create('data')",
        "import asyncio; from quorate.transactions import Coordinator; asyncio.run(Coordinator().__aenter__())",
    ):
        assert f"UnsupportedPlatform: {explanation}" in windows.python("-c", statement, code=1)
    assert ["calls.txt"] == os.listdir(windows.folder)


def test_the_advice_for_windows_names_the_addresses_that_the_compose_file_publishes() -> None:
    services = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
    published = [re.sub(r"\$\{\w+:-(\d+)\}:\d+", r"\1", services[name]["ports"][0]) for name in ("n1", "n2", "n3")]

    assert f"connect to {','.join(published)} " in USE_DOCKER


def test_on_windows_the_other_unix_commands_name_an_alternative_and_all_have_help(windows: Imitation) -> None:
    for command in UNIX_COMMANDS:
        assert "WSL" in windows.quorate(command, code=5)
    for words in ("lock", "job"), ("elect", "job"), ("service", "register", "web", "127.0.0.1:1"):
        assert "in Python, or run it in" in windows.quorate(*words, "--", "true", code=125)
    assert "WSL" in windows.quorate("backup", "copy", "--data", ".", code=5)
    for words in (), ("up",), ("node",), ("chaos",):
        assert "Usage" in windows.quorate(*words, "--help")


def test_on_windows_the_playground_works(windows: Imitation) -> None:
    assert "is chosen" in windows.quorate("playground", "paxos", "--text")
    windows.python("-c", "import quorate.testkit.playground.server")


def test_on_windows_the_client_commands_work_over_tls(windows: Imitation, tmp_path: Path) -> None:
    windows.quorate("certificates", "create", tmp_path / "own", "--node", "n1")
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.secure()
        cluster.start()
        cluster.wait_ready()
        windows.environment |= {**cluster.credentials.as_environment(), "QUORATE_ENDPOINTS": cluster.endpoints}

        windows.quorate("put", "greeting", "hello")
        assert "hello\n" == windows.quorate("get", "greeting")
        assert "n1 is the leader" in windows.quorate("status")
        windows.quorate("locks")
        windows.quorate("transactions")
        windows.quorate("limit", "api", "--rate", "10/s", "--", sys.executable, "-c", "raise SystemExit(42)", code=42)
        windows.quorate("bench", "--secs", "0.2")
        windows.quorate("backup", "cluster.backup")
        windows.quorate("backup", "verify", "cluster.backup")

        serve = [sys.executable, "-m", "quorate.cli.main", "dns", "--listen", "127.0.0.1:0"]
        with subprocess.Popen(serve, env=windows.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as dns:
            try:
                wait_until(lambda: windows.calls("WSAIoctl") or dns.poll() is not None, "the DNS server")
                assert dns.poll() is None
            finally:
                dns.kill()


def test_on_macos_a_local_cluster_runs_fails_over_and_flushes_the_drive(macos: Imitation) -> None:
    macos.quorate("up", "--detach", "--tls")
    pids = {name: node["pid"] for name, node in record_of(macos)["nodes"].items()}
    macos.environment["TZ"] = "JST-9"  # The laptop has travelled, which must not change the identity of the processes.
    macos.quorate("put", "greeting", "hello")
    macos.quorate("kill", "leader")
    assert "hello\n" == macos.quorate("get", "greeting", "--timeout", PATIENCE_S)
    macos.quorate("start")
    assert "3 of 3 voters are up" in macos.quorate("status")
    macos.quorate("snapshot")
    macos.quorate("backup", "cluster.backup")
    macos.quorate("lock", "job", "--", "sh", "-c", "exit 42", code=42)
    assert "Stopped n1, n2, n3." in macos.quorate("down")

    assert {"Z"} == set(map(state_of, pids.values()))
    flushed = "\n".join(macos.calls("F_FULLFSYNC"))
    for path in r"/wal/segment-\d+\.wal", "/wal", r"/snapshots/default/.+", "/snapshots/default", r"/cluster\.backup\..+":
        assert re.search(f"{path}$", flushed, re.MULTILINE), path
    assert [] == macos.calls("fsync")
    assert {"10240"} == set(macos.calls("setrlimit"))


def test_on_macos_a_node_is_found_without_its_pid_reopens_its_log_and_is_seen_to_be_paused(macos: Imitation) -> None:
    macos.quorate("up", "--detach", "--nodes", "1")
    record = record_of(macos)
    node = record["nodes"]["n1"]
    pid = node["pid"]
    try:
        node |= {"pid": 0, "started": "", "spawning": True}
        (macos.folder / "local/cluster.json").write_text(json.dumps(record))
        macos.quorate("put", "greeting", "hello")

        log = macos.folder / "local/n1/node.log"
        assert "F_FULLFSYNC" in log.read_text()
        log.rename(log.with_suffix(".old"))
        os.kill(pid, signal.SIGHUP)
        wait_until(log.exists, "the new log file")

        macos.quorate("kill", "n1", "--signal", "STOP")
        assert "n1 is paused" in macos.quorate("get", "greeting", "--timeout", "0.2", code=3)
    finally:
        os.kill(pid, signal.SIGKILL)


def test_on_macos_a_command_under_a_lock_is_resumed_and_dies_with_its_parent(macos: Imitation) -> None:
    macos.quorate("up", "--detach", "--nodes", "1")
    script = "kill -STOP $$; echo $$ >pid.new; mv pid.new pid; exec sleep 1000"
    command = ["setsid", "--ctty", sys.executable, "-m", "quorate.cli.main", "lock", "job", "--", "sh", "-c", script]
    screen, terminal = pty.openpty()
    with open(screen), open(terminal), subprocess.Popen(command, env=macos.environment, cwd=macos.folder, stdin=terminal) as holder:
        try:
            wait_until((macos.folder / "pid").exists, "the resumed command")
        finally:
            holder.kill()
        pid = int((macos.folder / "pid").read_text())
        wait_until(lambda: state_of(pid) == "Z", "the end of the command")


def test_on_macos_the_quick_start_runs(macos: Imitation) -> None:
    assert "3 of 3 voters are up" in macos.python(ROOT / "scripts/quickstart.py")


def test_on_macos_the_simulator_uses_several_cores(macos: Imitation) -> None:
    macos.quorate("sim", "--seeds", "2")


def test_the_environment_script_needs_neither_flock_nor_sha256sum(tmp_path: Path) -> None:
    tools, python = tmp_path / "tools", tmp_path / "environment/bin/python"
    tools.mkdir()
    for name in "bash", "cat", "dirname", "mkdir", "shasum":
        (tools / name).symlink_to(shutil.which(name) or pytest.skip(f"{name} is missing"))
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nif [ "$2" = pip ]; then echo installed >>{tmp_path}/log; fi\n')
    python.chmod(0o755)

    for path in tools, tools, os.environ["PATH"]:
        environment = {"PATH": str(path), "VIRTUAL_ENV": str(python.parents[1])}
        done = subprocess.run([ROOT / "scripts/environment"], env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
        assert (0, f"{python.parents[1]}\n") == (done.returncode, done.stdout), done.stderr
    assert "installed\n" == (tmp_path / "log").read_text()


@pytest.mark.parametrize(("target", "found"), [("older", "Python 3.11.2"), ("uninstalled", "no working Python")])
@pytest.mark.parametrize("is_active", [False, True])
def test_the_environment_script_never_clears_an_environment(target: str, found: str, is_active: bool, tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(ROOT / "scripts/environment", tmp_path / "scripts")
    (tmp_path / "older").write_text('#!/bin/sh\n[ "$1" = --version ] && echo Python 3.11.2\n')
    (tmp_path / "older").chmod(0o755)
    python = tmp_path / ("active" if is_active else ".venv") / "bin/python"
    python.parent.mkdir(parents=True)
    python.symlink_to(tmp_path / target)

    environment = {**os.environ, "PYTHON": sys.executable, "VIRTUAL_ENV": str(python.parents[1]) if is_active else ""}
    done = subprocess.run([script], env=environment, capture_output=True, text=True, timeout=PATIENCE_S)

    assert (1, True) == (done.returncode, f"has {found}, but 3.15 or newer is needed" in done.stderr), done.stderr
    assert tmp_path / target == python.readlink()


def test_a_checkout_without_symbolic_links_builds_a_wheel_that_works(windows: Imitation, tmp_path: Path) -> None:
    source = tmp_path / "source"
    for path in tracked():
        (source / path).parent.mkdir(parents=True, exist_ok=True)
        # Git on Windows writes the target of a link into a plain file.
        (source / path).write_bytes(os.readlink(ROOT / path).encode() if (ROOT / path).is_symlink() else (ROOT / path).read_bytes())
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", tmp_path, source]
    subprocess.run(build, check=True, capture_output=True)
    zipfile.ZipFile(next(tmp_path.glob("*.whl"))).extractall(tmp_path)

    program = "import quorate.transactions.model.errors as errors; from quorate import Lock, connect; print(errors.__file__)"
    assert f"{tmp_path}/quorate/transactions/model/errors.py\n" == windows.python("-c", program)
