"""Members that know each other, and what they share, without a cluster.

    async with Gossip("web-1", listen="10.0.0.7:7946", join=["10.0.0.5:7946"], tags={"zone": "a"}) as gossip:
        gossip.map("flags")["dark"] = "on"
        gossip.counter("signups").add(1)
        async for event in gossip.events():
            match event:
                case Joined(peer): ring.add(peer.name)
                case Left(peer) | Died(peer): ring.remove(peer.name)

All decisions are those of protocols/gossip; here are its clock and its sockets.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from os import PathLike
from random import Random
from types import TracebackType

from quorate.clock import Cancellable, LoopTiming, Timing
from quorate.cluster.wire.tcp import hosts_to_listen_on, join_address, split_address
from quorate.errors import BadRequest
from quorate.logs import program_logger
from quorate.primitives.events import Events
from quorate.primitives.gossip.collections import GossipCounter, GossipMap, GossipSet
from quorate.primitives.gossip.format import decode, encode, is_reachable, tags_bytes
from quorate.primitives.gossip.keyring import Keyring
from quorate.primitives.gossip.sockets import Network, Sockets
from quorate.protocols.gossip import TICK_MS, Event, GossipNode, GossipOptions, NameTaken, Peer, PeerChanged, PeerDied, PeerJoined, PeerLeft
from quorate.protocols.gossip.messages import NAME_BYTES_MAX, TAGS_BYTES_MAX

LEAVE_S_MAX = 2.0
"""Of real time, in which the others are told. Whoever does not hear it takes this node for dead some seconds later."""
RELOAD_MS = 1_000
"""How often the file of keys is read."""
WARNING_MS = 60_000
"""Between two lines in the log about refused packets: anybody can send them."""
WORDS = {
    PeerJoined: "member joined",
    PeerLeft: "member left",
    PeerDied: "member died",
    PeerChanged: "member changed",
    NameTaken: "name is taken",
}
"""For the log."""


class Gossip:
    """One member, while the block runs.

    `name`: no other member has it; a process that is started again takes it over. `listen`: an address for UDP and TCP; port 0 takes a free
    one. `join`: addresses of others; one that answers is enough, and they may start later. `tags`: what others should know, 512 bytes in
    all. `advertise`: where the others reach it, if that is not `listen`. `key_file`: keys that encrypt and authenticate all packets, one
    a line; it is read again every second.
    """

    def __init__(
        self,
        name: str,
        *,
        listen: str,
        join: Sequence[str] = (),
        tags: Mapping[str, str] | None = None,
        advertise: str = "",
        key_file: str | PathLike[str] | None = None,
        options: GossipOptions | None = None,
        clock: Timing | None = None,
        rng: Random | None = None,
        network: Network | None = None,
    ) -> None:
        if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
            raise BadRequest(f"a member's name has 1 to {NAME_BYTES_MAX} bytes, not {name!r}")
        self.name = name
        self.malformed_count = 0
        """Packets that were none, and were dropped."""
        self.refused_count = 0
        """Packets that did not have one of the keys, or were replays."""
        self._keyring = None if key_file is None else Keyring(key_file)
        self._reload_due_ms = self._warning_due_ms = 0
        self._listen, self._advertise = listen, advertise
        self._join = [join] if isinstance(join, str) else list(join)
        for address in (listen, *self._join, *([advertise] if advertise else [])):
            _check_address(address)
        self._tags = _pairs(tags or {})
        self._options = options
        self._clock: Timing = clock or LoopTiming()
        self._rng = rng or Random()
        self._network: Network = network or Sockets()
        self._events: Events[Event] = Events()
        self._node: GossipNode | None = None
        self._timer: Cancellable | None = None
        self._has_left = asyncio.Event()

    def __repr__(self) -> str:
        if self._node is None:
            return f"<Gossip {self.name}, not started>"
        suspects = sum(peer.is_suspect for peer in self.members.values())
        return f"<Gossip {self.name} at {self.address}, {len(self.members)} members{f', {suspects} suspect' if suspects else ''}>"

    # --- who is there ---

    @property
    def address(self) -> str:
        """Where the others reach it."""
        return self._started.claim.address

    @property
    def members(self) -> Mapping[str, Peer]:
        """Who is there, this node too, by name."""
        node = self._started
        return {claim.name: claim.peer for claim in (node.claim, *node.live())}

    @property
    def suspicions_count(self) -> int:
        """How often this node suspected a member, or heard that another did."""
        return self._started.suspicions_count

    @property
    def awareness(self) -> int:
        """0 while this node gets the answers that it should. Up to 7, it waits that much longer before it suspects others."""
        return self._started.awareness.score

    def events(self) -> AsyncIterator[Event]:
        """Joined for each other member that is there, and then whatever changes."""
        return self._events.read([PeerJoined(claim.peer) for claim in self._started.live()])

    def retag(self, tags: Mapping[str, str]) -> None:
        """Have these tags from now on; the others are told."""
        self._started.retag(_pairs(tags))

    # --- what they share ---

    def map(self, name: str) -> GossipMap:
        return GossipMap(name, self._started.store)

    def counter(self, name: str) -> GossipCounter:
        return GossipCounter(name, self._started.store)

    def set(self, name: str) -> GossipSet:
        return GossipSet(name, self._started.store)

    # --- how it runs ---

    async def __aenter__(self) -> "Gossip":
        """Joins the others. Entering again after the block has ended is a restart, which begins with no members and no shared data."""
        if self._timer is not None:
            raise BadRequest("a Gossip is entered once at a time: leave its block first, or make another one")
        self._node, self._has_left = None, asyncio.Event()
        host, port = split_address(self._listen)
        listen = join_address((await hosts_to_listen_on(host))[0], port)
        try:
            address = await self._network.open(listen, self._receive)
            address = self._advertise or address
            if not is_reachable(address):
                raise BadRequest(f"nobody can reach {address}: say with advertise= which IP address and port the others take")
        except BaseException:
            await self._network.close()
            raise
        if self._keyring is None and not ip_address(split_address(address)[0]).is_loopback:
            program_logger().warning("gossip is open to whoever reaches its port", address=address, remedy="give all members a key_file")
        self._node = GossipNode(self.name, address, rng=self._rng, tags=self._tags, join=self._join, options=self._options)
        self._tick()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """The others are told that it leaves."""
        node = self._started
        try:
            node.leave()
            self._carry_out()
            with suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_S_MAX):
                    await self._has_left.wait()
        finally:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            await self._network.close()

    @property
    def _view(self) -> int:
        """A hash that changes when a member joins, leaves or changes its tags. Unlike `members`, it takes constant time."""
        return self._started.view

    @property
    def _started(self) -> GossipNode:
        if self._node is None:
            raise BadRequest("begin with `async with Gossip(...) as gossip`")
        return self._node

    def _tick(self) -> None:
        self._timer = self._clock.call_later(TICK_MS, self._tick)
        now_ms = self._clock.now_ms()
        if self._keyring is not None and now_ms >= self._reload_due_ms:
            self._reload_due_ms = now_ms + RELOAD_MS
            self._keyring.reload()
        self._started.tick(now_ms)
        self._carry_out()

    def _receive(self, sender: str, data: bytes, is_stream: bool) -> None:
        if self._node is None:
            return  # it arrived before the node knew its own address
        try:
            data = self._keyring.decrypt(data) if self._keyring else data
        except ValueError as error:
            self._on_refused(sender, str(error))
            return
        try:
            packet = decode(data)
        except ValueError as error:
            self.malformed_count += 1
            program_logger().debug("malformed gossip", sender=sender, reason=str(error))
            return
        self._node.receive(sender, packet, is_stream=is_stream)
        self._carry_out()

    def _on_refused(self, sender: str, reason: str) -> None:
        self.refused_count += 1
        if (now_ms := self._clock.now_ms()) >= self._warning_due_ms:
            self._warning_due_ms = now_ms + WARNING_MS
            program_logger().warning("gossip packet refused", sender=sender, reason=reason, count=self.refused_count)

    def _carry_out(self) -> None:
        effects = self._started.take()
        for event in effects.events:
            log = program_logger().warning if isinstance(event, NameTaken) else program_logger().info
            log(WORDS[type(event)], name=event.peer.name, address=event.peer.address)
            self._events.tell(event)
        for send in effects.sends:
            data = encode(send.packet)
            self._network.send(send.to, self._keyring.encrypt(data) if self._keyring else data, is_stream=send.is_stream)
        if self._started.has_left:
            self._has_left.set()


def _check_address(address: str) -> None:
    try:
        split_address(address)
    except ValueError as error:
        raise BadRequest(str(error)) from None


def _pairs(tags: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    pairs = tuple(tags.items())
    if not all(isinstance(part, str) for pair in pairs for part in pair):
        raise BadRequest(f"names and values of tags are text, as in {{'port': '80'}}, not {dict(tags)!r:.80}")
    if tags_bytes(pairs) > TAGS_BYTES_MAX:
        raise BadRequest(f"the tags of one member take up to {TAGS_BYTES_MAX} bytes in all, since every packet about it carries them")
    return pairs
