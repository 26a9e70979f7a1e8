"""SIGHUP to real processes: nodes and other servers keep running and reopen their logs."""

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.cluster.security.tls import authority
from tests.support.ports import reserved_port
from tests.support.waiting import PATIENCE_S, wait_until

QUORATE = [sys.executable, "-m", "quorate.cli.main"]


def write_config(folder: Path, more: str = "") -> str:
    """Writes n1.toml, and returns the client address."""
    peer, client, http = (f"127.0.0.1:{reserved_port()}" for _ in range(3))
    authority.create(folder / "tls", nodes={"n1": ["127.0.0.1"]}, users=["ada"])
    (folder / "n1.toml").write_text(f"""
        cluster = "one"
        node = "n1"
        data = "data"
        peer.listen = "{peer}"
        client.listen = "{client}"
        http.listen = "{http}"
        log.segment_mib = 4
        members.n1 = {{ number = 1, peer = "{peer}", client = "{client}" }}
        tls = {{ mode = "required", certificate = "tls/n1.pem", key = "tls/n1.key", authority = "tls/authority.pem" }}
        access = {{ mode = "required", administrators = ["ada"] }}
        {more}""")
    return client


@contextmanager
def running(folder: Path, *words: str, log="out.log", before=()):
    with open(folder / log, "wb") if isinstance(log, str) else open(log, "wb") as output:
        process = subprocess.Popen([*before, *QUORATE, *words], cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def ask(folder: Path, address: str, *credentials: str) -> int:
    words = [*QUORATE, "--authority", "tls/authority.pem", *credentials, "put", "x", "1", "-e", address, "-t", str(PATIENCE_S)]
    return subprocess.run(words, cwd=folder, capture_output=True, check=False).returncode


def wait_for(path: Path, text: str) -> None:
    wait_until(lambda: path.exists() and text in path.read_text(), f"{text} in {path}")


def has_hangup(pid: int, field: str) -> bool:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(fields[field], 16) & 1 << (signal.SIGHUP - 1))


def reloads(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines() if "SIGHUP" in line]


@pytest.mark.skipif(not shutil.which("logrotate"), reason="needs the package logrotate")
@pytest.mark.parametrize(("setting", "name"), [("", "out.log"), ('logging.file = "n1.log"', "n1.log")])
def test_logrotate_rotates_the_log_and_the_audit_lines_repeatedly(tmp_path, setting, name):
    address, log = write_config(tmp_path, setting), tmp_path / name
    with running(tmp_path, "node", "--config", "n1.toml") as node:
        (rules := tmp_path / "rules").write_text(f"{log} {{\nrotate 3\npostrotate\nkill -HUP {node.pid}\nendscript\n}}\n")
        rules.chmod(0o644)
        assert 0 == ask(tmp_path, address, "--certificate", "tls/ada.pem")
        for _ in range(2):
            subprocess.run(["logrotate", "--force", "--state", tmp_path / "state", rules], check=True)
            wait_for(log, "SIGHUP")
            assert 5 == ask(tmp_path, address)
            wait_for(log, '"audit"')

            [line] = reloads(log)
            assert (f"reopened {log}", "valid until", "n1") == (line["log"], line["certificates"][:11], line["node"])


def test_a_hangup_during_the_start_is_kept_and_unusable_files_and_logs_change_nothing(tmp_path):
    address = write_config(tmp_path)
    (tmp_path / "logs").mkdir()
    with running(tmp_path, "node", "--config", "n1.toml", log="logs/out.log") as node:
        wait_until(lambda: has_hangup(node.pid, "SigBlk"))
        node.send_signal(signal.SIGHUP)
        wait_for(tmp_path / "logs/out.log", "SIGHUP")
        (tmp_path / "tls/n1.key").write_text("")
        log = (tmp_path / "logs").rename(tmp_path / "moved") / "out.log"
        node.send_signal(signal.SIGHUP)
        wait_for(log, "cannot reopen")

        assert "the previous certificates stay in use" in reloads(log)[-1]["certificates"]
        assert 0 == ask(tmp_path, address, "--certificate", "tls/ada.pem")


