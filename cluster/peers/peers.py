"""Connections between nodes. Each node has one outbound connection, called a link, to each peer, and one inbound connection from each peer.

A node sends on the connection that it opened, and receives on the connection that the peer opened (inbound.py). A link starts with a
`Hello` message (hello.py), and then carries notifications of the form ["m", [group, crc32, payload]] and coalesced heartbeats
(heartbeats.py). Since protocol 8, a message has the position of the sender's log as a fourth element, which is XORed into its checksum
(clone_detection.py). Delivery is best effort. Sending on a full or closed link never blocks. Instead, the message is dropped and counted.

Liveness never waits behind data. While a link has a backlog (delivery.py), heartbeats, votes and other urgent messages are sent in the idle
direction of the connection that the peer opened.

A link tries the known addresses of its peer one after another. This is safe because the handshake verifies the peer's cluster, name and
storage id.

A tunnel is a further connection to the peer port, which speaks the client protocol after the same handshake. It is separate from the link,
so consensus messages never wait behind forwarded requests, and it has the budgets and the access control of a client connection.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random
from typing import Final

from quorate.backoff import Backoff
from quorate.cluster.peers.clone_detection import CloneDetector
from quorate.cluster.peers.delivery import POSITION_BYTES, Delivery
from quorate.cluster.peers.dialing import PeerOutbound, say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.heartbeats import HeartbeatBatch, pack_message
from quorate.cluster.peers.hello import ANY_NODE, Hello, Welcome
from quorate.cluster.peers.inbound import PeerInbound
from quorate.cluster.security.tls.listening import Port
from quorate.cluster.security.tls.node import Listening, listen
from quorate.cluster.storage.errors import StorageError
from quorate.cluster.storage.storage_ids import descent_of
from quorate.cluster.wire.dispatch import NOTIFICATION, RESPONSE, pack
from quorate.cluster.wire.stream import StreamFlusher
from quorate.cluster.wire.tcp import Resolve, hosts_to_listen_on, join_address, resolve, split_address
from quorate.errors import BadRequest, QuorateError, to_wire
from quorate.logs import logger
from quorate.protocols.core import Configuration, Message, NodeId

LINK_QUEUE_MAX: Final = 32 << 20
"""The maximum number of unsent bytes on a link. Further messages are dropped.

