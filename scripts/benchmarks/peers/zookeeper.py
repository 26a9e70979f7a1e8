"""A three-server ZooKeeper ensemble with default settings: writes are synced before the response (forceSync), and the heap is 1,000 MB."""

import socket
import subprocess
from pathlib import Path

from benchmarks.cluster import MEMBERS, Cluster
from benchmarks.processes import Children
from quorate.cluster.local.ports import free_ports

JARS = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar"
RESPONSE_TIMEOUT_S = 5.0


class ZooKeeper(Cluster):
    name = "zookeeper"

    def __init__(self, children: Children, data: Path) -> None:
        super().__init__(children, data)
        ports = free_ports(3 * MEMBERS, data)
        self._clients, quorum, election = ports[:MEMBERS], ports[MEMBERS : 2 * MEMBERS], ports[2 * MEMBERS :]
        servers = "".join(f"server.{n + 1}=127.0.0.1:{quorum[n]}:{election[n]}\n" for n in range(MEMBERS))
        for number, port in enumerate(self._clients):
            home = data / f"s{number}"
            home.mkdir()
            (home / "myid").write_text(f"{number + 1}\n")
            # The first three settings come from ZooKeeper's sample configuration. Disabling the admin server avoids port conflicts.
            # All clients have the same address, from which a server accepts only 60 connections by default.
            (data / f"zoo{number}.cfg").write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={home}\nclientPort={port}\nclientPortAddress=127.0.0.1\n"
                f"admin.enableServer=false\nmaxClientCnxns=0\n4lw.commands.whitelist=srvr,mntr\n{servers}"
            )

    @property
    def endpoints(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self._clients]

    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]:
        command = ["java", "-Xmx1000m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", JARS]
        command += ["org.apache.zookeeper.server.quorum.QuorumPeerMain", str(self.data / f"zoo{number}.cfg")]
        return self.children.spawn(command, self.log)

    def _command(self, number: int, word: str) -> dict[str, str]:
        """Sends a four-letter command and returns the response, with each line split at its first colon or tab."""
        with socket.create_connection(("127.0.0.1", self._clients[number]), RESPONSE_TIMEOUT_S) as connection:
            connection.sendall(word.encode())
            lines = connection.makefile().read().splitlines()
        pairs = (line.replace("\t", ":", 1).partition(":") for line in lines)
        return {name.strip(): value.strip() for name, _, value in pairs}

    def _mode(self, number: int) -> str | None:
        try:
            return self._command(number, "srvr").get("Mode")
        except OSError:
            return None

    def leader(self) -> int | None:
        return next((number for number in range(MEMBERS) if self._mode(number) == "leader"), None)

    def all_up(self) -> bool:
        return sorted(str(self._mode(number)) for number in range(MEMBERS)) == ["follower", "follower", "leader"]

    def fsync_counts(self) -> list[float]:
        return [float(self._command(number, "mntr").get("zk_cnt_fsynctime", "0")) for number in range(MEMBERS)]
