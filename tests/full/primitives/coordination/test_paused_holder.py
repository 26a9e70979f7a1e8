"""A holder that is paused at any point does not affect its successor, on a real cluster, Redis, ZooKeeper and SQL servers.

A resource that has seen a larger token refuses its late writes, and its block is cancelled and raises LockLost. Its late renewals and
releases do not affect the next holder.
"""

import asyncio
import os
import secrets
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate import Lock, connect
from quorate.cluster.local import LocalCluster
from quorate.primitives.backends.keys.backend import backend_of
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server, mariadb, mysql, mysql8, postgresql
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.paths import ROOT
from tests.support.paused_holders import IN_BLOCK, IN_RELEASE, backend_at
from tests.support.pgbouncer import pgbouncer
from tests.support.primitives.sql_backends import sampled, sql_server, sql_url
from tests.support.waiting import PATIENCE_S, until

__all__ = ["mariadb", "mysql", "mysql8", "pgbouncer", "postgresql", "redis_server", "sql_server", "sql_url", "zookeeper_server"]


ASKING, NEVER = 1, 1_000_000
"""The first turn of the request for the lock, and a turn that no holder reaches."""
SOME = (IN_BLOCK, ASKING, 4, 14, 18)
ALL = (IN_BLOCK, IN_RELEASE, *range(ASKING, 60), NEVER)
"""The named turns give one holder in each phase, however many turns the phases take on this machine."""
HOLDER_COUNT_MAX = 13
"""More processes that start at once would starve each other on a busy machine, until their locks expire without a pause."""
WAITS, WORKS, LEAVES, ENDED, EXPIRED = "waits", "works", "leaves", "ended", "expired"
EVERY_PHASE = {WAITS, WORKS, LEAVES, ENDED}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[LocalCluster]:
    """A single-node cluster, which starts quickly; it becomes ready while the other servers start."""
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster") as cluster:
        yield cluster


class Event(NamedTuple):
    """An event that a holder reported."""

    name: str
    token: int


class FencedCell:
    """Refuses a write whose token is smaller than one that it has seen."""

    def __init__(self) -> None:
        self.highest = 0

    def takes(self, token: int) -> bool:
        self.highest = max(self.highest, token)
        return token == self.highest


Events = dict[int, list[Event]]


@asynccontextmanager
async def holders(kind: str, address: str, name: str, turns: tuple[int, ...]) -> AsyncIterator[asyncio.subprocess.Process]:
    words = ("-m", "tests.support.paused_holders", kind, address, name, *map(str, turns))
    process = await asyncio.create_subprocess_exec(sys.executable, *words, stdin=PIPE, stdout=PIPE, cwd=ROOT, start_new_session=True)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def read_events(process: asyncio.subprocess.Process, turns: tuple[int, ...]) -> Events:
    """Returns the events until all holders are paused or have exited."""
    assert process.stdout is not None
    found: Events = {turn: [] for turn in turns}
    while words := (await process.stdout.readline()).split():
        found[int(words[0])].append(Event(words[1].decode(), int(words[2])))
    return found


async def pause(kind: str, address: str, turns: tuple[int, ...], meanwhile: Callable[[], Awaitable[None]] | None = None) -> set[str]:
    """Pauses a holder in each of these turns, lets another acquire, and resumes the first. Returns what the holders were doing.

    `meanwhile` runs between the two grants.
    """
    name = f"paused/{secrets.token_hex(4)}"  # locks left by a failed test do not block other tests
    async with backend_at(kind, address) as on, holders(kind, address, name, turns) as process:
        before = await read_events(process, turns)
        if meanwhile is not None:
            await meanwhile()
        grants = await asyncio.gather(*(Lock(f"{name}/{turn}", on=on, ttl=30).acquire() for turn in turns))
        assert process.stdin is not None
        process.stdin.write(b"\n")
        after = await read_events(process, turns)

        phases = set()
        for turn, grant in zip(turns, grants, strict=True):
            phases.add(phase := judge(before[turn], after[turn], grant.token))
            inside = await backend_of(on).contenders("lock", f"{name}/{turn}")
            assert [grant.token] == [contender.token for contender in inside], (turn, phase)
        await asyncio.gather(*(grant.release() for grant in grants))
        return phases


