"""Prepares the systems that Quorate is compared with, which the benchmark calls peers.

The servers come from Debian, the load generators are built from benchmarks/load, and the Python clients get their own virtual environment.
Build results are cached, and are rebuilt when their source changes. Nothing is installed in the project's own environment.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.cluster import Cluster
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.redis import Redis, RedisAlways
from benchmarks.peers.zookeeper import ZooKeeper
from benchmarks.processes import BenchError, Children
from benchmarks.quorate_cluster import ETCD_API, QuorateAsEtcd

LOAD = Path(__file__).parents[1] / "load"
PACKAGES = {
    "etcd": ("etcd-client", "etcd-server", "golang-go", "golang-etcd-server-dev"),
    "zookeeper": ("libzookeeper-java", "libslf4j-java", "default-jdk-headless"),
    "redis": ("redis-server", "golang-go"),
}
# The versions are pinned so that later runs compare with the same clients.
PYTHON_CLIENTS = ("aetcd==1.0.0", "grpcio==1.86.1", "protobuf==7.37.1", "kazoo==2.11.0", "redis==8.2.1", "hiredis>=3", "uvloop>=0.19")
LOCAL_LIBRARIES = (  # The libraries for scripts/bench local. Quorate itself needs the last two.
    "aiobreaker==1.2.0",
    "aiolimiter==1.3.0",
    "circuitbreaker==2.3.0",
    "hyx==0.0.2",
    "limits==5.8.0",
    "pyrate-limiter==4.8.0",
    "purgatory==3.0.1",
    "throttled-py==3.5.0",
    "uhashring==2.5",
    "uvloop>=0.19",
    "xxhash>=3.4.1",
)
FEATURE_LIBRARIES = ("aetcd==1.0.0", "dbos==3.9.0", "dramatiq==2.2.1", "limits==5.8.0")
ZOOKEEPER_JAR = Path("/usr/share/java/zookeeper.jar")
JAVA_CLIENT_JARS = f"{ZOOKEEPER_JAR}:/usr/share/java/slf4j-nop.jar"
REDIS_NOTE = (
    "redis: one primary and two replicas. By default, Redis does not sync before it responds, and saves a dump after 1 to 60 "
    "minutes. redis-always adds appendonly yes and appendfsync always. Replication is asynchronous in both, so a failover can "
    "lose acknowledged writes."
)
BUILD_TIMEOUT_S = 300.0

Command = list[str | Path]


@dataclass(frozen=True, slots=True)
class Peer:
    """A cluster to compare with, and the clients that are available for it on this machine."""

    make: Callable[[Children, Path], Cluster]
    clients: list[tuple[str, Command, bool]]
    """One tuple per client. It holds the name shown in the results, the command without the endpoints, and a flag that is True if the
    client measures failover.
    """


def cache() -> Path:
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorate-bench"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def install() -> None:
    """Installs the Debian packages for etcd, ZooKeeper and Redis with apt-get. Raises `BenchError` if the installation fails."""
    packages = sorted({package for each in PACKAGES.values() for package in each})
    command = ["apt-get", "install", "-y", "--no-install-recommends", *packages]
    if os.geteuid() != 0:
        if shutil.which("sudo") is None:
            raise BenchError(f"--install-peers requires root privileges; run this as root: {' '.join(command)}")
        command = ["sudo", *command]
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    for words in ([*command[: command.index("install")], "update"], command):
        if subprocess.run(words, env=environment, stdin=subprocess.DEVNULL).returncode != 0:
            raise BenchError(f"{' '.join(words)} failed; see its output above")
    print(
        "The peers are installed. Debian starts etcd and redis-server as services. To stop them: systemctl disable --now etcd redis-server"
    )


def prepare(names: list[str], kinds: list[str]) -> tuple[list[Peer], list[str]]:
    """Checks the prerequisites of the named systems and builds their clients.

    Returns a pair: a list of `Peer` objects, and notes about any skipped clients. If a system cannot be measured, raises a `BenchError`
    that lists the packages to install.
    """
    notes: list[str] = []
    peers: list[Peer] = []
    for name in names:
        check_server(name)
        clients: list[tuple[str, Command, bool]] = []
        if "native" in kinds:
            command = _native(name)
            if command is not None:
                clients.append((name, command, name != "redis"))
            else:
                needed = f"To install it, run: apt-get install {' '.join(PACKAGES[name])}"
                notes.append(f"{name}: the native client is unavailable, so only the Python client is measured. {needed}")
        if "python" in kinds:
            clients.append((f"{name}-python", [python_with(PYTHON_CLIENTS), LOAD / f"{name}_load.py"], False))
        if not clients:
            raise BenchError(f"{name}: no client is available. " + notes[-1])
        makes: dict[str, type[Cluster]] = {"etcd": Etcd, "zookeeper": ZooKeeper, "redis": Redis}
        peers.append(Peer(makes[name], clients))
        if name == "redis":
            always = [(system.replace("redis", "redis-always"), command, fails_over) for system, command, fails_over in clients]
            peers.append(Peer(RedisAlways, always))
            notes.append(REDIS_NOTE)
    return peers, notes


def etcd_client() -> Command:
    """Builds the load generator that uses etcd's Go client. Raises `BenchError` if the build tools are missing."""
    if (command := _native("etcd")) is None:
        raise BenchError("measuring the etcd port needs etcd's Go client; run apt-get install golang-go golang-etcd-server-dev")
    return command


