"""Lock backends that reach their servers through a relay, so that a test can cut the connection."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager

import pytest
from redis.asyncio import Redis, RedisCluster

from quorate import RedisBackend, ZooKeeperBackend, connect
from quorate.primitives.backends.interface import Backend
from quorate.primitives.backends.keys.backend import backend_of
from tests.support.databases import Server
from tests.support.primitives.costs import Cost
from tests.support.relay import Relay, relay
from tests.support.waiting import PATIENCE_S, until


class RelayedWorld:
    """Each backend reaches its servers through relays of its own."""

    def __init__(self, entered: AsyncExitStack) -> None:
        self.entered = entered
        self.relays: dict[Backend, list[Relay]] = {}

    async def relay(self, *ports: int) -> list[Relay]:
        return [await self.entered.enter_async_context(relay(port)) for port in ports]

    @contextmanager
    def cut_off(self, backend: Backend) -> Iterator[None]:
        with ExitStack() as still:
            for each in self.relays[backend]:
                still.enter_context(each.stalled(new=True))
            yield


@pytest.fixture
async def entered() -> AsyncIterator[AsyncExitStack]:
    """Request this fixture after the fixture of a server, so that the clients close while the server still runs."""
    async with AsyncExitStack() as entered:
        yield entered


class ClusterWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, addresses: list[str]) -> None:
        super().__init__(entered)
        self.addresses = addresses

    async def backend(self) -> Backend:
        relays = await self.relay(*(int(address.rpartition(":")[2]) for address in self.addresses))
        endpoints = [f"127.0.0.1:{each.port}" for each in relays]
        backend = backend_of(await self.entered.enter_async_context(connect(endpoints, only_given=True, timeout=PATIENCE_S)))
        self.relays[backend] = relays
        return backend


class ServerWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, server: Server) -> None:
        super().__init__(entered)
        self.server = server

    @property
    def byte_count(self) -> int:
        return sum(each.byte_count for relays in self.relays.values() for each in relays)


class RedisWorld(ServerWorld):
    async def backend(self, **options: object) -> Backend:
        [through] = await self.relay(self.server.port)
        redis = await self.entered.enter_async_context(Redis(port=through.port, **options))
        backend = await self.entered.enter_async_context(RedisBackend(redis))
        self.relays[backend] = [through]
        return backend

    async def cost(self) -> Cost:
        """Needs a server of its own. The requests include the commands inside scripts, and the entries are the tokens."""
        async with Redis(port=self.server.port) as operator:
            calls = {name.removeprefix("cmdstat_"): stats["calls"] for name, stats in (await operator.info("commandstats")).items()}
        request_count = sum(count for name, count in calls.items() if not name.startswith(("info", "hello", "client")))
        return Cost(request_count, self.byte_count, calls.get("incr", 0))


class RedisClusterWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, servers: list[Server]) -> None:
        super().__init__(entered)
        self.ports = [server.port for server in servers]

    async def backend(self, **options: object) -> Backend:
        relays = await self.relay(*self.ports)
        through = {port: each.port for port, each in zip(self.ports, relays)}
        redis = RedisCluster("127.0.0.1", relays[0].port, address_remap=lambda address: (address[0], through[address[1]]), **options)
        backend = await self.entered.enter_async_context(RedisBackend(redis))
        self.relays[backend] = relays
        return backend


class ZooKeeperWorld(ServerWorld):
    _question_count = 0

    async def backend(self, **options: object) -> Backend:
        [through] = await self.relay(self.server.port)
        backend = await self.entered.enter_async_context(ZooKeeperBackend(f"127.0.0.1:{through.port}", **options))
        self.relays[backend] = [through]
        return backend

    async def status(self) -> dict[str, str]:
        """The answer to `srvr`, which the server counts as a packet and as a connection."""
        self._question_count += 1
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server.port)
        writer.write(b"srvr")
        lines = (await reader.read()).decode().splitlines()
        writer.close()
        return dict(line.split(": ", 1) for line in lines)

    async def cost(self) -> Cost:
        """Needs a server of its own. The entries are the transactions in its log."""
        answer_counts: list[int] = []

        async def is_quiet() -> bool:
            """Waiters make a few more requests after they have joined, which must not count toward the next measurement."""
            sessions = [session for backend in self.relays for session in backend._pool.sessions]
            answer_counts.append(sum(session.response_count for session in sessions))
            return answer_counts[-3:] == answer_counts[-1:] * 3 and not any(session._in_flight for session in sessions)

        await until(is_quiet, "all requests have been answered")
        status = await self.status()
        return Cost(int(status["Received"]) - self._question_count, self.byte_count, int(status["Zxid"], 16))
