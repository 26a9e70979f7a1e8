"""A client and its locks can be declared with no event loop, and then be used by one event loop after another."""

import asyncio
import gc

import pytest

from quorate import BadRequest, InMemoryBackend, Lock, Queue, SqlBackend, connect, embedded
from tests.support.cluster.node.single_node import alone, running
from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.forks import in_child
from tests.support.pgbouncer import pgbouncer
from tests.support.primitives.jobs import take_all
from tests.support.primitives.sql_backends import on, sql_server, sql_url
from tests.support.waiting import PATIENCE_S

__all__ = ["mariadb", "mysql", "mysql8", "pgbouncer", "postgresql", "sql_server", "sql_url"]


async def take_turns(lock: Lock) -> list[int]:
    async def turn() -> int:
        async with lock as grant:
            await asyncio.sleep(0)
            return grant.token

    return await asyncio.gather(*(turn() for _ in range(3)))


@pytest.mark.full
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


@pytest.mark.full
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_client_that_is_never_closed_serves_one_loop_after_another(tmp_path):
    client = connect((config := alone(tmp_path)).client_address)
    lock = Lock("job", on=client)

    async def use() -> None:
        await client.put("x", "1")
        await take_turns(lock)

    async def last() -> None:
        async with client:
            await take_turns(lock)

    async def serve() -> None:
        async with running(config):
            for work in (use(), take_turns(lock), client.members(), client.get("x"), use(), last()):
                await asyncio.to_thread(asyncio.run, work)

    asyncio.run(serve())
    gc.collect()


def test_the_tasks_of_forked_workers_have_distinct_identities():
    memory = InMemoryBackend()

    assert in_child(lambda: memory.id) != in_child(lambda: memory.id)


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
    lock = Lock("job", on=InMemoryBackend())
    tokens = asyncio.run(take_turns(lock)) + asyncio.run(take_turns(lock))

    assert tokens == sorted(set(tokens))


@on("sqlite")
def test_a_sql_backend_that_is_never_closed_serves_one_loop_after_another_and_a_forked_child(sql_url):
    lock = Lock("declared", on=SqlBackend(sql_url))
    tokens = asyncio.run(take_turns(lock)) + asyncio.run(take_turns(lock))
    tokens += in_child(lambda: asyncio.run(take_turns(lock))) + asyncio.run(take_turns(lock))

    assert tokens == sorted(set(tokens))


@on()
def test_a_lock_in_a_database_expires_after_the_loop_of_its_holder_has_ended(sql_url):
    backend = SqlBackend(sql_url)
    abandoned = asyncio.run(Lock("abandoned", on=backend, ttl=1).acquire())

    assert abandoned.hold.token < asyncio.run(take_turns(Lock("abandoned", on=backend, timeout=PATIENCE_S)))[0]


def test_a_lock_in_memory_expires_after_the_loop_of_its_holder_has_ended():
    lock = Lock("job", on=InMemoryBackend(), timeout=10)
    abandoned = asyncio.run(lock.acquire())

    assert abandoned.hold.token < asyncio.run(take_turns(lock))[0]


async def test_a_forked_child_does_not_inherit_a_put_or_a_session_in_progress():
    memory = InMemoryBackend()
    queue, lock = Queue("mail", on=memory), Lock("job", on=memory)

    async def in_own_loop() -> list[str]:
        async with asyncio.timeout(10):
            await queue.put("child")
            return [value.decode() for value, _ in await take_all(queue)]

    under_way = asyncio.gather(queue.put("parent"), lock.acquire())
    await asyncio.sleep(0)

    assert ["child"] == in_child(lambda: asyncio.run(in_own_loop()))
    await under_way
