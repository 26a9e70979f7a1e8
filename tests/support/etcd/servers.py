"""A private etcd on the loopback interface, which is the reference for our etcd port, and etcdctl, which talks to either."""

import json
import os
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local.ports import free_ports
from tests.support.programs import serving
from tests.support.waiting import PATIENCE_S, wait_until

PACKAGES = {"etcd": "etcd-server", "etcdctl": "etcd-client"}
"""The Debian package of each program."""


def require(program: str) -> str:
    """Returns the path of `etcd` or `etcdctl`, and skips the test if the program is not installed."""
    return shutil.which(program) or pytest.skip(f"{program} is not installed: apt-get install {PACKAGES[program]}")


@contextmanager
def running_etcd(directory: Path, flags: Mapping[str, object] | None = None) -> Iterator[str]:
    """Yields the client address, as host:port, of a new etcd of one member once it has elected itself.

    `flags` are added to the command line, as in {"max-txn-ops": 512}. With "cert-file" the member serves TLS, and the wait for it trusts
    any certificate and presents the member's own."""
    program, flags = require("etcd"), flags or {}
    directory.mkdir(parents=True, exist_ok=True)
    client_port, peer_port = free_ports(2, directory)
    clients, peers = f"{'https' if 'cert-file' in flags else 'http'}://127.0.0.1:{client_port}", f"http://127.0.0.1:{peer_port}"
    options = {
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": f"default={peers}",
        "unsafe-no-fsync": "true",  # Other tests keep the disk busy.
    }
    with serving(program, options | dict(flags), directory) as process, httpx.Client(verify=_tls_context(flags), trust_env=False) as http:

        def is_ready() -> bool:
            assert process.poll() is None, f"etcd exited with code {process.returncode}"
            try:
                return http.get(f"{clients}/health").is_success
            except httpx.TransportError:
                return False

        wait_until(is_ready, "etcd is ready")
        yield f"127.0.0.1:{client_port}"


def _tls_context(flags: Mapping[str, object]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if "cert-file" in flags:
        context.load_cert_chain(str(flags["cert-file"]), str(flags["key-file"]))
    return context


@pytest.fixture
def real_etcd(tmp_path: Path) -> Iterator[str]:
    """The address of an empty etcd that belongs to one test."""
    with running_etcd(tmp_path / "etcd") as address:
        yield address


class Etcdctl:
    """Runs etcdctl against the given endpoints. `flags`, such as "--user=name:password", go with every command."""

    def __init__(self, endpoints: str | Sequence[str], *flags: str) -> None:
        joined = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
        timeouts = (f"--{name}-timeout={PATIENCE_S / 2:g}s" for name in ("dial", "command"))
        self._command = ["setpriv", "--pdeathsig", "KILL", require("etcdctl"), f"--endpoints={joined}", *timeouts, *flags]
        self._environment = {"PATH": os.environ["PATH"]}  # No variable of the user may lead etcdctl to another server.

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs one command to its end, whatever its exit code."""
        command = [*self._command, *words]
        return subprocess.run(command, input=stdin, env=self._environment, capture_output=True, text=True, timeout=PATIENCE_S)

    def __call__(self, *words: str, stdin: str = "") -> str:
        """Returns the output of a command that must succeed."""
        done = self.run(*words, stdin=stdin)
        assert 0 == done.returncode, done.stderr
        return done.stdout

    def json(self, *words: str, stdin: str = ""):
        """Returns the parsed JSON output of a command that must succeed."""
        return json.loads(self("--write-out=json", *words, stdin=stdin))

    def error(self, *words: str, stdin: str = "") -> str:
        """Returns the error output of a command that must fail."""
        done = self.run(*words, stdin=stdin)
        assert 0 != done.returncode, done.stdout
        return done.stderr

    @contextmanager
    def started(self, *words: str) -> Iterator[subprocess.Popen[str]]:
        """Yields a command that keeps running, such as `watch` or `lock`, with its output in a pipe, and kills it afterwards."""
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        with subprocess.Popen([*self._command, *words], env=self._environment, text=True, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()
