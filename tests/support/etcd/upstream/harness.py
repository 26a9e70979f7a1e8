"""Builds etcd's integration tests from Debian's package, and runs them against Quorate's nodes.

The test files are compiled unchanged. Go's overlay option adds nodes.go to the package that starts their clusters, and substitutes a
temporary copy of its cluster.go that lacks the functions which nodes.go declares.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from quorate.cluster.security.tls import authority
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
GOPATH = Path("/usr/share/gocode")
SOURCE = GOPATH / "src/go.etcd.io/etcd"
PACKAGES = ("integration", "clientv3/integration", "clientv3/concurrency", "clientv3/ordering")
TEST_LIMIT_S = 150


class GoTest(NamedTuple):
    package: str
    file: str
    name: str


class Outcome(NamedTuple):
    passed: bool
    output: str


def installed_tests() -> list[GoTest]:
    return [
        GoTest(package, f"{package}/{path.name}", name)
        for package in PACKAGES
        for path in sorted((SOURCE / package).glob("*_test.go"))
        for name in re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", path.read_text(), re.MULTILINE)
    ]


def _reduced_cluster_go() -> str:
    text = (SOURCE / "integration/cluster.go").read_text().replace("*etcdserver.EtcdServer", "*node")
    for head in re.findall(r"^func (?:\(\w \*\w+\) )?\w+\(", (HERE / "nodes.go").read_text(), re.MULTILINE):
        text = re.sub(rf"^{re.escape(head)}.*?^}}\n", "", text, flags=re.MULTILINE | re.DOTALL)
    code = re.sub(r"\s//.*", "", text)

    def if_used(line: re.Match[str]) -> str:  # Go refuses unused imports.
        return line[0] if re.search(rf"\b{line[1] or Path(line[2]).name}\.[A-Z]", code) else ""

    return re.sub(r'^\t(?:(\w+) )?"(\S+)"\n', if_used, text, flags=re.MULTILINE)


class Harness:
    """Keeps the test programs, the certificates and the working directory of each run in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._certificates = directory / "integration/fixtures"
        self._socket = directory / "forks"

    def _program(self, package: str) -> Path:
        return self._directory / f"{package.replace('/', '-')}.test"

    def build(self) -> None:
        reduced, overlay = self._directory / "cluster.go", self._directory / "overlay.json"
        reduced.write_text(_reduced_cluster_go())
        files = {str(SOURCE / "integration" / path.name): str(path) for path in (reduced, HERE / "nodes.go")}
        overlay.write_text(json.dumps({"Replace": files}))
        environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(GOPATH), "CGO_ENABLED": "0"}
        for package in PACKAGES:
            command = ["go", "test", "-c", "-vet=off", "-ldflags=-s -w", f"-overlay={overlay}", f"-o={self._program(package)}"]
            subprocess.run([*command, f"go.etcd.io/etcd/{package}"], env=environment, check=True)

    def make_certificates(self) -> None:
        """Replaces the certificates of etcd's tests with those of an authority that also signs the nodes' certificates."""
        shutil.copytree(SOURCE / "integration/fixtures-expired", self._certificates.with_name("fixtures-expired"))
        authority.create(self._certificates, nodes=dict.fromkeys(("n1", "n2", "n3"), ("localhost", "127.0.0.1")), users=["tester"])
        for theirs, ours in {"ca.crt": "authority.pem", "server.crt": "tester.pem", "server.key.insecure": "tester.key"}.items():
            (self._certificates / theirs).symlink_to(ours)

    @contextmanager
    def forking_nodes(self) -> Iterator[None]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        with subprocess.Popen(
            [sys.executable, "-P", HERE / "fork_server.py", self._socket], env=environment, start_new_session=True
        ) as server:
            try:
                wait_until(self._socket.exists, "the fork server listens")
                yield
            finally:
                server.kill()
                self._socket.unlink(missing_ok=True)

    def run(self, test: GoTest, *, engine: str, election_timeout_ms: int) -> Outcome:
        """Runs one test in a process of its own. A test that is skipped, or that starts no node, has not passed."""
        # The tests look for certificates in ./fixtures and in ../../integration/fixtures.
        directory = Path(tempfile.mkdtemp(prefix=f"{test.name}-", dir=self._certificates.parent))
        for name in ("fixtures", "fixtures-expired"):
            (directory / name).symlink_to(directory.parent / name)
        with tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as data:
            done = subprocess.run(  # The short mode only omits the search for leaked goroutines, which says nothing about a server.
                [self._program(test.package), "-test.v", "-test.short", f"-test.run=^{test.name}$", f"-test.timeout={TEST_LIMIT_S}s"],
                cwd=directory,
                env={
                    "TMPDIR": data,
                    "ENGINE": engine,
                    "ELECTION_TIMEOUT_MS": str(election_timeout_ms),
                    "FORK_SERVER": str(self._socket),
                    "CERTIFICATES": str(self._certificates),
                },
                start_new_session=True,
                capture_output=True,
                errors="replace",
                timeout=2 * TEST_LIMIT_S,
            )
        log = directory / "nodes.log"
        passed = done.returncode == 0 and f"--- PASS: {test.name} " in done.stdout and log.exists()
        panic = "".join(done.stderr.partition("panic: ")[1:])[:2000]
        return Outcome(passed, f"{done.stdout[-4000:]}{panic or done.stderr[-1000:]}\nThe nodes' log is {log}")
