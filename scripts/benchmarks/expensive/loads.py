"""Generates expensive requests within the limits of docs/reference/limits.md and docs/guides/etcd.md.

A load is a function that stores the data that it needs, and returns a function that sends the expensive requests. The seed determines the
requests, but not the order in which those of different connections arrive.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from benchmarks.expensive.ports import PORTS, SORT_TARGETS, Port, Request
from quorate.clock import unix_ms
from quorate.cluster.kv_api import commands

# The documented limits. They are not imported, so that lowering a limit in the code makes a load fail.
OPERATIONS_MAX = 512
DEPTH_MAX = 31
KEYS_MAX = 10_000
CHANGES_MAX = LEASES_MAX = 100_000

LARGE_BYTES = 1_400_000
LONG_KEY_BYTES = 3_000
HOUR_S = 3_600
FILLS_IN_FLIGHT = 4

Burst = Callable[[], Awaitable[object]]


@dataclass(frozen=True)
class Scene:
    """What a load works with. `scale` multiplies the numbers of requests and clients, but rarely the size of one request."""

    port: Port
    rng: Random
    scale: float
    root: bytes
    """The prefix of all keys of the load."""

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def key(self, *numbers: int) -> bytes:
        return self.root + b"".join(b"%06d/" % number for number in numbers)

    async def fill(self, folder: int, count: int = KEYS_MAX, *, value_bytes: int = 8, lease: int = 0) -> bytes:
        """Writes `count` keys, and returns their prefix."""
        port, prefix, size = self.port, self.key(folder), min(OPERATIONS_MAX, max(1, LARGE_BYTES // (value_bytes + 100)))
        starts = iter(range(0, count, size))

        async def write() -> None:
            for start in starts:
                keys = [b"%b%06d/" % (prefix, number) for number in range(start, min(count, start + size))]
                await port.send(port.txn([port.put(key, self.rng.randbytes(value_bytes), lease=lease) for key in keys]))

        await asyncio.gather(*(write() for _ in range(FILLS_IN_FLIGHT)))
        return prefix

    async def spread(self, requests: Sequence[Request], client_count: int = 0) -> Burst:
        """Returns a function that sends all requests at once. By default, the seed chooses the number of clients."""
        clients = await self.port.clients(min(len(requests), client_count or self.rng.choice((1, 4, 16))))
        return lambda: asyncio.gather(*(client.burst(requests[index :: len(clients)]) for index, client in enumerate(clients)))

    def selection(self, prefix: bytes, revision: int = 0) -> Request:
        """Returns a range with a random order, filter and limit."""
        choice = self.rng.choice
        only = choice(({}, {"min_mod_revision": 2}, {"max_create_revision": 1 << 40}, {"keys_only": True}))
        order = {"sort_by": choice(SORT_TARGETS), "descending": choice((False, True))}
        return self.port.range(prefix, revision=revision, limit=choice((1, 100, 5_000)), **order, **only)

    async def keep_pace(self, request: Request) -> None:
        """Repeats a request, so that the node has time for the abandoned requests, whose progress cannot be observed."""
        for _ in range(10 + self.scaled(40)):
            await self.port.burst([request])


class Load(NamedTuple):
    prepare: Callable[[Scene], Awaitable[Burst]]
    repeats: bool
    """True if the requests are just as expensive when they are sent again."""
    ports: Sequence[str]
    user: str
    """The user that sends the requests if the node has access control."""


LOADS: dict[str, Load] = {}
BINARY_PORTS = ("native", "grpc")


def load(*, repeats: bool = False, ports: Sequence[str] = tuple(PORTS), user: str = "heavy"):
    def register(prepare):
        LOADS[prepare.__name__.replace("_", "-")] = Load(prepare, repeats, ports, user)
        return prepare

    return register


async def prepare(name: str, port: Port, seed: int, scale: float) -> Burst:
    """Stores the data of a load, and returns the function that sends its requests."""
    root = b"%d.%d/" % (list(LOADS).index(name), list(PORTS.values()).index(type(port)))
    return await LOADS[name].prepare(Scene(port, Random(f"{name} {seed}"), scale, root))


@load()
async def deletions(scene: Scene) -> Burst:
    """Deletes 16 prefixes of 10,000 keys at once. Quorate's client puts the deletions into one batch."""
    prefixes = [await scene.fill(folder) for folder in range(scene.scaled(16))]
    return await scene.spread([scene.port.delete(prefix, previous=scene.rng.random() < 0.25) for prefix in prefixes], 1)


