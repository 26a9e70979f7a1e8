"""A private Redis Cluster with three primaries, and a primary and a replica under a Sentinel."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from redis import Redis

from quorate.cluster.local.ports import free_ports
from tests.support.databases import Server, running
from tests.support.lock_servers import RedisServer
from tests.support.waiting import wait_until

SLOT_COUNT = 16_384
PRIMARY_COUNT = 3
SERVICE = "locks"


class ReplicatingServer(RedisServer):
    def _command(self) -> list[str]:
        return [*super()._command(), "--repl-diskless-sync-delay", "0"]


class ClusterServer(ReplicatingServer):
    def _command(self) -> list[str]:
        [self.bus_port] = free_ports(1, self.folder)
        return [*super()._command(), "--cluster-enabled", "yes", "--cluster-port", str(self.bus_port)]


class SentinelServer(RedisServer):
    def _command(self) -> list[str]:
        (settings := self.folder / "sentinel.conf").touch()
        settings.chmod(0o666)  # The server runs as another user, and rewrites the file.
        return ["redis-server", str(settings), "--sentinel", "--port", str(self.port), "--bind", "127.0.0.1"]


def command(server: Server, *words: object):
    """Returns the raw reply."""
    with Redis(port=server.port, decode_responses=True, protocol=2) as redis:
        redis.response_callbacks.clear()
        return redis.execute_command(*words)


def node_id(server: Server) -> str:
    return command(server, "CLUSTER", "MYID")


def wait_for_replication(replica: Server, primary: Server) -> None:
    """Returns once the replica has everything that the primary has now."""

    def offset(server: Server) -> int:
        role = command(server, "ROLE")
        return role[1] if role[0] == "master" else role[4]

    wanted = offset(primary)
    wait_until(lambda: offset(replica) >= wanted, "the replica has caught up")


@contextmanager
def redis_cluster(*, has_replica: bool = False) -> Iterator[list[Server]]:
    """Yields the three primaries in the order of their slots, and then the replica of the first one."""
    with ExitStack() as started:
        servers = [started.enter_context(running(ClusterServer, "")) for _ in range(PRIMARY_COUNT + has_replica)]
        for index, server in enumerate(servers[:PRIMARY_COUNT]):
            command(server, "CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            command(server, "CLUSTER", "ADDSLOTSRANGE", SLOT_COUNT * index // PRIMARY_COUNT, SLOT_COUNT * (index + 1) // PRIMARY_COUNT - 1)
        for index, server in enumerate(servers):
            for other in servers[:index]:
                command(server, "CLUSTER", "MEET", "127.0.0.1", other.port, other.bus_port)
        wait_until(lambda: all("cluster_state:ok" in command(server, "CLUSTER", "INFO") for server in servers), "the cluster has formed")
        if has_replica:
            command(servers[-1], "CLUSTER", "REPLICATE", node_id(servers[0]))
            wait_for_replication(servers[-1], servers[0])
            wait_until(lambda: all("slave" in command(server, "CLUSTER", "NODES") for server in servers), "all nodes know the replica")
        yield servers


@contextmanager
def redis_sentinel() -> Iterator[tuple[Server, Server, Server]]:
    """Yields the Sentinel, the primary and the replica."""
    with running(SentinelServer, "") as sentinel, running(ReplicatingServer, "") as primary, running(ReplicatingServer, "") as replica:
        command(replica, "REPLICAOF", "127.0.0.1", primary.port)
        wait_for_replication(replica, primary)
        command(sentinel, "SENTINEL", "MONITOR", SERVICE, "127.0.0.1", primary.port, 1)
        wait_until(lambda: "'ok'" in str(command(sentinel, "SENTINEL", "REPLICAS", SERVICE)), "the Sentinel knows the replica")
        yield sentinel, primary, replica
