"""All links of a proxy: one for each ordered pair of nodes, and one in each direction between the clients and each node.

Links are named source>destination and exist from the start. A fault on an unknown link is rejected before anything changes.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import permutations

from quorate.clock import PreciseTiming
from quorate.cluster.security.exposure import check_listeners
from quorate.cluster.security.tls.node import NodeTls
from quorate.errors import BadRequest
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.proxy.events import Events
from quorate.testkit.proxy.fault import Mode
from quorate.testkit.proxy.framing import ClientFramer, PeerFramer, RawFramer, ReplyFramer
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.listener import Port
from quorate.testkit.proxy.relay import LinkTls
from quorate.testkit.proxy.tap import Tap

CLIENT = "client"
"""The name that stands for all clients in link names."""


def check_exposure(listeners: Mapping[str, str], *, insecure: bool) -> None:
    """Raises BadRequest if other machines could reach one of these addresses of the proxy, which has no authentication."""
    remedy = "add `insecure = true` as the first line of the proxy's configuration file if only trusted machines can reach the port"
    check_listeners(listeners, insecure=insecure, harm="reach the servers behind the proxy", remedy=remedy)


@dataclass(frozen=True, slots=True)
class Upstream:
    """The addresses on which a node actually listens."""

    peer: str
    client: str = ""
    tls: NodeTls | None = None
    """The node's TLS identity, if any. With this identity, the proxy can impersonate the node to the node's peers and decrypt
    their frames.
    """


class ProxyNetwork:
    def __init__(
        self,
        nodes: Mapping[str, Upstream],
        timing: PreciseTiming,
        *,
        seed: int = 0,
        host: str = "127.0.0.1",
        listen: Mapping[Pair, str] | None = None,
        peer_mode: Mode = Mode.MESSAGE,
    ) -> None:
        self.nodes = dict(nodes)
        self.timing = timing
        self.seed = seed
        self.events = Events(timing)
        self.tapped: Tap | None = None
        self.links: dict[Pair, Link] = {}
        self.ports: dict[Pair, Port] = {}
        where = listen or {}
        for pair in permutations(nodes, 2):
            self.links[pair] = Link(pair, peer_mode, seed, self.events)
        for pair in permutations(nodes, 2):
            self._add_port(pair, where.get(pair, f"{host}:0"), nodes[pair[1]].peer, is_peer_link=True)
            if (source := nodes[pair[0]].tls) and (destination := nodes[pair[1]].tls):
                self.ports[pair].tls = LinkTls(source, destination)
        for name, node in nodes.items():
            if node.client:
                self.links[CLIENT, name] = Link((CLIENT, name), Mode.STREAM, seed, self.events)
                self.links[name, CLIENT] = Link((name, CLIENT), Mode.STREAM, seed, self.events)
                self._add_port((CLIENT, name), where.get((CLIENT, name), f"{host}:0"), node.client, is_peer_link=False)

    def _add_port(self, pair: Pair, listen: str, upstream: str, *, is_peer_link: bool) -> None:
        back = self.links[pair[1], pair[0]]
        framers = (PeerFramer, PeerFramer) if is_peer_link else (ClientFramer, ReplyFramer)
        self.ports[pair] = Port(listen, upstream, self.links[pair], back, self.timing, *framers, is_peer_link=is_peer_link)

    async def add_raw(self, name: str, listen: str, upstream: str) -> Port:
        """Adds a standalone port between two arbitrary addresses. It relays bytes without parsing frames."""
        there, back = (name, "upstream"), ("upstream", name)
        forward, backward = (Link(pair, Mode.STREAM, self.seed, self.events) for pair in (there, back))
        port = Port(listen, upstream, forward, backward, self.timing, RawFramer, RawFramer, is_peer_link=False)
        await port.start()
        return port

    def link(self, pair: Pair) -> Link:
        found = self.links.get(pair)
        if found is None:
            raise BadRequest(f"unknown link {pair[0]}>{pair[1]}; the links are {', '.join(link.name for link in self.links.values())}")
        return found

    def tap(self, pairs: Iterable[Pair], keep: int) -> None:
        """Starts recording the delivery of each frame on the given links, and discards any earlier records."""
        self.untap()
        self.tapped = Tap(self.timing, keep)
        for pair in pairs:
            self.links[pair].tap = self.tapped

    def untap(self) -> None:
        self.tapped = None
        for link in self.links.values():
            link.tap = None

    async def adjust(self) -> None:
        """Updates the ports after faults have changed.

        Each port listens unless a fault refuses connections. If a fault dropped a connection's handshake and that fault has ended, the
        connection is reset.
        """
        for port in self.ports.values():
            await port.adjust()
            if not port.forward.fault.passes_nothing and not port.backward.fault.passes_nothing:
                port.heal()

    async def start(self) -> None:
        for port in self.ports.values():
            await port.start()

    async def stop(self) -> None:
        for port in self.ports.values():
            await port.stop()