@load(ports=("native",))
async def repeated_deletion(scene: Scene) -> Burst:
    """Deletes the same 10,000 keys 512 times in one transaction. On the etcd port, this would exceed a limit."""
    return await scene.spread([scene.port.txn([scene.port.delete(await scene.fill(0))] * scene.scaled(OPERATIONS_MAX))])


@load(ports=BINARY_PORTS)
async def million_deletion(scene: Scene) -> Burst:
    """Deletes a million keys with one request."""
    return await scene.spread([scene.port.delete(await scene.fill(0, scene.scaled(1_000_000), value_bytes=0))])


@load(repeats=True)
async def ranges(scene: Scene) -> Burst:
    """Reads 10,000 keys 32 times at once: whole, sorted and filtered."""
    prefix = await scene.fill(0, value_bytes=100)
    return await scene.spread([scene.selection(prefix) if index % 4 else scene.port.range(prefix) for index in range(scene.scaled(32))])


@load(repeats=True)
async def past_reads(scene: Scene) -> Burst:
    """Reads keys and ranges as they were 70,000 changes ago, 32 times at once."""
    port, prefix = scene.port, await scene.fill(0)
    revision = await port.revision()
    for _ in range(scene.scaled(7)):
        await scene.fill(0)
    get = port.get(scene.key(0, scene.rng.randrange(KEYS_MAX)), revision)
    reads = [port.range(prefix, revision=revision), scene.selection(prefix, revision), get, port.txn([get, port.put(scene.key(1), b"")])]
    return await scene.spread(reads * scene.scaled(8))


@load(repeats=True)
async def transactions(scene: Scene) -> Burst:
    """Sends 32 transactions of 512 random operations at once, in up to 31 levels. Each can examine 10,000 keys."""
    port, rng, prefix = scene.port, scene.rng, await scene.fill(0)

    def step(index: int) -> Request:
        ten_keys = scene.key(0, rng.randrange(KEYS_MAX))[:-2]
        put = port.put(scene.key(1, index).ljust(rng.choice((0, LONG_KEY_BYTES)), b"k"), b"v", previous=True)
        return rng.choice((put, port.get(scene.key(0, index)), port.delete(scene.key(2, index)), scene.selection(ten_keys)))

    def transaction() -> Request:
        depth = rng.choice((1, 2, DEPTH_MAX))
        nested = port.txn([step(index) for index in range(OPERATIONS_MAX - 4 - depth)], [b"%b00%d" % (prefix, n) for n in range(4)])
        for _ in range(depth - 1):
            nested = port.txn([nested])
        return nested

    return await scene.spread([transaction() for _ in range(scene.scaled(32))])


@load(repeats=True)
async def large_values(scene: Scene) -> Burst:
    """Lets 80 clients each replace a value of 1.4 MB, receive the previous value, and stay connected."""
    await scene.fill(0, 1, value_bytes=LARGE_BYTES)
    put, count = scene.port.put(scene.key(0, 0), scene.rng.randbytes(LARGE_BYTES), previous=True), scene.scaled(80)
    return await scene.spread([put] * count, count)


@load(repeats=True)
async def large_results(scene: Scene) -> Burst:
    """Sends 128 small transactions that each return 1 MB, and four reads of a range of 32 MB."""
    port, prefix = scene.port, await scene.fill(0, scene.scaled(32), value_bytes=1_000_000)
    transaction = port.txn([port.get(scene.key(0, 0)), port.put(scene.key(1), b"")])
    return await scene.spread([transaction] * scene.scaled(128) + [port.range(prefix)] * scene.scaled(4))


@load()
async def full_leases(scene: Scene) -> Burst:
    """Lists the keys of eight leases with 10,000 keys each, and then revokes the leases at once."""
    port = scene.port
    leases = [await port.grant(HOUR_S) for _ in range(scene.scaled(8))]
    for folder, lease in enumerate(leases):
        await scene.fill(folder, lease=lease)

    async def burst() -> None:
        await port.burst(map(port.keys_of, leases * 8))
        await port.burst(map(port.revoke, leases))

    return burst