The limit is twice the amount of unacknowledged data that a leader can have in flight to one follower.
"""
REDIAL_BACKOFF_S: Final = Backoff(0.02, 0.5, jitter=0.5)
"""The backoff between connection attempts. The backoff is skipped when the peer connects to this node."""
REFUSED_BACKOFF_S: Final = 2.0
"""The delay before reconnecting after a rejected handshake. Rejections usually persist until an operator intervenes."""
STUCK_BACKOFF_S: Final = 1.0
"""The delay before reconnecting a link that was stuck, in addition to the leader lease. If this node leads, its followers elect another
leader meanwhile. On a new connection, its heartbeats would pass again until the next large packet.
"""
HANDSHAKE_ROUND_TRIPS: Final = 3
"""The round trips of TCP, TLS and `Hello`."""
HANDSHAKE_WAIT_S_MAX: Final = 20.0
"""The most extra time that a handshake gets on a slow link. It bounds the effect of a measurement that included a pause of the peer."""
UNANSWERED_MAX: Final = 2
"""The number of unanswered probes above which an open link counts as broken. Unlike a time, a count ignores pauses of this process."""
NONMEMBERS_MAX: Final = 64
"""The maximum number of links to non-members. A non-member is a node that has connected but is not listed in any known configuration."""
_LOOPBACK_HOSTS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class PeerLink:
    """The outbound link to one peer. It reconnects automatically, and drops messages that it cannot send."""

    def __init__(self, network: PeerNetwork, peer: NodeId, addresses: list[str]) -> None:
        self._network = network
        self._queue_max = network.link_queue_max
        self.peer = peer
        self.addresses = addresses
        """The candidate addresses of the peer, with the most likely one first."""
        self.address = addresses[0]
        """The address that the link is connected to, is currently trying, or will try next."""
        self._stream: PeerOutbound | None = None
        self.delivery: Delivery | None = None
        """What has arrived on the open connection. It is None while the link is down, or if the peer's release sends no reports."""
        self.inbound: PeerInbound | None = None
        """The latest connection that the peer has opened."""
        self._handshake_wait_s = 0.0
        """The extra time for the next handshake, after one has timed out although the peer's own connection works."""
        self._is_stuck = False
        self._is_suspect = False
        """True if the link was stuck, and no connection has carried much data since."""
        self.heartbeats = HeartbeatBatch(network.outbox, self.send)
        self._dial_now = asyncio.Event()
        self.dropped_count = 0
        self.unanswered_count = 0
        """The number of probes that were sent on this connection since the peer last answered one (clocks.py)."""
        self.announced_mark = b""
        self.refusal = ""
        """The reason why the last handshake was rejected by either side, or an empty string if it was not rejected."""
        self.task = asyncio.get_running_loop().create_task(self._keep_connected(), name=f"link to {peer}")

    @property
    def is_up(self) -> bool:
        return self._stream is not None

    def send(self, frame: bytes, group: str = "", message: Message | None = None) -> None:
        """Sends a frame. It is urgent unless it contains a `message` that is not."""
        stream, delivery, network, size = self._stream, self.delivery, self._network, len(frame)
        network.encoded_bytes += size
        if stream is not None and delivery is not None and delivery.sent_bytes + size < delivery.routine_bytes_max:
            delivery.sent_bytes += size
            stream.send(frame)
        elif not self._send_beside_backlog(frame, group, message):
            self.dropped_count += 1
            return
        network.frame_count += 1
        network.byte_count += size

    def _send_beside_backlog(self, frame: bytes, group: str, message: Message | None) -> bool:
        stream, delivery, bypass = self._stream, self.delivery, self.inbound
        is_urgent = message is None or message.is_urgent
        if is_urgent and delivery and delivery.has_backlog and bypass and bypass.is_open and bypass.unsent_size <= self._queue_max:
            bypass.send(frame)
            return True
        if stream is None or stream.unsent_size > self._queue_max:
            return False
        stream.send(frame)
        if delivery is not None:
            delivery.sent_bytes += len(frame)
            delivery.on_sent("" if is_urgent else group)
        return True

    def _on_reverse_frame(self, storage: str, frame: object) -> None:
        match frame:
            case [2, "arrived", [int(position)]] if self.delivery is not None:
                self.delivery.on_report(position)
                self._is_suspect &= position < POSITION_BYTES
            case [2, "stuck", _]:
                self._network.on_stuck(self.peer)
            # Only the peer's own connection has passed the checks of its identity and history.
            case _ if (inbound := self.inbound) and inbound.is_open and inbound.hello and inbound.hello.storage == storage:
                inbound.receive_urgent(frame)

    def received_bytes(self) -> int:
        return (self._stream._received_bytes if self._stream else 0) + (self.inbound._received_bytes if self.inbound else 0)

    async def say_hello(
        self, address: str, outbox: StreamFlusher | None = None, history: Callable[[], bytes] = bytes, method: str = "hello"
    ) -> tuple[PeerOutbound, Welcome]:
        """Opens a connection to the peer. After a timeout, the next attempt gets the time that the measured round trip requires."""
        network = self._network
        try:
            opened = await say_hello(network.identity, self.peer, address, outbox, network.resolve, history, method, self._handshake_wait_s)
        except TimeoutError:
            # Waiting longer without this evidence would delay the recovery from a partition.
            round_trip_s = self.inbound.measure_round_trip() if self.inbound is not None else 0.0
            self._handshake_wait_s = min(HANDSHAKE_ROUND_TRIPS * round_trip_s, HANDSHAKE_WAIT_S_MAX)
            raise
        self._handshake_wait_s = 0.0
        return opened

    async def query(self) -> bool:
        try:
            stream, _ = await say_hello(self._network.identity, ANY_NODE, self.address, resolve=self._network.resolve)
        except OSError, QuorateError:
            return False
        stream.abort("query complete")
        return True

    def replace(self, *, is_stuck: bool) -> None:
        reason = "data does not arrive although the peer is up; check the MTU and the firewall" if is_stuck else "a new connection works"
        logger().warning("replacing a silent connection", peer=self.peer, reason=reason)
        if not is_stuck:
            if self.inbound is not None and self.delivery is not None and self.delivery.is_unheard:
                self.inbound.abort(reason)  # The peer's next connection would have to wait for this one to fail a ping (rivals.py).
            self.drop(reason)
            return
        # If such links took turns, those that have just reconnected would keep this node's quorum alive with heartbeats.
        for link in self._network.links.values():
            if link is self or (link._is_suspect and link.is_up):
                link._drop_as_stuck(reason)

    def _drop_as_stuck(self, reason: str) -> None:
        if self.inbound is not None:
            self.inbound.send(pack((NOTIFICATION, "stuck", ())))
        self._is_stuck = self._is_suspect = True
        self.drop(reason)

    def dial_now(self) -> None:
        self._dial_now.set()

    def drop(self, reason: str) -> None:
        """Closes the connection, so that the link reconnects and repeats the handshake."""
        if self._stream is not None:
            self._stream.abort(reason)

    async def _keep_connected(self) -> None:
        backoff = REDIAL_BACKOFF_S.first
        while True:
            backoff = await self._try_addresses(backoff)
            self.address = self.addresses[0]
            if self._is_stuck:
                self._is_stuck = False
                await asyncio.sleep(STUCK_BACKOFF_S + self._network.identity.lease_ms / 1000)
            self._dial_now.clear()
            try:
                async with asyncio.timeout(REDIAL_BACKOFF_S.jittered(backoff, self._network.rng)):
                    await self._dial_now.wait()
            except TimeoutError:
                pass

    async def _try_addresses(self, backoff: float) -> float:
        """Tries each address until a connection succeeds, and then waits for that connection to close.

        `backoff` is the previous retry delay in seconds. Returns the delay before the next attempt.
        """
        refusals: list[str] = []
        for address in self.addresses:
            self.address = address
            try:
                await self._connect_once()
                return REDIAL_BACKOFF_S.first
            except OSError:
                continue
            except (QuorateError, ValueError) as error:
                # ValueError means that the address is invalid. If it were not caught, it would end this task and the link permanently.
                refusals.append(str(error))
        if not refusals:
            return REDIAL_BACKOFF_S.after(backoff)
        if self.refusal != (refusal := "; ".join(dict.fromkeys(refusals))):
            self.refusal = refusal
            self._network.on_refused(self.peer, refusal)
        return REFUSED_BACKOFF_S

    async def _connect_once(self) -> None:
        network = self._network
        history = network.clone_detector.introduction if network.clone_detector else bytes
        try:
            stream, welcome = await self.say_hello(self.address, network.outbox, history)
        except BadRequest as refusal:
            if network.clone_detector and (verdict := network.clone_detector.verdict_in(self.peer, refusal)):
                network.on_disqualified(verdict)
            raise
        was_up = False
        try:
            self._network.identity.check_welcome(self.peer, welcome)
            self.refusal, self.unanswered_count = "", 0
            self._stream, self.announced_mark, was_up = stream, b"", True
            self.delivery = Delivery(self, stream.send, network.patience_s)
            stream.on_reverse_frame = partial(self._on_reverse_frame, welcome.storage)
            self._network.on_link(self.peer, True)
            self._network.on_reported_addresses(welcome.connected)
            await stream.ended
        finally:
            self._stream = None
            if self.delivery is not None:
                self.delivery.close()
                self.delivery = None
            stream.abort("the link was closed")
            if was_up:
                self._network.on_link(self.peer, False)


