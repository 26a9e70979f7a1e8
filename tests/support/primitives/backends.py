"""Lock backends that reach their servers through a relay, so that a test can cut the connection."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager

import pytest
from redis.asyncio import Redis

from quorate import RedisPlace, ZooKeeperPlace
from quorate.primitives.places.place import Place
from tests.support.databases import Server
from tests.support.relay import Relay, relay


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
