"""A client and its locks can be declared with no event loop, and then be used by one event loop after another."""

import asyncio

import pytest

from quorate import BadRequest, Here, Lock, connect, embedded
from tests.support.cluster.runtime.single_node import alone, running


async def take_turns(lock: Lock) -> list[int]:
    async def turn() -> int:
        async with lock as grant:
            await asyncio.sleep(0)
            return grant.token

    return await asyncio.gather(*(turn() for _ in range(3)))


def test_a_declared_client_connects_on_first_use_and_reopens_in_another_loop(tmp_path):
    config = alone(tmp_path)
    client = connect(config.client_address)
    group, lock = client.group("_transactions"), Lock("job", on=client)

    async def without_starting() -> list[int]:
        async with running(config):
            tokens = await take_turns(lock)
            await client.close()
        with pytest.raises(BadRequest, match="await client"):
            await lock.acquire()
        return tokens

    async def as_a_lifespan() -> list[int]:
        async with running(config), client as started:
            assert started is client is await client
            assert await group.members()
            return await take_turns(lock)

    tokens = asyncio.run(without_starting()) + asyncio.run(as_a_lifespan())
    assert tokens == sorted(set(tokens))


def test_a_declared_embedded_node_starts_once_for_each_lifespan(tmp_path):
    client = embedded(tmp_path)
    lock = Lock("job", on=client)

    async def lifespan() -> list[int]:
        async with await client:
            await client.start()
            return await take_turns(lock)

    tokens = asyncio.run(lifespan()) + asyncio.run(lifespan())
    assert tokens == sorted(set(tokens))


def test_the_in_memory_backend_serves_one_loop_after_another():
    lock = Lock("job", on=Here())
    tokens = asyncio.run(take_turns(lock)) + asyncio.run(take_turns(lock))

    assert tokens == sorted(set(tokens))