async def pause_in(
    phases: set[str], kind: str, address: str, turns: tuple[int, ...], meanwhile: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Repeats `pause` until holders were stopped in all these phases. On a busy machine a lock can expire before its holder is stopped."""
    seen: set[str] = set()

    async def has_seen_all() -> bool:
        for start in range(0, len(turns), HOLDER_COUNT_MAX):
            seen.update(await pause(kind, address, turns[start : start + HOLDER_COUNT_MAX], meanwhile))
        return phases <= seen

    await until(has_seen_all, f"holders on {kind} are stopped in the phases {sorted(phases)}", patience_s=3 * PATIENCE_S)


def judge(before: list[Event], after: list[Event], next_token: int) -> str:
    """Checks how the holder behaved after resuming, and returns what it was doing when it was paused."""
    cell = FencedCell()
    assert all(cell.takes(event.token) for event in before if event.name == "writes")
    assert all(event.token < next_token for event in before)
    assert cell.takes(next_token)
    assert not any(cell.takes(event.token) for event in after if event.name == "writes")
    match [event.name for event in before], [event.name for event in after]:
        case ["stopped"], ["Busy" | "LockLost"]:
            return WAITS
        case ["entered", "stopped"], ["cancelled", "writes", "LockLost"]:
            return WORKS
        case ["entered", "writes", "stopped"], ["released"]:
            return LEAVES
        case ["entered", "writes", "released"] | ["Busy"], []:
            return ENDED
        case [*_, "LockLost"], []:
            return EXPIRED
        case ["entered", "cancelled", "writes", "stopped"], ["LockLost"]:
            return EXPIRED
    raise AssertionError(f"{before}, and then {after}")


async def test_a_paused_holder_does_not_affect_its_successor(node: LocalCluster, redis_server: Server, zookeeper_server: Server) -> None:
    await asyncio.to_thread(node.wait_ready)
    backends = {"cluster": node.endpoints, "redis": redis_server.url(), "zookeeper": zookeeper_server.url()}
    await asyncio.gather(*(pause_in({WAITS, WORKS}, kind, address, SOME) for kind, address in backends.items()))


async def test_a_holder_paused_in_any_turn_is_harmless_on_a_cluster(cluster: LocalCluster) -> None:
    await pause_in(EVERY_PHASE, "cluster", cluster.endpoints, ALL)


async def test_a_paused_holder_is_harmless_across_snapshots_failover_and_restarts(cluster: LocalCluster) -> None:
    async def trouble() -> None:
        async with connect(cluster.endpoints) as client:
            for name in cluster.names:
                await client.snapshot(name)
        leader = cluster.wait_leader()
        cluster.kill(leader)
        await asyncio.to_thread(cluster.wait_leader)
        cluster.start(leader)
        await asyncio.to_thread(cluster.wait_ready)
        cluster.kill()
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)

    await pause_in({WAITS, WORKS}, "cluster", cluster.endpoints, SOME, trouble)


async def test_a_holder_paused_in_any_turn_is_harmless_on_redis(redis_server: Server) -> None:
    await pause_in(EVERY_PHASE, "redis", redis_server.url(), ALL)


async def test_a_holder_paused_in_any_turn_is_harmless_on_zookeeper(zookeeper_server: Server) -> None:
    await pause_in(EVERY_PHASE, "zookeeper", zookeeper_server.url(), ALL)


@pytest.mark.parametrize("sql_server", sampled("postgresql-psycopg", "mariadb-asyncmy", without="sqlite"), indirect=True)
async def test_a_holder_paused_in_any_turn_is_harmless_on_a_sql_server(sql_url: str) -> None:
    """SQLite is left out, because a process that is paused while it writes keeps the whole file locked."""
    await pause_in(EVERY_PHASE, "sql", sql_url, ALL)