def etcd_api(root: Path) -> Peer:
    return Peer(partial(QuorateAsEtcd, root=root), [(ETCD_API, etcd_client(), True)])


def check_server(name: str) -> None:
    there = {
        "etcd": shutil.which("etcd"),
        "zookeeper": shutil.which("java") and ZOOKEEPER_JAR.exists(),
        "redis": shutil.which("redis-server"),
    }
    if not there[name]:
        raise BenchError(f"{name} is not installed; run apt-get install {' '.join(PACKAGES[name])} or scripts/bench --install-peers")
    if name == "etcd":
        print(subprocess.check_output(["etcd", "--version"], text=True).splitlines()[0], flush=True)


def _native(name: str) -> Command | None:
    """Returns the command of the native load generator, or None if its build tools are missing."""
    if name == "zookeeper":
        if shutil.which("javac") is None:
            return None
        folder = _built("zookeeper", LOAD / "zookeeper" / "ZkLoad.java", _compile_java)
        return ["java", "-Xmx1000m", "-cp", f"{folder}:{JAVA_CLIENT_JARS}", "ZkLoad"]
    if shutil.which("go") is None or (name == "etcd" and not Path("/usr/share/gocode/src/go.etcd.io/etcd/clientv3").exists()):
        return None
    return [_built(name, LOAD / name / "main.go", _compile_go) / "load"]


def _built(name: str, source: Path, build: Callable[[Path, Path], None]) -> Path:
    """Returns the directory that contains the result of building `source` and the files beside it. Calls `build` only if this version
    of them is not cached.
    """
    text = b"".join(path.read_bytes() for path in sorted(source.parent.glob(f"*{source.suffix}")))
    folder = cache() / f"{name}-{hashlib.sha256(text).hexdigest()[:12]}"
    if not (folder / "done").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        print(f"building the {name} load generator ...", file=sys.stderr)
        build(source, folder)
        (folder / "done").touch()
    return folder


def _run(words: Command, cwd: Path, environment: dict[str, str] | None = None) -> None:
    done = subprocess.run(
        [str(word) for word in words],
        cwd=cwd,
        env=environment,
        timeout=BUILD_TIMEOUT_S,
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
    )
    if done.returncode != 0:
        raise BenchError(f"{' '.join(map(str, words))} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")


def _compile_go(source: Path, folder: Path) -> None:
    shutil.copytree(source.parent, folder, dirs_exist_ok=True)
    # Debian installs Go libraries in a GOPATH.
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": str(cache() / "go")}
    _run(["go", "build", "-o", folder / "load", "."], folder, environment)


def _compile_java(source: Path, folder: Path) -> None:
    _run(["javac", "-d", folder, "-cp", JAVA_CLIENT_JARS, source], folder)


def python_with(packages: tuple[str, ...]) -> Path:
    """Returns the interpreter of a virtual environment that contains only `packages`."""
    folder = cache() / f"clients-{hashlib.sha256(' '.join((*packages, sys.version)).encode()).hexdigest()[:12]}"
    python = folder / "bin" / "python"
    if not (folder / "done").exists():
        shutil.rmtree(folder, ignore_errors=True)
        print("creating a virtual environment for the libraries to compare with ...", file=sys.stderr)
        _run([sys.executable, "-m", "venv", folder], Path.cwd())
        _run([python, "-m", "pip", "install", "--quiet", *packages], folder)
        (folder / "done").touch()
    return python
