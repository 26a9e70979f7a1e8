"""What a situation needs from a cluster and its clients, and Quorate's implementation of it."""

import asyncio
import json
import ssl
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from contextlib import AbstractAsyncContextManager, closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Protocol

import tomli_w

from benchmarks.cluster import READY_TIMEOUT_S, RESPONSE_TIMEOUT_S, samples
from benchmarks.network.hosts import BALANCER_ADDRESS, Hosts
from benchmarks.processes import BenchError
from quorate import Credentials, QuorateError, connect
from quorate.cluster.security.tls import authority
from quorate.protocols.core.values import NUMBER_BITS

NODES = LEADER, *FOLLOWERS = "n1", "n2", "n3"
APPLICATION = "app"
CLIENT_PORT, PEER_PORT, HTTP_PORT, ETCD_PORT = 7001, 7101, 7201, 2379
PREFIX = "app/"
"""The keys that the application's user may read and write."""
BALLOT_ENGINES = "multipaxos", "fastpaxos"
"""The engines whose term is a ballot, which has a node's number below the round."""
POLL_S = 0.1
QUORATE = sys.executable, "-P", "-c", "import sys; from quorate.cli.main import main; sys.exit(main())"


class Lease(Protocol):
    lost: asyncio.Event


class Client(Protocol):
    """The part of Quorate's client that the situations use."""

    async def put(self, key: str, value: bytes, *, timeout: float) -> object: ...
    async def get(self, key: str, *, timeout: float) -> object: ...
    def lease(self, *, ttl: float) -> Awaitable[Lease]: ...


class System(ABC):
    """Three servers, each on its own host."""

    errors: tuple[type[Exception], ...]
    """What a client raises if a request fails."""
    http_port: int
    tls: ssl.SSLContext | None = None

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def command(self, node: str) -> Sequence[str | Path]: ...

    @abstractmethod
    def term(self, node: str) -> int: ...

    @abstractmethod
    def prepare(self) -> None:
        """Makes `LEADER` the leader and admits the application. Raises OSError if the cluster is not ready for that yet."""

    @abstractmethod
    def connect(self, addresses: Sequence[str]) -> AbstractAsyncContextManager[Client]: ...

    def start(self) -> None:
        for node in NODES:
            self.start_node(node)
        deadline = time.monotonic() + READY_TIMEOUT_S
        while True:
            try:
                return self.prepare()
            except OSError as error:
                if time.monotonic() > deadline:
                    log = (self.hosts.directory / f"{LEADER}.log").read_text()[-1000:]
                    raise BenchError(f"timed out waiting for the cluster: {error}\n{log}") from None
            time.sleep(POLL_S)

    def start_node(self, node: str) -> None:
        self.processes[node] = self.hosts.spawn(node, self.command(node))

    def kill_node(self, node: str) -> None:
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def http(self, node: str, path: str, body: object = None) -> str:
        """Sends a request from the node's own host, where no fault applies. Raises OSError unless the request succeeds."""
        where = {"host": self.hosts.addresses[node], "port": self.http_port, "timeout": RESPONSE_TIMEOUT_S}
        connection = HTTPSConnection(**where, context=self.tls) if self.tls else HTTPConnection(**where)
        with self.hosts.entered(node), closing(connection), suppress(HTTPException):
            connection.request(*(("GET", path) if body is None else ("POST", path, json.dumps(body))))
            if (response := connection.getresponse()).status == 200:
                return response.read().decode()
        raise OSError(f"{node} did not serve {path}")


class Quorate(System):
    """A cluster with default timing. If it is secured, the application is a user with a certificate and one role."""

    errors = (QuorateError,)
    http_port = HTTP_PORT

    def __init__(self, hosts: Hosts, engine: str, *, is_secured: bool, settings: dict[str, object]) -> None:
        super().__init__(hosts)
        self._certificates = hosts.directory / "certificates"
        self._settings = {"cluster": "trial", "engine": engine, **settings}
        if is_secured:
            names = {node: [hosts.addresses[node], BALANCER_ADDRESS] for node in NODES}
            authority.create(self._certificates, nodes=names, users=["admin", APPLICATION])
            self.tls = ssl.create_default_context(cafile=self._certificates / "authority.pem")

    def command(self, node: str) -> Sequence[str | Path]:
        members = {
            name: {"number": number, "peer": self._address(name, PEER_PORT), "client": self._address(name, CLIENT_PORT)}
            for number, name in enumerate(NODES, 1)
        }
        settings = self._settings | {"node": node, "data": str(self.hosts.directory / node), "members": members}
        for name, port in (("peer", PEER_PORT), ("client", CLIENT_PORT), ("http", HTTP_PORT)):
            settings[name] = {"listen": self._address(node, port)}
        if self.tls:
            files = {"authority": "authority.pem", "certificate": f"{node}.pem", "key": f"{node}.key"}
            settings["tls"] = {"mode": "required"} | {name: str(self._certificates / file) for name, file in files.items()}
            settings["access"] = {"mode": "required", "administrators": ["admin"]}
        else:
            settings["insecure"] = True
        path = self.hosts.directory / f"{node}.toml"
        path.write_text(tomli_w.dumps(settings))
        return *QUORATE, "node", "--config", path

    def metric(self, node: str, name: str) -> int:
        return int(samples(self.http(node, "/metrics"), [name], 'group="default"'))

    def term(self, node: str) -> int:
        term = self.metric(node, "quorate_term")
        return term >> NUMBER_BITS if self._settings["engine"] in BALLOT_ENGINES else term

    def prepare(self) -> None:
        for node in NODES:
            self.http(node, "/ready")
        if not self.metric(LEADER, "quorate_is_leader"):
            self._administer(f"leader transfer {LEADER}")
        if len({self.term(node) for node in NODES}) > 1 or not self.metric(LEADER, "quorate_is_leader"):
            raise OSError(f"the nodes do not follow {LEADER}")
        if self.tls:
            self._administer(f"role allow application read,write --prefix {PREFIX}")
            self._administer(f"user add {APPLICATION} --role application")

    def connect(self, addresses: Sequence[str]) -> AbstractAsyncContextManager[Client]:
        files = {"authority": self._certificates / "authority.pem", "certificate": self._certificates / f"{APPLICATION}.pem"}
        return connect([f"{address}:{CLIENT_PORT}" for address in addresses], credentials=Credentials(**files) if self.tls else None)

    def _address(self, node: str, port: int) -> str:
        return f"{self.hosts.addresses[node]}:{port}"

    def _administer(self, words: str) -> None:
        options = ["--endpoints", self._address(LEADER, CLIENT_PORT)]
        if self.tls:
            options += ["--authority", str(self._certificates / "authority.pem"), "--certificate", str(self._certificates / "admin.pem")]
        done = subprocess.run([*QUORATE, *options, *words.split()], capture_output=True, text=True, timeout=READY_TIMEOUT_S)
        if done.returncode != 0:
            raise OSError(f"quorate {words} failed: {done.stderr}")
