"""Private local Redis and ZooKeeper servers, run from Debian's packages. Start them with `servers.running`."""

import os
import shutil
import socket
from pathlib import Path

from quorate.testkit.databases.servers import Server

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
        syncing = ["--appendonly", "yes", "--appendfsync", "always"] if self.is_synced else []
        return ["redis-server", "--port", str(self.port), "--bind", "127.0.0.1", "--save", "", "--pidfile", str(self._pid_file()), *syncing]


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
