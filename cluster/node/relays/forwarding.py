"""The relay, which connects an authenticated client to a current member.

A tunnel has the permissions of a node, so no byte from a client enters it before the destination has confirmed that it serves that client.
From then on the relay sends nothing of its own, and can only close the connection.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from quorate.cluster.node.relays.serving import RelayedClients, describe_client
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.dialing import say_hello
from quorate.cluster.peers.hello import ANY_NODE
from quorate.cluster.peers.tunnel import Tunnel
from quorate.cluster.security.access.control import ConnectedCaller
from quorate.cluster.wire.dispatch import unexpected_failure
from quorate.cluster.wire.draining import STOPPING, wait_while
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANY_USER, ANYBODY, OPERATOR
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.splice import Splice
from quorate.cluster.wire.stream import StreamFlusher
from quorate.errors import BadRequest, QuorateError, Unavailable

HANDSHAKES_MAX = 16
"""The number of tunnels that are opened to one member at a time. It is far below the backlog of the peer port, which links also need."""
OPEN_S_MAX = 5.0
"""The timeout for opening a relayed connection, including the wait for other handshakes. A client does not wait much longer."""
CHECK_S = 1.0
"""The interval at which the destinations are checked. A link that is down in two consecutive checks is not merely reconnecting."""


class Relay:
    """Relays client connections to other members. `refusal` applies the limits of the client port to a file descriptor."""

    def __init__(self, node: HostingNode, relayed: RelayedClients, refusal: Callable[[int], str], outbox: StreamFlusher) -> None:
        self._node = node
        self._relayed = relayed
        self._refusal = refusal
        self._outbox = outbox
        self.destinations: dict[Splice, str] = {}
        """The member that each relayed connection leads to."""
        self._asking: dict[str, list[tuple[ServerConnection, int]]] = {}
        """The `can_relay` requests that wait for the probe of each member."""
        self._handshakes: defaultdict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, HANDSHAKES_MAX))
        self._is_checking = False

    def methods(self) -> dict[str, Method]:
        def identify(connection: ServerConnection, id: int, member: str) -> None:
            self._node.answer(connection, id, self._identify_new_disk(member))

        return {
            "can_relay": Method(self._can_relay, (str,), ANY_USER),
            "relay": Method(self._relay, (str, str, str), ANYBODY),
            "identify_new_disk": Method(identify, (str,), OPERATOR),
        }

    async def _identify_new_disk(self, name: str) -> dict[str, str]:
        """Returns the identity of a member that runs with another disk than the recorded one, so that it can be replaced."""
        peers = self._node.peers
        if (member := peers.identity.configuration().get(name)) is not None and name in peers.links:
            for address in peers.links[name].addresses:
                with suppress(OSError, ValueError, QuorateError):
                    stream, welcome = await say_hello(peers.identity, ANY_NODE, address, resolve=peers.resolve)
                    stream.close("query complete")
                    if welcome.node == name and welcome.storage != member.storage:
                        identity = {"node": name, "cluster": peers.identity.cluster, "cluster_id": welcome.cluster_id}
                        return identity | {"storage": welcome.storage, "peer_address": welcome.address}
        raise Unavailable(f"{self._node.name} finds no member {name!r:.70} with a new disk")

    def _can_relay(self, connection: ServerConnection, id: int, member: str) -> None:
        """Answers after a handshake that concurrent requests share, so that no client opens a connection for a leader that has failed."""
        self._tunnel_to(member)
        if member not in self._asking:
            self._asking[member] = []
            self._node.start(self._probe(member))
        connection.hold(id)
        self._asking[member].append((connection, id))

    async def _probe(self, member: str) -> None:
        problem = f"{self._node.name} could not check its connection to {member}"
        try:
            async with self._connected(member):
                problem = ""
        except QuorateError as error:
            problem = error.message
        finally:
            for connection, id in self._asking.pop(member):
                if problem:
                    connection.fail(id, Unavailable(problem))
                else:
                    connection.reply(id, None)

    def _relay(self, connection: ServerConnection, id: int, member: str, user: str, secret: str) -> None:
        if connection.member or connection in self._relayed.relay_of:
            raise BadRequest("this connection already passes through another node, and cannot be relayed again")
        if connection.in_flight > 1:
            raise BadRequest("`relay` must be the only request in flight on its connection")
        self._node.start(self._open(connection, id, member, user, secret))

    async def _open(self, client: ServerConnection, id: int, member: str, user: str, secret: str) -> None:
        try:
            if isinstance(client.caller, ConnectedCaller):
                await client.caller.authenticate("relay", user, secret)
            if member == self._node.name:  # A load balancer has chosen the destination itself.
                client.reply(id, self._node.name)
                return
            self._tunnel_to(member)
            async with asyncio.timeout(OPEN_S_MAX), self._handshakes[member]:
                if client.is_open:
                    await self._splice(client, id, member)
        except TimeoutError:
            client.fail(id, Unavailable(f"{self._node.name} could not open a connection to {member} within {OPEN_S_MAX:g} s"))
        except QuorateError as error:
            client.fail(id, error if error.definite else Unavailable(f"{self._node.name} lost its connection to {member}: {error.message}"))
        except Exception as error:
            client.fail(id, unexpected_failure(error))

    async def _splice(self, client: ServerConnection, id: int, member: str) -> None:
        description = describe_client(client.transport)
        async with self._connected(member) as tunnel:
            if refusal := self._refusal(tunnel.descriptor):
                raise Unavailable(f"{self._node.name} cannot accept more clients: {refusal}")
            await tunnel.call("serve_relayed", description)
            if not tunnel.is_open:
                raise Unavailable(f"{member} closed the connection")
            if not client.is_open or client.in_flight > 1 or client._has_input:
                raise BadRequest("no further request may be sent before the response to `relay`")
            client.reply(id, self._node.name)
            self.destinations[Splice(client, tunnel, self._node.budgets, self._outbox, self._on_ended)] = member
        if not self._is_checking:
            self._is_checking = True
            self._node.start(self._keep_checking())

    def _on_ended(self, splice: Splice) -> None:
        del self.destinations[splice]

    def _is_member(self, name: str) -> bool:
        return any(replica.core.configuration.get(name) is not None for replica in self._node.replicas)

    def _tunnel_to(self, member: str) -> Callable[[asyncio.Protocol], Awaitable[None]]:
        """Returns the function that opens a tunnel to a member, or raises the reason why no connection can be relayed to it."""
        name, peers = self._node.name, self._node.peers
        if not self._is_member(member):
            raise Unavailable(f"{name} relays only to members, and knows no member {member!r:.70}")
        if not peers.is_up(member):
            raise Unavailable(f"{name} is not connected to {member}")
        return peers.tunnel_to(member)

    @asynccontextmanager
    async def _connected(self, member: str) -> AsyncIterator[Tunnel]:
        """Yields a new tunnel, and closes it afterwards unless it has been handed over."""
        connect, tunnel = self._tunnel_to(member), Tunnel()
        try:
            try:
                await connect(tunnel)
            except (OSError, BadRequest) as error:
                raise Unavailable(f"{self._node.name} cannot reach {member}: {error}") from None
            yield tunnel
        finally:
            tunnel.abort("the tunnel is no longer needed")

    async def _keep_checking(self) -> None:
        """Ends the connections to members that were removed or lost. A client that only waits for events would not notice."""
        down: set[str] = set()
        while self.destinations:
            await asyncio.sleep(CHECK_S)
            members = set(self.destinations.values())
            before, down = down, {name for name in members if not (self._node.peers.is_up(name) and self._is_member(name))}
            for splice in [splice for splice, member in self.destinations.items() if member in down and member in before]:
                splice.abort("the destination is no longer connected")
        self._is_checking = False

    async def drain(self, timeout_s: float) -> None:
        """Has the destinations ask the relayed clients to disconnect. Only a destination knows which requests have had no effect."""

        async def ask(member: str) -> None:
            with suppress(QuorateError):
                async with self._connected(member) as tunnel:
                    await tunnel.call("drain_relayed", ())
                await wait_while(lambda: member in self.destinations.values())

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(*map(ask, dict.fromkeys(self.destinations.values())))

    def close(self) -> None:
        for splice in list(self.destinations):
            splice.abort(STOPPING)