class PeerNetwork:
    """All peer connections of a node, shared by all its groups."""

    def __init__(
        self,
        identity: PeerIdentity,
        on_message: Callable[[str, NodeId, Message], None],
        on_lost: Callable[[NodeId], None],
        outbox: StreamFlusher | None = None,
        *,
        link_queue_max: int = LINK_QUEUE_MAX,
        rng: Random | None = None,
        resolve: Resolve = resolve,
        routes: Mapping[NodeId, str] | None = None,
        coalesces: bool = True,
        refusal: Callable[[int], str] = lambda descriptor: "",
        clone_detector: CloneDetector | None = None,
        log_sequence: Callable[[], int] = lambda: 0,
        patience_s: float = 1.0,
    ) -> None:
        """Creates the network without opening any connections.

        `refusal` takes a socket's file descriptor. It returns the reason for refusing the connection, or an empty string to accept the
        connection. `patience_s` is the election timeout. A shorter silence replaces no connection, because that can start an election.
        """
        self.identity = identity
        self.patience_s = patience_s
        self.refusal = refusal
        self.coalesces = coalesces
        self._routes = routes or {}
        """The addresses to dial instead of the peers' advertised addresses."""
        self.rng = rng or Random()
        self.resolve = resolve
        self.outbox = outbox or StreamFlusher()
        self.link_queue_max = link_queue_max
        self.on_message = on_message
        self._on_lost = on_lost
        self.on_reachable: Callable[[], None] = lambda: None
        """Called when both connections with a peer have become open."""
        self.on_low_disk: Callable[[NodeId], None] = lambda peer: None
        self.clone_detector = clone_detector
        self.log_sequence = log_sequence
        """Returns the durable position of this node's log."""
        self.on_disqualified: Callable[[StorageError], None] = lambda reason: None
        """Called when a peer has evidence that this node is a clone or has gone back in time."""
        self.on_other_storage: Callable[[Hello], None] = lambda hello: None
        """Called when a member is refused because of its storage id."""
        self.confirm_rebuild: Callable[[Hello], Awaitable[str]] | None = None
        """Returns `Welcome.replaces` for a suspended node."""
        self.on_slow_disk: Callable[[NodeId, int], None] = lambda peer, delay_ms: None
        self.on_clock: Callable[[NodeId, list[object]], None] = lambda peer, times: None
        self.serve_tunnel: Callable[[NodeId], asyncio.Protocol] | None = None
        """Returns the protocol that serves a tunnel from a peer."""
        self.links: dict[NodeId, PeerLink] = {}
        self.inbound: dict[PeerInbound, None] = {}
        """The connections that peers opened, oldest first."""
        self._wanted: dict[NodeId, str] = {}
        """The members and their recorded addresses."""
        self._listed: Mapping[NodeId, str] = {}
        self._last_hellos: dict[NodeId, Hello] = {}
        """The last `Hello` message from each peer that this node has a link to."""
        self._reported: dict[NodeId, str] = {}
        """The latest address of each peer as reported by other nodes."""
        self.on_peer_hello: Callable[[], None] = lambda: None
        """Called after each `Hello` message from a peer."""
        self.corrupt_count = 0
        self.unrecognized_count = 0
        """The number of messages that were dropped because their group does not recognize the sender's storage id."""
        self.sent_count = 0
        self.frame_count = 0
        self.byte_count = 0
        self.encoded_bytes = 0
        """The total size of the frames that were sent or dropped."""
        self._server: Listening | None = None
        self._log = logger()
        self._last_message: Message | None = None
        self._last_group = ""
        self._last_frame = b""

    async def listen(self, address: str, *, backlog: int = 100) -> None:
        host, port = split_address(address)
        hosts = await hosts_to_listen_on(host, self.resolve)
        refusal = BadRequest(f"{self.identity.node} requires TLS from its peers; set tls.mode and the [tls] files on every node")
        served = Port(lambda: PeerInbound(self), self.refusal, pack((RESPONSE, 0, to_wire(refusal), None)), needs_certificate=True)
        self._server = await listen(served, hosts, port, tls=self.identity.tls, backlog=backlog)

    @property
    def port(self) -> int | None:
        """The port that this node listens on, or None if it is not listening."""
        return self._server.sockets[0].getsockname()[1] if self._server is not None and self._server.sockets else None

    async def close(self) -> None:
        """Closes all inbound and outbound connections."""
        if self._server is not None:
            self._server.close()
        tasks = [link.task for link in self.links.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.links.clear()
        for connection in list(self.inbound):
            connection.close("this node is shutting down")

    def connect(self, peers: Mapping[NodeId, str]) -> None:
        """Sets the peers that this node stays connected to. `peers` maps names to addresses.

        A link to any other node is kept only while that node has an inbound connection to this node.
        """
        if not peers and self._seeks_repair:
            peers = {**self._listed, **self._wanted}
        self._wanted = {name: address for name, address in peers.items() if name != self.identity.node}
        connected = self.hellos()
        for name in [name for name in self.links if name not in self._wanted and name not in connected]:
            self._forget(name)
        for name in self._wanted:
            self._update_link(name)

    @property
    def _seeks_repair(self) -> bool:
        """True if this node has lost its configuration with its log. It then dials every peer that it hears of (node/repair.py)."""
        return descent_of(self.identity.storage).generation > 0 and not self.identity.configuration().members

    def set_listed(self, peers: Mapping[NodeId, str]) -> None:
        """Sets the peer addresses that come from this node's settings."""
        self._listed = peers
        self.connect(self._wanted)

    def hellos(self) -> dict[NodeId, Hello]:
        """Returns the latest `Hello` message of each connected peer."""
        return {connection.hello.source: connection.hello for connection in self.inbound if connection.hello is not None}

    def quotas(self) -> dict[NodeId, int]:
        """Returns the storage quota that each peer last announced.

        A disconnected peer's quota is still included, because that peer must be able to store all data when it catches up.
        """
        return {name: hello.quota_bytes for name, hello in self._last_hellos.items()}

    def is_lease_respected(self) -> bool:
        """Returns False if a peer last announced a shorter leader lease than this node's, as it does while the setting is being changed."""
        return not any(0 < hello.lease_ms < self.identity.lease_ms for hello in self._last_hellos.values())

    def announced(self) -> dict[NodeId, str]:
        """Returns the addresses that the connected peers have announced.

        Peers behind a proxy are omitted, because dialing such a peer directly would bypass the proxy.
        """
        return {name: hello.address for name, hello in self.hellos().items() if hello.client_address}

    def on_reported_addresses(self, addresses: Mapping[NodeId, object]) -> None:
        for peer, address in addresses.items():
            if peer in self.links and isinstance(address, str):
                self._reported[peer] = address
                self._update_link(peer)

    def route_to(self, peer: NodeId, address: str) -> str:
        """Returns the address to dial in order to reach a peer that is recorded at `address`."""
        return self._routes.get(peer, address)

    def _addresses_of(self, peer: NodeId) -> list[str]:
        if peer in self._routes:
            return [self._routes[peer]]  # Use only the route, because a proxy that refuses connections must not be bypassed.
        addresses = [known[peer] for known in (self._wanted, self._listed, self._reported) if peer in known]
        if (hello := self._last_hellos.get(peer)) is not None:
            is_first = hello.client_address or peer not in self._wanted
            addresses.insert(0 if is_first else len(addresses), hello.address)
        return list(dict.fromkeys(addresses))

    def _update_link(self, peer: NodeId, *, has_connected: bool = False) -> None:
        """Creates or updates the link to a peer.

        The link is restarted if the peer's preferred address has changed, because a connection attempt to the old address could hang.
        """
        addresses, link = self._addresses_of(peer), self.links.get(peer)
        if link is not None:
            has_changed = addresses[0] != link.addresses[0] or (has_connected and not link.is_up)
            link.addresses = addresses
            if link.address == addresses[0] or not has_changed:
                return
            link.task.cancel()
        self.links[peer] = PeerLink(self, peer, addresses)
        self._pair(self.links[peer])

    def _pair(self, link: PeerLink) -> None:
        """Gives a link the latest connection from its peer."""
        link.inbound = next((each for each in reversed(self.inbound) if each.hello and each.hello.source == link.peer), None)

    def _forget(self, peer: NodeId) -> None:
        self.links.pop(peer).task.cancel()
        self._last_hellos.pop(peer, None)
        self._reported.pop(peer, None)

    def on_groups_loaded(self) -> None:
        """Rechecks which peers each group accepts, and repeats the handshake on existing links.

        This is called after groups other than the default group have been loaded.
        """
        for connection in self.inbound:
            if connection.hello is not None:
                connection.unrecognized_in = self.identity.unrecognized_in(connection.hello)
        self.repeat_handshakes()

    def repeat_handshakes(self) -> None:
        for link in self.links.values():
            link.drop("the hello on this link is out of date")

    def group_changed(self, group: str, configuration: Configuration) -> None:
        """Rechecks which peers a group accepts after the group's configuration has changed. This is not used for the default group."""
        for connection in self.inbound:
            if connection.hello is None:
                continue
            if self.identity.is_unrecognized(configuration, group, connection.hello):
                connection.unrecognized_in.add(group)
            else:
                connection.unrecognized_in.discard(group)

    def configuration_changed(self) -> None:
        """Closes the inbound connections from peers that are no longer allowed by the default group's new configuration.

        Links whose handshake was rejected are retried immediately.
        """
        for connection in list(self.inbound):
            if connection.hello is not None:
                try:
                    self.identity.check_hello(connection.hello)
                except QuorateError as error:
                    connection.close(error.message)
        for link in self.links.values():
            link.dial_now()

    def tunnel_to(self, peer: NodeId, *, address: str = "") -> Callable[[asyncio.Protocol], Awaitable[None]]:
        """Returns a function that connects a protocol to a peer or to this node.

        A tunnel to a peer takes the path of the open link, unless an `address` is given.
        """
        return partial(self._open_tunnel, peer, address)

    async def _open_tunnel(self, peer: NodeId, address: str, protocol: asyncio.Protocol) -> None:
        if peer == self.identity.node and self._server is not None and self._server.sockets:
            host, port, *_ = self._server.sockets[0].getsockname()
            address = join_address(_LOOPBACK_HOSTS.get(host, host), port)
        elif not address:
            if not self.is_up(peer):
                raise ConnectionError("its peer port is not connected")
            address = self.links[peer].address
        try:
            if (link := self.links.get(peer)) is not None:
                stream, welcome = await link.say_hello(address, method="tunnel")
            else:
                stream, welcome = await say_hello(self.identity, peer, address, resolve=self.resolve, method="tunnel")
        except OSError as error:
            raise ConnectionError(f"cannot connect to its peer port {address}: {error!r}") from error
        try:
            self.identity.check_welcome(peer, welcome)
            if stream.is_open:
                stream.hand_over(protocol)
        finally:
            stream.abort("the handshake failed")  # This has no effect after the handover.

    def is_up(self, peer: NodeId) -> bool:
        """Returns whether the link to this peer is open."""
        link = self.links.get(peer)
        return link is not None and link.is_up

    def link_problems(self) -> dict[NodeId, str]:
        """Returns for each other member why messages do not pass in both directions, or an empty string if they do."""
        return {peer: self._problem_of(link) for peer, link in self.links.items() if peer in self._wanted}

    def _problem_of(self, link: PeerLink) -> str:
        node, peer = self.identity.node, link.peer
        if not link.is_up:
            return f"{node} cannot connect to {peer} at {link.addresses[0]}{f' ({link.refusal})' if link.refusal else ''}"
        if peer not in self.hellos():
            return f"{node} has no connection from {peer}"
        return f"{node} gets no response from {peer} at {link.address}" if link.unanswered_count > UNANSWERED_MAX else ""

    def send(self, group: str, to: NodeId, message: Message) -> None:
        """Sends a message on a best-effort basis. A message object that is sent to several peers in a row is encoded only once."""
        link = self.links.get(to)
        if link is None:
            return
        self.sent_count += 1
        if message.is_heartbeat and self.coalesces:
            link.heartbeats.add(group, message)
            return
        if message is not self._last_message or group != self._last_group:
            self._last_frame = pack_message(group, message, self.log_sequence())
            self._last_message, self._last_group = message, group
        link.send(self._last_frame, group, message)

    def is_in_transit(self, group: str, peer: NodeId) -> bool:
        """Returns True if messages of the group are part of a backlog on the way to the peer, or have only just arrived."""
        link = self.links.get(peer)
        return link is not None and link.delivery is not None and link.delivery.is_in_transit(group)

    def exchange_marks(self, own: bytes) -> None:
        """Announces this node's high-water mark, and passes the latest positions of the peers to the clone detector."""
        for link in self.links.values():
            if link.is_up and link.announced_mark != own:
                link.announced_mark = own
                link.send(pack((NOTIFICATION, "mark", (own,))))
        for connection in self.inbound:
            connection.report_position()

    def notify_low_disk(self) -> None:
        """Notifies the peers that this node is low on disk (disk_reserve.py)."""
        for link in self.links.values():
            if link.is_up:
                link.send(pack((NOTIFICATION, "low_disk", ())))

    def notify_slow_disk(self, delay_ms: int, *, only: NodeId | None = None) -> None:
        """Reports the delay of this node's disk to the peers (stalls.py)."""
        for peer in self.hellos():
            if only in (None, peer) and self.is_up(peer):
                self.links[peer].send(pack((NOTIFICATION, "slow_disk", (delay_ms,))))

    def on_hello(self, hello: Hello) -> None:
        """Dials a peer that has just connected to this node, since the peer is evidently up.

        The peer does not have to be a known member. For example, it can be a leader that is adding this node to the cluster.
        """
        if self._seeks_repair and len(self._wanted) < NONMEMBERS_MAX:
            self._wanted[hello.source] = hello.address
        if hello.source in self.links or len(self.links) < len(self._wanted) + NONMEMBERS_MAX:
            self._last_hellos[hello.source] = hello
            self._update_link(hello.source, has_connected=True)
            link = self.links[hello.source]
            link.dial_now()
            self._pair(link)
            if link.is_up:
                self.on_reachable()
            self.on_peer_hello()

    def on_unheard_by(self, peer: NodeId) -> None:
        """Tests the link to a peer that has received nothing from this node for a while."""
        if (link := self.links.get(peer)) and link.delivery:
            link.delivery.ask()

    def probe_links(self) -> None:
        """Tests all links with a large packet. A relayed client's data takes the same paths, and a leader must give way if it is stuck."""
        for link in self.links.values():
            if link.delivery is not None:
                link.delivery.probe()

    def on_stuck(self, peer: NodeId) -> None:
        """Treats a peer as lost, because it reports that its data does not get through."""
        self._on_lost(peer)

    def on_inbound_closed(self, connection: PeerInbound) -> None:
        self.inbound.pop(connection, None)
        source = connection.hello.source if connection.hello is not None else None
        if source in self.links:
            self._pair(self.links[source])
        # A peer that returns after a silent partition has a newer connection, and still needs responses.
        stays = any(other.hello is not None and other.hello.source == source for other in self.inbound)
        link = self.links.get(source) if source is not None and not stays else None
        if link is not None and not link.is_up:
            # The peer's last messages might have arrived after the outbound link was lost, so the groups might still consider the peer
            # alive.
            self._on_lost(link.peer)
        if link is not None and link.peer not in self._wanted:
            self._forget(link.peer)

    def on_link(self, peer: NodeId, up: bool) -> None:
        self._log.info("peer connected" if up else "peer lost", peer=peer)
        if not up:
            self._on_lost(peer)
        elif peer in self.links and self.links[peer].inbound is not None:
            self.on_reachable()

    def on_refused(self, peer: NodeId, reason: str) -> None:
        self._log.warning("peer refused", peer=peer, reason=reason)


class GroupTransport:
    """The `Transport` of one group. It sends messages over the node's shared peer connections."""

    def __init__(self, network: PeerNetwork, group: str) -> None:
        self._network = network
        self._group = group
        self.allows: Callable[[NodeId, Message], bool] | None = None
        """An optional filter. The messages for which it returns False are dropped."""

    def send(self, to: NodeId, message: Message) -> None:
        if self.allows is None or self.allows(to, message):
            self._network.send(self._group, to, message)