@load(repeats=True, ports=("native",), user="admin")
async def many_leases(scene: Scene) -> Burst:
    """Lists 100,000 leases 64 times at once. With access control, one user can have half as many."""
    for _ in range(scene.scaled(LEASES_MAX // (2_000 if scene.port.tls() else 1_000))):
        await asyncio.gather(*(scene.port.grant(HOUR_S) for _ in range(999)))
    return await scene.spread([scene.port.leases()] * scene.scaled(64))


@load(repeats=True, ports=("native",))
async def prepared_branches(scene: Scene) -> Burst:
    """Prepares 16 branches that have each read 10,000 keys in 100 ranges and write 412 keys, and then finishes them."""
    port, prefix = scene.port, await scene.fill(0)
    revision = await port.revision()
    read = [(*commands.prefix(b"%b%04d" % (prefix, number)), revision, 100) for number in range(100)]
    writes = [[(scene.key(1, branch, index), b"v", 0) for index in range(OPERATIONS_MAX - len(read))] for branch in range(scene.scaled(16))]

    async def burst() -> None:
        ids, began = [scene.rng.randbytes(8).hex() for _ in writes], unix_ms()
        await port.burst(Request("propose", commands.prepare(id, began, [], read, own)) for id, own in zip(ids, writes))
        await port.burst(Request("propose", commands.finish(id, began, commit=scene.rng.random() < 0.8)) for id in ids)

    return burst


@load(repeats=True, ports=BINARY_PORTS)
async def watchers(scene: Scene) -> Burst:
    """Sends a transaction's eight events to 10,000 watches of 20 clients."""
    port, revision = scene.port, await scene.port.revision()
    receivers = [await client.follow(scene.root, revision + 1, 500) for client in await port.clients(scene.scaled(20))]
    return lambda: asyncio.gather(scene.fill(0, 8), *(port.attempt(receive(8)) for receive in receivers))


@load(ports=BINARY_PORTS)
async def unread_events(scene: Scene) -> Burst:
    """Replaces a value of 1.4 MB that 500 clients watch without reading."""
    port, prefix = scene.port, await scene.fill(0, 1, value_bytes=LARGE_BYTES)
    await port.abandon([port.watch(prefix, await port.revision() + 1)], scene.scaled(500))

    async def burst() -> None:
        await scene.fill(0, 1, value_bytes=LARGE_BYTES)
        await scene.keep_pace(port.get(scene.key(0, 0)))

    return burst


@load(ports=BINARY_PORTS)
async def past_watches(scene: Scene) -> Burst:
    """Starts 1,000 watches of random ranges 50,000 changes ago, and does not read their events."""
    port, rng, revision, count = scene.port, scene.rng, await scene.port.revision(), scene.scaled(CHANGES_MAX // 2)
    prefix = await scene.fill(0, count)
    watches = [port.watch(scene.key(0, rng.randrange(count))[: -rng.randint(1, 5)], revision + 1) for _ in range(100)]

    async def burst() -> None:
        await port.abandon(watches, scene.scaled(10))
        await scene.keep_pace(port.range(prefix, limit=1_000))

    return burst


@load(ports=BINARY_PORTS)
async def unread_responses(scene: Scene) -> Burst:
    """Lets 100 clients each request 1 MB 16 times, in reads and in writes, without reading the responses."""
    port, get = scene.port, scene.port.get(scene.key(0, 0))
    await scene.fill(0, 1, value_bytes=1_000_000)
    requests = scene.rng.sample([get, port.txn([get, port.put(scene.key(1), b"")])] * 8, 16)

    async def burst() -> None:
        await port.abandon(requests, scene.scaled(100))
        await scene.keep_pace(get)

    return burst


@load(ports=BINARY_PORTS)
async def pipelines(scene: Scene) -> Burst:
    """Lets 32 clients each send 1,000 small reads and writes in one piece."""
    port, keys = scene.port, [scene.key(number) for number in range(1_000)]
    requests = [scene.rng.choice((port.get(key), port.put(key, b"v"), port.range(key))) for key in keys]

    async def burst() -> None:
        await port.abandon(requests, scene.scaled(32) - 1)
        await port.burst(requests)

    return burst


@load(repeats=True)
async def connections(scene: Scene) -> Burst:
    """Lets 1,000 clients each write a key and read 100 keys at the same moment."""
    port, prefix, count = scene.port, await scene.fill(0, 100), scene.scaled(1_000)
    return await scene.spread([port.put(scene.key(1, number), b"v") for number in range(count)] + [port.range(prefix)] * count, count)
