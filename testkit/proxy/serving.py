"""Runs a proxy from its configuration until it is stopped."""

import asyncio
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Literal

from pydantic import Field, model_validator

from quorate.clock import LoopTiming
from quorate.cluster.config.address_checks import destination_problems, listener_problems
from quorate.cluster.config.setting_values import load_values, read_toml
from quorate.cluster.config.settings import Address, ConfigError, Host, Name, Section
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.tcp import join_address
from quorate.errors import BadRequest
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.proxy.api.control import Control
from quorate.testkit.proxy.fault import Mode
from quorate.testkit.proxy.listener import PortTaken
from quorate.testkit.proxy.network import CLIENT, ProxyNetwork, Upstream, check_exposure
from quorate.testkit.proxy.selectors import SELECTORS

CONTROL_DEFAULT = "127.0.0.1:8474"
"""The default control address, which is the one that Toxiproxy clients use by default."""
NODES_MAX = 64
"""The maximum number of nodes. Each pair of nodes needs two ports."""


class NodeSection(Section):
    """The addresses on which a node actually listens."""

    peer: Address
    client: Address | None = None


class ProxyConfig(Section):
    """The contents of the proxy's TOML configuration file."""

    control: Address = CONTROL_DEFAULT
    host: str = "127.0.0.1"
    mode: Literal["stream", "message"] = "message"
    seed: int = Field(default=0, ge=0, lt=1 << 63)
    nodes: dict[Name, NodeSection] = Field(min_length=1, max_length=NODES_MAX)
    links: dict[str, Address] = {}
    certificates: Path | None = None
    hosts: tuple[Host, ...] = ()
    insecure: bool = False

    @model_validator(mode="after")
    def _links_exist(self) -> ProxyConfig:
        for name in self.nodes:
            if name in SELECTORS:
                raise ValueError(f"nodes.{name}: this name is reserved as a node selector; choose another name")
        for link in self.links:
            source, _, destination = link.partition(">")
            there = destination in self.nodes and source != destination and (source in self.nodes or source == CLIENT)
            if not there or (source == CLIENT and self.nodes[destination].client is None):
                raise ValueError(
                    f'links: unknown link {link!r}; a link name must look like "n1>n2" or "client>n1" and use the nodes in this file'
                )
        return self

    @model_validator(mode="after")
    def _check_addresses(self) -> ProxyConfig:
        listeners = {"control": self.control, "host": join_address(self.host, 0)} | {f"links.{link}": at for link, at in self.links.items()}
        upstreams = {
            # On Linux, a connection to the wildcard address reaches this machine.
            f"nodes.{name}.{port}": at.replace("0.0.0.0:", "127.0.0.1:") if at.startswith("0.0.0.0:") else at
            for name, node in self.nodes.items()
            for port, at in node
            if at
        }
        if problems := [*listener_problems(listeners), *destination_problems(upstreams)]:
            raise ValueError("; ".join(problems))
        try:
            check_exposure(listeners, insecure=self.insecure)
        except BadRequest as error:
            raise ValueError(error.message) from None
        return self

    def network(self) -> ProxyNetwork:
        """Creates the proxy's network. This requires a running event loop."""
        listen: dict[Pair, str] = {}
        for link, address in self.links.items():
            source, _, destination = link.partition(">")
            listen[source, destination] = address
        nodes = {name: Upstream(node.peer, node.client or "", self._tls_of(name)) for name, node in self.nodes.items()}
        return ProxyNetwork(nodes, LoopTiming(), seed=self.seed, host=self.host, listen=listen, peer_mode=Mode(self.mode))

    def _tls_of(self, node: str) -> NodeTls | None:
        return None if self.certificates is None else NodeTls(node, TlsFiles.in_directory(self.certificates, node), is_required=False)


def load(path: Path) -> ProxyConfig:
    """Loads a configuration file. Raises a ConfigError that names the file and every invalid field."""
    try:
        values = read_toml(path)
        if insecure := os.environ.get("QUORATE_INSECURE"):  # As for a node. The Compose files use it, because earlier images ignore it.
            values = {**values, "insecure": insecure}
        return load_values(ProxyConfig, values)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; specify a readable configuration file") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None


async def serve(config: ProxyConfig, on_listening: Callable[[Control], None]) -> None:
    """Runs the proxy until SIGTERM or SIGINT. Stopping closes every connection and so ends every fault."""
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    network = config.network()
    control = Control(network, hosts=config.hosts, insecure=config.insecure)
    try:
        await network.start()
        try:
            await control.listen(config.control)
        except OSError as error:
            reason = error.strerror or error
            raise PortTaken(f'cannot listen on {config.control} for the control API: {reason}; set "control" to another address') from None
        async with asyncio.TaskGroup() as tasks:
            works = [control.transactions.maintain_ports(), *(node.tls.keep_checking() for node in network.nodes.values() if node.tls)]
            keeping = [tasks.create_task(work) for work in works]
            on_listening(control)
            await stopping.wait()
            for task in keeping:
                task.cancel()
    finally:
        await control.stop()
        await network.stop()
