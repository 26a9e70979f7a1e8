"""Reaches the members that the client cannot connect to, through the nodes that it can (cluster/node/relays).

A relayed connection is the connection of one more endpoint of the network, so requests need no code of their own. It is opened only after
the direct path has had its chance, and after a connected node has confirmed that the member is alive. An ordinary failover therefore opens
none. The client keeps trying the direct path, and moves back only while no write is in flight, so that none overtakes an earlier one.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import chain
from typing import Protocol

from quorate.backoff import Backoff
from quorate.clock import sleep
from quorate.cluster.client.connection import Connection, ExtraConnection
from quorate.cluster.client.network import Endpoint, Network
from quorate.cluster.client.status import NodeStatus
from quorate.errors import QuorateError

HEAD_START_MS = 250
"""How long a direct attempt may hang before a relay is tried beside it. RFC 8305 recommends this delay between two paths."""
CROWDED_HEAD_START_MS, CROWDED_MS = 1_500, 5_000
"""The longest head start during the first seconds of a leadership. All clients connect at once then, and relays would add to the load."""
CHECK_MS_MAX = 3_000
"""The timeout for asking whether a node can relay. The node's own handshake with the member times out first."""
ATTEMPT_MS = 1_000
"""How long a connection attempt may hang before another starts beside it. A load balancer can choose a node that does not respond."""
BALANCED_ATTEMPT_COUNT = 3
"""The number of attempts without backoff at an address that may lead to another node each time. It is the size of most clusters."""
RETRY_BACKOFF_MS = Backoff(40, 2_000, jitter=0.5)
"""The backoff between the attempts to reach one member."""
EXPLORE_BACKOFF_MS = Backoff(40, 8_000, jitter=0.5)
"""The backoff between the attempts to find another node behind a load balancer. During an outage, each costs a node a handshake."""
DIRECT_BACKOFF_MS = Backoff(1_000, 8_000, jitter=0.5)
"""The backoff between the attempts to restore the direct path. Behind a load balancer they fail for as long as the client runs."""
REVIEW_MS = 500
"""The interval at which the client checks whether it still needs an extra connection."""
PAUSE_MS_MAX = 250
"""How long new requests may wait for the earlier ones when the client moves to a better connection. It then tries again later."""
POLL_MS = 10
"""The interval for checking whether a connection has been opened or has become idle."""
ANY_NODE = ""


class Sender(Protocol):
    """Whatever sends requests on one chosen connection, namely the `Leader` of a group."""

    connection: Connection | None

    def pause(self, connection: Connection) -> bool:
        """If `connection` is the chosen one, makes new requests wait and returns True."""

    async def resume(self, connection: Connection) -> None:
        """Ends the pause, with this connection to the same node."""


