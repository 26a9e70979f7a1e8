"""One private RabbitMQ and one NATS server for a whole run of the tests, shared by its workers, as the databases are."""

import os
import shutil
import socket
from collections.abc import Iterator

import pytest

from quorate.cluster.local.ports import free_ports
from quorate.testkit.databases.lock_servers import PlainServer
from tests.support.databases import RUN, Server, running

__all__ = ["NatsServer", "RabbitMQServer", "nats_server", "rabbitmq_server"]


class BrokerServer(PlainServer):
    greeting: bytes

    def _is_ready(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), timeout=5) as connection:
                connection.sendall(self.question)
                return self.greeting in connection.recv(1000)
        except OSError:
            return False


class NatsServer(BrokerServer):
    kind = "nats"
    package = "nats-server"
    binary = "nats-server"
    question = b"PING\r\n"
    greeting = b"INFO"

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin")

    def _command(self) -> list[str]:
        store = ["--jetstream", "--store_dir", str(self.folder / "data")]
        return [str(self.program(self.binary)), "--addr", "127.0.0.1", "--port", str(self.port), *store, "--pid", str(self._pid_file())]

    def url(self, database: str = "", driver: str = "", user: str | None = None) -> str:
        return f"nats://127.0.0.1:{self.port}"


class RabbitMQServer(BrokerServer):
    kind = "rabbitmq"
    package = "rabbitmq-server"
    binary = "rabbitmq-server"
    question = b"AMQP\x00\x00\x09\x01"
    greeting = b"RabbitMQ"
    settings = ""
    """Further lines of rabbitmq.conf."""

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which(name, path="/usr/lib/rabbitmq/bin")  # the one in PATH changes the user

    def _command(self) -> list[str]:
        (self.folder / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\n{self.settings}")
        distribution, names = free_ports(2, self.folder)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": self.folder,
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": names,
            "ERL_FLAGS": "+S 1",
            "RABBITMQ_CONFIG_FILE": self.folder / "rabbitmq.conf",
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
            "RABBITMQ_DIST_PORT": distribution,
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.folder / "plugins",
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_LOG_BASE": self.folder / "logs",
            "RABBITMQ_MNESIA_BASE": self.folder / "data",
            "RABBITMQ_NODENAME": f"t{self.port}@localhost",
            "RABBITMQ_PID_FILE": self._pid_file(),
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",  # Binding to one core and busy waiting both starve it on shared cores.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none +SDio 1 +SDcpu 1",
            "detached": "yes",  # its script then becomes the server, instead of waiting for it
        }
        # Its registry of names, epmd, is private too, and ends with it.
        start = f"setpriv --pdeathsig KILL epmd & exec {self.program(self.binary)}"
        return ["env", "-i", *(f"{name}={value}" for name, value in environment.items()), "sh", "-c", start]

    def url(self, database: str = "", driver: str = "", user: str | None = None) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.port}/"


@pytest.fixture(scope="session")
def nats_server() -> Iterator[Server]:
    with running(NatsServer, RUN) as server:
        yield server


@pytest.fixture(scope="session")
def rabbitmq_server() -> Iterator[Server]:
    with running(RabbitMQServer, RUN) as server:
        yield server
