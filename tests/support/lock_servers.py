"""Private Redis and ZooKeeper servers. One of each is shared by a whole run; a test that disturbs or measures a server has its own."""

import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases import RUN, Server, running

__all__ = ["RedisServer", "ZooKeeperServer", "own_redis", "own_zookeeper", "redis_server", "zookeeper_server"]

JARS = (Path("/usr/share/java/zookeeper.jar"), Path("/usr/share/java/slf4j-simple.jar"))


class PlainServer(Server):
    """A server that needs no preparation, and answers a line with a line."""

    question: bytes

    def _create(self) -> list[str]:
        return ["true"]

    def _is_ready(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=5) as connection:
                connection.sendall(self.question)
                return b"not" not in connection.recv(1000)
        except OSError:
            return False

    def _pid_file(self) -> Path:
        return self.folder / "pid"

    def url(self, database: str = "", driver: str = "", user: str | None = None) -> str:
        return f"127.0.0.1:{self.port}"


class RedisServer(PlainServer):
    kind = "redis"
    package = "redis-server"
    binary = "redis-server"
    question = b"PING\r\n"

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which(name)

    def _command(self) -> list[str]:
        return ["redis-server", "--port", str(self.port), "--bind", "127.0.0.1", "--save", "", "--pidfile", str(self._pid_file())]


class ZooKeeperServer(PlainServer):
    kind = "zookeeper"
    package = "libzookeeper-java libslf4j-java default-jre-headless"
    binary = "zookeeper"
    question = b"srvr"

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which("java") if all(jar.exists() for jar in JARS) else None

    def _command(self) -> list[str]:
        (self.folder / "zoo.cfg").write_text(
            f"tickTime=200\nmaxSessionTimeout=60000\ndataDir={self.folder}/data\nclientPort={self.port}\n"
            "clientPortAddress=127.0.0.1\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\nmaxClientCnxns=0\n"
        )
        words = ["-Xmx200m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]  # it lives for a minute
        words += ["-Dzookeeper.forceSync=no", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", os.pathsep.join(map(str, JARS))]
        java = ["java", *words, "org.apache.zookeeper.server.ZooKeeperServerMain", str(self.folder / "zoo.cfg")]
        return ["sh", "-c", 'echo $$ >pid; exec "$@"', "sh", *java]


@pytest.fixture(scope="session")
def redis_server() -> Iterator[Server]:
    with running(RedisServer, RUN) as server:
        yield server


@pytest.fixture(scope="session")
def zookeeper_server() -> Iterator[Server]:
    with running(ZooKeeperServer, RUN) as server:
        yield server


@pytest.fixture
def own_redis() -> Iterator[Server]:
    with running(RedisServer, "") as server:
        yield server


@pytest.fixture(scope="module")
def own_zookeeper() -> Iterator[Server]:
    """A test that stops it must start it again."""
    with running(ZooKeeperServer, "") as server:
        yield server
