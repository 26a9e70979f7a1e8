"""A Redis primary with two replicas. Redis is not a consensus system, but it is included because it is a common point of comparison.

By default, Redis has no append-only file. It dumps the whole data set after an hour with 1 change, 5 minutes with 100 changes, or 1 minute
with 10,000 changes. A crash loses all writes since the last dump. "redis-always" adds `appendonly yes` and `appendfsync always`, so that
the primary syncs each write before it responds, as the other systems do.

Replication is asynchronous in both configurations, so a failover can lose acknowledged writes. Failover requires Sentinel and is not
measured here.
"""

import socket
import subprocess
from pathlib import Path

from benchmarks.cluster import MEMBERS, Cluster
from benchmarks.processes import Children
from quorate.cluster.local.ports import free_ports

RESPONSE_TIMEOUT_S = 5.0
ALWAYS = ("--appendonly", "yes", "--appendfsync", "always")


class Redis(Cluster):
    name = "redis"
    durability: tuple[str, ...] = ()

    def __init__(self, children: Children, data: Path) -> None:
        super().__init__(children, data)
        self._ports = free_ports(MEMBERS, data)

    @property
    def endpoints(self) -> list[str]:
        return [f"127.0.0.1:{self._ports[0]}"]

    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]:
        home = self.data / f"r{number}"
        home.mkdir(exist_ok=True)
        command = ["redis-server", "--port", str(self._ports[number]), "--bind", "127.0.0.1", "--dir", str(home), *self.durability]
        if number > 0:
            command += ["--replicaof", "127.0.0.1", str(self._ports[0])]
        return self.children.spawn(command, self.log)

    def _replication(self, number: int) -> dict[str, str]:
        with socket.create_connection(("127.0.0.1", self._ports[number]), RESPONSE_TIMEOUT_S) as connection:
            connection.sendall(b"INFO replication\r\nQUIT\r\n")
            lines = connection.makefile().read().splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    def leader(self) -> int:
        return 0

    def all_up(self) -> bool:
        replicas = [self._replication(number).get("master_link_status") == "up" for number in range(1, MEMBERS)]
        return all(replicas) and self._replication(0).get("connected_slaves") == str(MEMBERS - 1)


class RedisAlways(Redis):
    name = "redis-always"
    durability = ALWAYS
