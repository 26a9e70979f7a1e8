"""Members of an encrypted gossip in virtual time, on a network in memory that loses, delays, repeats and changes packets.

Keys and salts decide nothing but the bytes of a packet, so a run depends on the seed alone."""

import asyncio
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from pytest import MonkeyPatch

from quorate.primitives.gossip import gossip
from quorate.primitives.gossip.gossip import Gossip
from quorate.primitives.gossip.keyring import MARK, Keyring
from quorate.testkit.engine_simulator.world.schedule import Schedule
from quorate.testkit.node_simulator.cluster import SimulatedTiming
from quorate.testkit.node_simulator.loop import SimulatedLoop
from tests.support.cluster.safeguards.campaign import Violation
from tests.support.primitives.gossip.members import FAST, key_file

SECRET = "a value that only members read"
LOSS = 0.05
DELAY_S_MAX = 0.02
STEP_S = 2
"""The time for all members to reload their keys."""
SPREAD_S_MAX = 30
LATE_MS = 301_000
"""Longer than the five minutes for which a packet is accepted."""


def only_members_read_and_are_heard(seed: int) -> None:
    """Three members share a value. Then others try to join: without a key, with another one, and with the old one after a change."""
    rng = Random(f"{seed}/gossip")
    loop = SimulatedLoop(Schedule(Random(f"{seed}/schedule")))
    with TemporaryDirectory() as folder, MonkeyPatch.context() as patch:
        world = _World(loop, rng, Path(folder))
        patch.setattr(gossip, "Keyring", partial(Keyring, unix_ms=lambda: world.timing.now_ms() + world.ahead_ms))
        try:
            loop.run_until_complete(world.run())
        finally:
            loop.close()
    assert [] == loop.problems


class _World:
    def __init__(self, loop: SimulatedLoop, rng: Random, folder: Path) -> None:
        self.rng, self.timing, self._folder = rng, SimulatedTiming(loop), folder
        self.ahead_ms = 0
        """The offset of the wall clock on all machines."""
        self.receivers: dict[str, Callable[[str, bytes, bool], None]] = {}
        self.delivered: list[tuple[str, str, bytes, bool]] = []
        self.lost: list[tuple[str, str, bytes, bool]] = []
        self._started: dict[str, Gossip] = {}
        """Keyed by address."""
        self._heard: set[str] = set()
        """The addresses from which a packet was accepted."""

    async def run(self) -> None:
        old, new, foreign = (b64encode(self.rng.randbytes(32)).decode() for _ in range(3))
        ours = key_file(self._folder / "ours", old)
        members = [await self._start(f"member-{number}", ours) for number in range(3)]
        await self._share(members, "first")
        await self._wait(lambda: self.lost, "a packet is lost")
        if any(SECRET.encode() in data or b"member-" in data for _, _, data, _ in self.delivered):
            raise Violation("readable packet")

        self._check_refused("repeated", *self.rng.choice(self.delivered))
        sender, to, data, is_stream = self.rng.choice(self.lost)
        for at in range(len(MARK), len(data)):
            self._check_refused("changed", sender, to, data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], is_stream)
        self.ahead_ms = LATE_MS
        self._check_refused("old", sender, to, data, is_stream)

        await self._check_stays_out("no key", None)
        await self._check_stays_out("another key", key_file(self._folder / "foreign", foreign))
        for keys in ((old, new), (new, old), (new,)):
            key_file(ours, *keys)
            await asyncio.sleep(STEP_S)
        await self._check_stays_out("the old key", key_file(self._folder / "old", old))
        await self._share(members, "second")

    def deliver(self, sender: str, to: str, data: bytes, is_stream: bool) -> bool:
        """Delivers a packet and returns whether the receiver accepted it."""
        before = self._started[to].refused_count
        self.receivers[to](sender, data, is_stream)
        self.delivered.append((sender, to, data, is_stream))
        if is_taken := self._started[to].refused_count == before:
            self._heard.add(sender)
        return is_taken

    async def _start(self, name: str, keys: Path | None) -> Gossip:
        listen, join = f"127.0.0.1:{len(self.receivers) + 1}", list(self.receivers)[:3]
        rng = Random(self.rng.getrandbits(64))
        started = Gossip(name, listen=listen, join=join, key_file=keys, options=FAST, clock=self.timing, rng=rng, network=_Network(self))
        self._started[listen] = started
        return await started.__aenter__()

    async def _share(self, members: list[Gossip], key: str) -> None:
        self.rng.choice(members).map("shared")[key] = SECRET
        await self._wait(lambda: all(key in member.map("shared") for member in members), "all members have the value")

    async def _wait(self, condition: Callable[[], object], what: str) -> None:
        for _ in range(SPREAD_S_MAX):
            await asyncio.sleep(1)
            if condition():
                return
        raise Violation(f"no progress: waited until {what}")

    def _check_refused(self, kind: str, sender: str, to: str, data: bytes, is_stream: bool) -> None:
        if self.deliver(sender, to, data, is_stream):
            raise Violation(f"{kind} packet accepted: by {self._started[to].name}")

    async def _check_stays_out(self, name: str, keys: Path | None) -> None:
        other = await self._start(name, keys)
        await self._wait(lambda: any(sender == other.address for sender, *_ in self.delivered), f"a packet with {name} arrives")
        if other.address in self._heard:
            raise Violation(f"accepted with {name}")


class _Network:
    """The network of one member. No socket is opened."""

    def __init__(self, world: _World) -> None:
        self._world, self._address = world, ""

    async def open(self, address, receive):
        self._address, self._world.receivers[address] = address, receive
        return address

    def send(self, to, data, *, is_stream):
        packet, rng = (self._address, to, data, is_stream), self._world.rng
        if rng.random() < LOSS:
            self._world.lost.append(packet)
        else:
            asyncio.get_running_loop().call_later(rng.uniform(0, DELAY_S_MAX), self._world.deliver, *packet)

    async def close(self):
        pass
