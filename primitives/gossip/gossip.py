"""Gossip-based membership and shared data, without a Quorate cluster.

The protocol logic is in protocols/gossip. This module connects that logic to a clock and to sockets.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from os import PathLike
from random import Random
from types import TracebackType

from quorate.clock import Cancellable, LoopTiming, Timing, unix_ms
from quorate.cluster.security.exposure import check_listeners, is_loopback
from quorate.cluster.wire.tcp import hosts_to_listen_on, join_address, split_address
from quorate.errors import NEEDS_ASYNC_WITH, BadRequest
from quorate.inputs.arguments import check_flags, check_instance, check_number
from quorate.logs import application_logger
from quorate.primitives.events import Events
from quorate.primitives.gossip.collections import GossipCounter, GossipMap, GossipSet
from quorate.primitives.gossip.format import decode, encode, is_reachable, tags_bytes
from quorate.primitives.gossip.keyring import Keyring
from quorate.primitives.gossip.sockets import Network, Sockets
from quorate.primitives.threads import ForkSafeRandom
from quorate.protocols.gossip import TICK_MS, Event, GossipNode, GossipOptions, NameTaken, Peer, PeerChanged, PeerDied, PeerJoined, PeerLeft
from quorate.protocols.gossip.messages import NAME_BYTES_MAX, TAGS_BYTES_MAX
from quorate.tasks import wait_until_set

JOIN_S_MAX = 1.0
"""How long, in real time, the start waits for the data of another member. It is short, because that member may start later."""
LEAVE_S_MAX = 2.0
"""How long, in real time, a node spends announcing its departure. A member that misses the announcement eventually declares the departed
node dead.
"""
RELOAD_MS = 1_000
"""The interval at which the key file is reloaded."""
WARNING_MS = 60_000
"""The minimum interval between warnings about rejected packets. The warnings are rate-limited because anyone can send such packets."""
REMEDY = (
    "give all members a key_file without the line `plain` (docs/guides/gossip.md). If only trusted machines can reach the port, or until "
    "a running group is encrypted, pass insecure=True"
)
LOG_MESSAGES = {
    PeerJoined: "member joined",
    PeerLeft: "member left",
    PeerDied: "member died",
    PeerChanged: "member changed",
    NameTaken: "member name is already in use",
}
"""The log message for each kind of event."""


class Gossip:
    """A member of a gossip cluster, which provides failure detection and eventually consistent shared data without a leader.

    The member is active while its `async with` block runs, and announces its departure when the block exits.

    Entering the block waits up to 1 s for the group's data, and leaving it waits up to 2 s for another member to confirm all writes. If two
    processes use one name, both get a `NameTaken` event.

    A member that other machines can reach requires a `group`, and either a `key_file` or `insecure`.

    Args:
        name: The unique name of this member. A restarted process takes over its previous name.
        listen: The address to listen on, for both UDP and TCP. Port 0 chooses a free port.
        join: The addresses of other members. One reachable member is enough, and it may start later.
        group: The name of the gossip group, such as "production". Members with different group names ignore each other.
        tags: Metadata that other members can read, up to 512 bytes in total.
        advertise: The address at which other members reach this one, if it differs from `listen`.
        key_file: A file with one key per line. The keys encrypt and authenticate all packets. The file is reloaded every second.
        insecure: Whether to accept unencrypted packets from other machines, which anyone can read and forge.
        options: The tuning parameters of the protocol.
        clock: The clock to use, for tests.
        rng: The random number generator to use, for tests.
        network: A replacement for the sockets, for tests.

    Raises:
        BadRequest: An argument is invalid or missing, or the key file cannot be used.

    Example:
        ```python
        async with Gossip("web-1", listen="10.0.0.7:7946", join=["10.0.0.5:7946"], group="shop", key_file="gossip.keys") as gossip:
            gossip.map("flags")["dark"] = "on"
            gossip.counter("signups").add(1)
            async for event in gossip.events():
                match event:
                    case PeerJoined(peer): ring.add(peer.name)
                    case PeerLeft(peer) | PeerDied(peer): ring.remove(peer.name)
        ```
    """

    def __init__(
        self,
        name: str,
        *,
        listen: str,
        join: Sequence[str] = (),
        group: str = "",
        tags: Mapping[str, str] | None = None,
        advertise: str = "",
        key_file: str | PathLike[str] | None = None,
        insecure: bool = False,
        options: GossipOptions | None = None,
        clock: Timing | None = None,
        rng: Random | None = None,
        network: Network | None = None,
    ) -> None:
        check_instance("name", name, str, "a string")
        check_instance("group", group, str, "a string")
        check_flags(insecure=insecure)
        if options is not None:
            _check_options(options)
        if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
            raise BadRequest(f"name must be 1 to {NAME_BYTES_MAX} bytes long, got {name!r}")
        self.name = name
        self.malformed_count = 0
        """The number of malformed packets that were dropped."""
        self.refused_count = 0
        """The number of packets that were rejected because they were not encrypted with a known key or were replays."""
        self._reload_due_ms = self._warning_due_ms = 0
        self._listen, self._advertise = listen, advertise
        self._join = [join] if isinstance(join, str) else list(join)
        for address in (listen, *self._join, *([advertise] if advertise != "" else [])):
            _check_address(address)
        listeners = {"listen": listen, "advertise": advertise or listen} if network is None else {}
        check_plain = partial(check_listeners, listeners, insecure=insecure, harm="read and forge gossip", remedy=REMEDY)
        if key_file is None:
            check_plain()
        self._keyring = None if key_file is None else Keyring(key_file, check_plain=check_plain)
        if not (group or all(map(is_loopback, listeners.values()))):
            raise BadRequest(
                f"group is required beyond the loopback interface, because a member at {advertise or listen} without one would merge "
                'with any group that reuses an address; pass the same name to all members, such as group="shop-production"'
            )
        self._tags = _pairs(tags or {})
        self._options, self._group = options, group
        self._clock: Timing = clock or LoopTiming()
        self._rng = rng or ForkSafeRandom()
        self._network: Network = network or Sockets()
        self._events: Events[Event] = Events()
        self._node: GossipNode | None = None
        self._timer: Cancellable | None = None
        self._has_joined, self._has_left = asyncio.Event(), asyncio.Event()

    def __repr__(self) -> str:
        if self._node is None:
            return f"<Gossip {self.name}, not started>"
        suspects = sum(peer.is_suspect for peer in self.members.values())
        return f"<Gossip {self.name} at {self.address}, {len(self.members)} members{f', {suspects} suspect' if suspects else ''}>"

    # --- Membership ---

    @property
    def address(self) -> str:
        """The address at which other members reach this one."""
        return self._started.claim.address

    @property
    def members(self) -> Mapping[str, Peer]:
        """The live members, keyed by name, including the local member."""
        node = self._started
        return {claim.name: claim.peer for claim in (node.claim, *node.live())}

    @property
    def suspicions_count(self) -> int:
        """The number of times that this node suspected a member of having failed, or learned that another node suspected one."""
        return self._started.suspicions_count

    @property
    def awareness(self) -> int:
        """The local health score, from 0 (healthy) to 7.

        The score is 0 while this node receives the responses that it expects. The higher the score, the longer this node waits before it
        suspects other members of having failed.
        """
        return self._started.awareness.score

    def events(self) -> AsyncIterator[Event]:
        """Returns an async iterator over membership events. It starts with a `PeerJoined` for each of the other live members."""
        node = self._started

        def present() -> Iterator[Event]:  # This runs when the reader subscribes, so no event falls in between.
            yield from (PeerJoined(claim.peer) for claim in node.live())

        return self._events.read(present())

    def retag(self, tags: Mapping[str, str]) -> None:
        """Replaces the tags of this member, and announces the change to the other members.

        Args:
            tags: The new tags, up to 512 bytes in total.

        Raises:
            BadRequest: A tag name or value is not a string, or the tags are too large.
        """
        self._started.retag(_pairs(tags))

    # --- Shared data ---

    def map(self, name: str) -> GossipMap:
        """Returns the replicated map with this name. A new map is empty.

        Args:
            name: The name of the map, up to 1 KiB.
        """
        return GossipMap(name, self._started.store)

    def counter(self, name: str) -> GossipCounter:
        """Returns the replicated counter with this name. A new counter has the value 0.

        Args:
            name: The name of the counter, up to 1 KiB.
        """
        return GossipCounter(name, self._started.store)

    def set(self, name: str) -> GossipSet:
        """Returns the replicated set with this name. A new set is empty.

        Args:
            name: The name of the set, up to 1 KiB.
        """
        return GossipSet(name, self._started.store)

    # --- Life cycle ---

    __exit__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> Gossip:
        """Joins the cluster. Entering the `async with` block a second time restarts the member with an empty member list and no shared
        data.
        """
        if self._timer is not None:
            raise BadRequest("this Gossip is already running; exit its block first, or create another Gossip")
        self._node, self._has_joined, self._has_left = None, asyncio.Event(), asyncio.Event()
        host, port = split_address(self._listen)
        listen = join_address((await hosts_to_listen_on(host))[0], port)
        try:
            address = await self._network.open(listen, self._receive)
            address = self._advertise or address
            if not is_reachable(address):
                raise BadRequest(f"other members cannot reach {address}; set `advertise` to the IP address and port that they should use")
        except BaseException:
            await self._network.close()
            raise
        self._node = GossipNode(
            self.name,
            address,
            rng=self._rng,
            tags=self._tags,
            join=self._join,
            options=self._options,
            group=self._group,
            wall_clock=self._wall_clock_us,
        )
        self._tick()
        try:
            await wait_until_set(self._has_joined, JOIN_S_MAX)
        except BaseException:
            await self._close()
            raise
        if not self._node.has_joined:
            application_logger().warning(
                "the data of the gossip group has not arrived yet; still trying", join=self._join, group=self._group
            )
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Announces the departure to the other members, and closes the sockets."""
        node = self._started
        try:
            node.leave()
            self._apply_effects()
            await wait_until_set(self._has_left, LEAVE_S_MAX)
            if not node.has_left and node.store.digest():
                application_logger().warning("no gossip member has confirmed the last writes, so they may be lost", name=self.name)
        finally:
            await self._close()

    async def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await self._network.close()

    def _wall_clock_us(self) -> int:
        return 1000 * (unix_ms() if isinstance(self._clock, LoopTiming) else self._clock.now_ms())

    @property
    def _view(self) -> int:
        """A hash of the membership that changes when a member joins, leaves or changes its tags. Reading it takes constant time."""
        return self._started.view

    @property
    def _started(self) -> GossipNode:
        if self._node is None:
            raise BadRequest("this Gossip has not been started; use `async with Gossip(...) as gossip`")
        return self._node

    def _tick(self) -> None:
        self._timer = self._clock.call_later(TICK_MS, self._tick)
        now_ms = self._clock.now_ms()
        if self._keyring is not None and now_ms >= self._reload_due_ms:
            self._reload_due_ms = now_ms + RELOAD_MS
            self._keyring.reload()
        self._started.tick(now_ms)
        self._apply_effects()

    def _receive(self, sender: str, data: bytes, is_stream: bool) -> None:
        if self._node is None:
            return  # The packet arrived before the node knew its own address.
        try:
            data = self._keyring.decrypt(data) if self._keyring else data
        except ValueError as error:
            self._on_refused(sender, str(error))
            return
        try:
            packet = decode(data)
        except ValueError as error:
            self.malformed_count += 1
            application_logger().debug("malformed gossip packet", sender=sender, reason=str(error))
            return
        self._node.receive(sender, packet, is_stream=is_stream)
        self._apply_effects()

    def _on_refused(self, sender: str, reason: str) -> None:
        self.refused_count += 1
        if (now_ms := self._clock.now_ms()) >= self._warning_due_ms:
            self._warning_due_ms = now_ms + WARNING_MS
            application_logger().warning("gossip packet refused", sender=sender, reason=reason, count=self.refused_count)

    def _apply_effects(self) -> None:
        effects = self._started.take()
        for event in effects.events:
            log = application_logger().warning if isinstance(event, NameTaken) else application_logger().info
            log(LOG_MESSAGES[type(event)], name=event.peer.name, address=event.peer.address)
            self._events.publish(event)
        for send in effects.sends:
            data = encode(send.packet)
            self._network.send(send.to, self._keyring.encrypt(data) if self._keyring else data, is_stream=send.is_stream)
        if self._started.has_joined:
            self._has_joined.set()
        if self._started.has_left:
            self._has_left.set()


def _check_options(options: GossipOptions) -> None:
    check_instance("options", options, GossipOptions, "a GossipOptions")
    for name, value in asdict(options).items():
        check_number(value, f"options.{name}", minimum=1 if name in ("probe_ms", "gossip_ms", "sync_ms") else 0)


def _check_address(address: str) -> None:
    check_instance("an address", address, str, 'a string such as "10.0.0.7:7946"')
    try:
        split_address(address)
    except ValueError as error:
        raise BadRequest(str(error)) from None


def _pairs(tags: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    check_instance("tags", tags, Mapping, "a mapping such as {'port': '80'}")
    pairs = tuple(tags.items())
    if not all(isinstance(part, str) for pair in pairs for part in pair):
        raise BadRequest(f"tag names and values must be strings, as in {{'port': '80'}}, got {dict(tags)!r:.80}")
    if tags_bytes(pairs) > TAGS_BYTES_MAX:
        raise BadRequest(
            f"`tags` must be at most {TAGS_BYTES_MAX} bytes in total, got {tags_bytes(pairs)}; the tags are sent in every "
            "packet about this member"
        )
    return pairs