class Relays:
    """Opens and closes the extra endpoints of one network."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._timing = network.timing
        self.is_enabled = True
        self.members: dict[str, str] = {}
        """The client address that each member advertises."""
        self.problems: dict[str, str] = {}
        """The reason why the latest attempt to reach a member through another node failed."""
        self.senders: list[Sender] = []
        self.users: list[Callable[[Connection], bool]] = []
        """For each subscription, a test for its connection. It cannot move without an error, so it keeps an extra connection open."""
        self._members_of: dict[str, dict[str, str]] = {}
        self._busy: set[str] = set()
        """The members with an attempt in progress or in backoff. `ANY_NODE` stands for any node behind a load balancer."""
        self._failure_counts: Counter[str] = Counter()
        self._has_relayed = False
        self._last_silent = ""
        """The member whose connection was closed last, if that was for its silence. The direct path has then had its head start."""
        network.on_open.append(self._on_open)
        network.on_lost.append(self._on_lost)
        network.on_avoid.append(self.explore)

    def learn(self, status: NodeStatus) -> None:
        """Notes the members, and forgets the failures to reach the node that has responded."""
        self.problems.pop(status.node, None)
        del self._failure_counts[status.node]
        for name, group in status.groups.items():
            if group.role == "leader":
                del self._failure_counts[ANY_NODE]
            if (members := {member.name: member.client_address for member in group.members}) and members != self._members_of.get(name):
                self._members_of[name] = members
                self.members = dict(chain.from_iterable(each.items() for each in self._members_of.values()))

    def reach(self, member: str, *, leadership_ms: int = CROWDED_MS) -> None:
        """Starts connecting to a member by any path, unless it is connected. Call this for as long as the member is needed."""
        if self.is_enabled and member not in self._busy and not self._network.is_closed and not self.is_connected(member):
            is_crowded = leadership_ms < CROWDED_MS and not self._has_relayed
            head_start_ms = 0 if member == self._last_silent else HEAD_START_MS
            if is_crowded:
                head_start_ms = self._network.rng.randint(CROWDED_HEAD_START_MS // 2, CROWDED_HEAD_START_MS)
            self._busy.add(member)
            self._network.tasks.start(self._reach(member, head_start_ms))

    def explore(self) -> None:
        """Opens another connection to an address that may be a load balancer's, because the nodes that it has chosen cannot help."""
        if not self.is_enabled or ANY_NODE in self._busy or self._network.is_closed:
            return
        if balanced := [each for each in self._network.endpoints if self._may_be_balanced(each) and self._has_chosen(each)]:
            self._busy.add(ANY_NODE)
            self._network.tasks.start(self._explore(self._network.rng.choice(balanced)))

    def _has_chosen(self, balanced: Endpoint) -> bool:
        """Returns True if the address has led to a node, or may have led to a lost one. A load balancer accepts the connection in either
        case, so the handshake hangs until its timeout. A new client with several addresses is already trying the others.
        """
        return balanced.is_responsive or (balanced.is_handshaking and (bool(self.members) or len(self._network.endpoints) == 1))

    def _may_be_balanced(self, endpoint: Endpoint) -> bool:
        """Returns True for a given address that is not one member's own, unless the caller has given an address for each member."""
        given, advertised = {each.name or each.address for each in self._network.endpoints if each.given}, list(self.members.values())
        return endpoint.given and advertised.count(endpoint.address) != 1 and not 0 < len(advertised) <= len(given)

    def is_worth_waiting(self, member: str, unidentified: Endpoint) -> bool:
        """Returns True if a connection that has not responded yet may lead to another member, or if a relay may still do better."""
        return self.is_enabled and (member not in self.problems or self._may_be_balanced(unidentified))

    def connection_to(self, member: str) -> Connection | None:
        """Returns the connection for a request to one member. A series of requests, such as a backup, stays on its connection."""
        now_ms = self._timing.now_ms()
        for each in self._network.endpoints:
            if each.name == member and each.is_responsive and each.connection and each.connection.keep_open_until_ms > now_ms:
                return each.connection
        return found.connection if (found := self._connected(member)) else None

    def is_connected(self, member: str) -> bool:
        return self._connected(member) is not None

    def _connected(self, member: str) -> Endpoint | None:
        found = self._network.find(member, None)
        return found if found is not None and found.is_responsive else None

    def _direct(self, member: str) -> list[Endpoint]:
        """Returns the endpoints that may lead to a member without a relay. One that has never responded may be any member's."""
        return [each for each in self._network.endpoints if not each.is_extra and each.name in (member, "")]

    # Opening

    async def _reach(self, member: str, head_start_ms: int) -> None:
        await self._try_directly(member, self._timing.now_ms() + head_start_ms)
        if not self.is_connected(member):
            problem = await self._try_relay(member)
            if not self.is_connected(member):
                self.problems[member] = problem
                await self._back_off(member, RETRY_BACKOFF_MS)
        self._busy.remove(member)

    async def _explore(self, balanced: Endpoint) -> None:
        endpoint = Endpoint(balanced.host, balanced.port, given=False, is_extra=True)
        await self._open(endpoint)
        if self._connected(endpoint.name) is not endpoint:
            if endpoint.is_responsive and endpoint.connection and all(each.connection is not endpoint.connection for each in self.senders):
                endpoint.connection.close("the node is already connected")
            await self._back_off(ANY_NODE, EXPLORE_BACKOFF_MS)
        self._busy.remove(ANY_NODE)

    async def _back_off(self, member: str, backoff_ms: Backoff[int]) -> None:
        self._failure_counts[member] += 1
        await sleep(self._timing, round(backoff_ms.jittered(backoff_ms.delay(self._failure_counts[member] - 1), self._network.rng)))

    async def _try_directly(self, member: str, until_ms: int) -> None:
        """Waits until the member responds, a new attempt has failed at each of its addresses, or the time is up."""
        failures = {each: each.failures for each in self._direct(member)}
        while not self.is_connected(member) and self._timing.now_ms() < until_ms:
            if not (untried := [each for each, count in failures.items() if each.failures <= count and not each.is_responsive]):
                return
            for endpoint in untried:
                self._network.open(endpoint)
            await sleep(self._timing, POLL_MS)

    async def _try_relay(self, member: str) -> str:
        """Opens a relayed connection through the first node that can reach the member. Returns the reason if that fails."""
        answers: dict[Endpoint, asyncio.Task[str]] = {}
        objections: dict[Endpoint, str] = {}
        while not self.is_connected(member):
            unasked = [each for each in self._network.endpoints if each.is_responsive and not each.relayed_to and each not in answers]
            self._network.rng.shuffle(unasked)
            answers |= {relay: self._network.tasks.spawn(self._objection_of(relay, member)) for relay in unasked}
            if len(objections) == len(answers):
                break
            if relay := next((each for each, answer in answers.items() if answer.done() and each not in objections), None):
                objections[relay] = answers[relay].result() or await self._open_through(relay, member)
            else:
                await sleep(self._timing, POLL_MS)
        return "; ".join(sorted(set(objections.values()))) or "no other node is responding"

    async def _open_through(self, relay: Endpoint, member: str) -> str:
        """Opens a relayed connection at the address of a node that can reach the member. Returns the reason if that fails."""
        self._has_relayed = True
        for _ in range(BALANCED_ATTEMPT_COUNT if relay.is_extra or self._may_be_balanced(relay) else 1):
            endpoint = Endpoint(relay.host, relay.port, given=False, name=member, is_extra=True, relayed_to=member)
            await self._open(endpoint)
            if self.is_connected(member):
                break
        return f"relaying through {relay.address} failed: {endpoint.problem}"

    async def _objection_of(self, relay: Endpoint, member: str) -> str:
        """Returns the reason why a node cannot relay to a member, or an empty string if it can."""
        if relay.connection is None:
            return f"{relay.name}: {relay.problem}"
        self._network.begin_sweeping()
        try:
            await relay.connection.call("can_relay", (member,), self._timing.now_ms() + CHECK_MS_MAX)
        except QuorateError as error:
            return error.message if error.definite else f"{relay.name} did not respond"
        return ""

    async def _open(self, endpoint: Endpoint) -> None:
        until_ms = self._timing.now_ms() + ATTEMPT_MS
        self._network.open(endpoint)
        while (endpoint.connecting or endpoint.connection) and not endpoint.is_responsive and self._timing.now_ms() < until_ms:
            await sleep(self._timing, POLL_MS)

    def _on_open(self, endpoint: Endpoint) -> None:
        if isinstance(endpoint.connection, ExtraConnection):
            self._network.endpoints.append(endpoint)
            self._network.tasks.start(self._keep_while_needed(endpoint, endpoint.connection))

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        self._last_silent = endpoint.name if connection.is_silent else ""
        if endpoint.is_extra and endpoint in self._network.endpoints:
            self._network.endpoints.remove(endpoint)

    # Returning to the direct path

    async def _keep_while_needed(self, endpoint: Endpoint, connection: ExtraConnection) -> None:
        """Looks for a better connection to the node of an extra endpoint, and closes the extra one once nothing depends on it."""
        attempt, due_ms = 0, 0
        while True:
            await sleep(self._timing, REVIEW_MS)
            if not (endpoint.is_responsive or connection.in_flight):
                connection.close("the node has not identified itself")
            if not connection.is_open:
                return
            better = self._connected(endpoint.name)
            if is_due := self._timing.now_ms() >= due_ms:
                due_ms = self._timing.now_ms() + round(DIRECT_BACKOFF_MS.jittered(DIRECT_BACKOFF_MS.delay(attempt), self._network.rng))
                attempt += 1
            if better is endpoint or better is None or better.connection is None:
                for direct in self._direct(endpoint.name) if is_due else ():
                    self._network.open(direct)
            elif (is_due or not connection.in_flight) and await self._move(connection, better.connection) and self._is_unused(endpoint):
                connection.close("the node is connected by a better path")

    async def _move(self, old: ExtraConnection, new: Connection) -> bool:
        """Moves the requests of all groups to another connection. Returns False if a write in flight did not finish in time."""
        paused = [sender for sender in self.senders if sender.pause(old)]
        until_ms = self._timing.now_ms() + PAUSE_MS_MAX
        while paused and old.in_flight and self._timing.now_ms() < until_ms:
            await sleep(self._timing, POLL_MS)
        can_move = not old.is_writing  # Other calls that outlast the pause are long polls, and a worker always has one in flight.
        await asyncio.gather(*(sender.resume(new if can_move else old) for sender in paused))
        return can_move

    def _is_unused(self, endpoint: Endpoint) -> bool:
        connections = [each.connection for each in (endpoint, endpoint.spare) if each and each.connection]
        now_ms = self._timing.now_ms()
        return not any(each.in_flight or each.keep_open_until_ms > now_ms or any(uses(each) for uses in self.users) for each in connections)