def test_a_node_blocks_hangups_before_it_imports_its_modules(tmp_path):
    program = """if True:
        import os, signal, sys
        def hang_up(event, arguments):
            if event == "import" and arguments[0] == "quorate.cli.cluster.node_start":
                os.kill(os.getpid(), signal.SIGHUP)
        sys.addaudithook(hang_up)
        from quorate.cli.main import main
        sys.exit(main())"""

    assert 2 == subprocess.run([sys.executable, "-c", program, "node", "--config", tmp_path / "absent"], check=False).returncode


def test_the_first_process_of_a_container_reloads_too(tmp_path):
    container = ["unshare", "--pid", "--fork", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("needs the right to make a PID namespace")
    address = write_config(tmp_path)
    with running(tmp_path, "node", "--config", "n1.toml", before=container) as outer:
        assert 0 == ask(tmp_path, address, "--certificate", "tls/ada.pem")
        os.kill(int(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text()), signal.SIGHUP)

        wait_for(tmp_path / "out.log", "SIGHUP")


def test_a_node_outlives_its_terminal(tmp_path):
    address, (terminal, its_side) = write_config(tmp_path), pty.openpty()
    with running(tmp_path, "node", "--config", "n1.toml", log=its_side) as node:
        os.read(terminal, 1)
        os.close(terminal)
        node.send_signal(signal.SIGHUP)

        assert 0 == ask(tmp_path, address, "--certificate", "tls/ada.pem")


@pytest.mark.parametrize("check", [[], ["--check"]])
def test_a_log_file_that_cannot_be_written_is_a_wrong_setting(tmp_path, check):
    write_config(tmp_path, 'logging.file = "absent/n1.log"')
    with running(tmp_path, "node", "--config", "n1.toml", *check) as node:
        assert 2 == node.wait(PATIENCE_S)

    assert "absent/n1.log cannot be written" in (tmp_path / "out.log").read_text()


@pytest.mark.parametrize("server", ["proxy", "dns", "work"])
def test_other_servers_reopen_their_log(tmp_path, server):
    control, peer, listen = (f"127.0.0.1:{reserved_port()}" for _ in range(3))
    (tmp_path / "proxy.toml").write_text(f'control = "{control}"\nnodes.n1.peer = "{peer}"\nnodes.n2.peer = "{listen}"\n')
    address = write_config(tmp_path)
    (tmp_path / "shop.url").write_text(f"postgresql+asyncpg://{peer}/shop")
    as_ada = ["--authority", "tls/authority.pem", "--certificate", "tls/ada.pem", "-e", address]
    words, started = {
        "proxy": (["proxy", "proxy.toml"], "Control"),
        "dns": ([*as_ada, "dns", "--listen", listen], "serving"),
        "work": ([*as_ada, "transactions", "work", "--database", "shop=file:shop.url"], "finishing"),
    }[server]
    with running(tmp_path, "node", "--config", "n1.toml", log="n1.log"):
        assert 0 == ask(tmp_path, address, "--certificate", "tls/ada.pem")
        with running(tmp_path, *words) as process:
            wait_for(log := tmp_path / "out.log", started)
            log.rename(tmp_path / "out.log.1")
            process.send_signal(signal.SIGHUP)

            wait_for(log, f"SIGHUP received; log: reopened {log}")


def test_a_server_on_a_terminal_ends_with_it(tmp_path):
    control, first, second = (f"127.0.0.1:{reserved_port()}" for _ in range(3))
    (tmp_path / "proxy.toml").write_text(f'control = "{control}"\nnodes.n1.peer = "{first}"\nnodes.n2.peer = "{second}"\n')
    terminal, its_side = pty.openpty()
    with open(terminal, "rb", buffering=0) as screen, running(tmp_path, "proxy", "proxy.toml", log=its_side) as proxy:
        screen.read(1)
        proxy.send_signal(signal.SIGHUP)

        assert -signal.SIGHUP == proxy.wait(PATIENCE_S)


@pytest.mark.skipif(not shutil.which("nohup"), reason="needs the package coreutils")
def test_up_under_nohup_keeps_ignoring_hangups(tmp_path):
    with running(tmp_path, "up", "--nodes", "1", "--data", "cluster", before=["nohup"]) as up:
        wait_until(lambda: subprocess.run([*QUORATE, "status", "--data", tmp_path / "cluster"], capture_output=True).returncode == 0)
        is_ignored = has_hangup(up.pid, "SigIgn")
        up.terminate()
        up.wait(PATIENCE_S)

    assert is_ignored
