"""Lock backends that reach their servers through a relay, so that a test can cut the connection."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager

import pytest
from redis.asyncio import Redis

from quorate import RedisPlace, ZooKeeperPlace, connect
from quorate.primitives.places.keys import place_of
from quorate.primitives.places.place import Place
from tests.support.databases import Server
from tests.support.relay import Relay, relay
from tests.support.waiting import PATIENCE_S


class RelayedWorld:
    """Each place reaches its servers through relays of its own."""

    def __init__(self, entered: AsyncExitStack) -> None:
        self.entered = entered
        self.relays: dict[Place, list[Relay]] = {}

    async def relay(self, *ports: int) -> list[Relay]:
        return [await self.entered.enter_async_context(relay(port)) for port in ports]

    @contextmanager
    def cut_off(self, place: Place) -> Iterator[None]:
        with ExitStack() as still:
            for each in self.relays[place]:
                still.enter_context(each.standing_still(new=True))
            yield


@pytest.fixture
async def entered() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as entered:
        yield entered


class ClusterWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, addresses: list[str]) -> None:
        super().__init__(entered)
        self.addresses = addresses

    async def place(self) -> Place:
        relays = await self.relay(*(int(address.rpartition(":")[2]) for address in self.addresses))
        endpoints = [f"127.0.0.1:{each.port}" for each in relays]
        place = place_of(await self.entered.enter_async_context(connect(endpoints, only_given=True, timeout=PATIENCE_S)))
        self.relays[place] = relays
        return place


class RedisWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, server: Server) -> None:
        super().__init__(entered)
        self.server = server

    async def place(self) -> Place:
        [through] = await self.relay(self.server.port)
        place = RedisPlace(await self.entered.enter_async_context(Redis(port=through.port)))
        self.relays[place] = [through]
        return place


class ZooKeeperWorld(RelayedWorld):
    def __init__(self, entered: AsyncExitStack, server: Server) -> None:
        super().__init__(entered)
        self.server = server

    async def place(self) -> Place:
        [through] = await self.relay(self.server.port)
        place = await self.entered.enter_async_context(ZooKeeperPlace(f"127.0.0.1:{through.port}"))
        self.relays[place] = [through]
        return place
