"""A client that was copied by fork() refuses in the child, and keeps working in the parent."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from quorate.cluster.client import Client
from tests.support.cluster.client.fake import FakeCluster
from tests.support.forks import in_child
from tests.support.ports import reserved_address
from tests.support.waiting import doubling, until

KEYS = 50


@pytest.fixture
def served() -> Iterator[FakeCluster]:
    """A cluster in a thread with an event loop of its own: it does not see that the test's loop is copied."""
    loop = asyncio.new_event_loop()
    serving = threading.Thread(target=loop.run_forever)
    serving.start()
    cluster = FakeCluster("n1")
    asyncio.run_coroutine_threadsafe(cluster.__aenter__(), loop).result()
    yield cluster
    asyncio.run_coroutine_threadsafe(cluster.__aexit__(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    serving.join()
    loop.close()


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


async def write_all(client: Client, values: list[str]) -> None:
    await asyncio.gather(*(client.put(f"k{number}", value) for number, value in enumerate(values)))


async def read_all(client: Client) -> list[str | None]:
    items = await asyncio.gather(*(client.get(f"k{number}") for number in range(KEYS)))
    return [item and item.text for item in items]


async def refusals(client: Client) -> list[str]:
    asked = (client.get("k1"), client.put("k1", "lost"), client.status("n1"), anext(client.watch("k1")), client.lease(ttl=1)._grant())
    return [f"{type(answer).__name__}: {answer}" for answer in await asyncio.gather(*asked, return_exceptions=True)]


def test_parent_and_child_continue_on_the_same_loop_without_misrouted_replies(served: FakeCluster, loop: asyncio.AbstractEventLoop) -> None:
    client = loop.run_until_complete(Client(served.endpoints).start())
    values = [str(number) for number in range(KEYS)]
    loop.run_until_complete(write_all(client, values))
    reading = loop.create_task(read_all(client))
    loop.run_until_complete(until(lambda: client._network.open_connections()[0].in_flight))  # their answers come after the fork

    reported = in_child(lambda: loop.run_until_complete(refusals(client)))

    assert isinstance(reported, list)
    assert [True] * 5 == ["reconnect in the child" in refusal for refusal in reported], reported
    assert values == loop.run_until_complete(reading)
    assert values == loop.run_until_complete(read_all(client))
    loop.run_until_complete(client.close())


async def test_a_child_can_close_its_copy_in_a_loop_of_its_own_and_open_a_new_one(cluster: FakeCluster) -> None:
    client = await cluster.connected()

    async def close_and_begin() -> str:
        await client.close()
        async with Client(reserved_address(), timeout=0.01) as own:
            return type(own).__name__

    assert "Client" == in_child(lambda: asyncio.run(close_and_begin()))


async def test_a_client_not_started_before_the_fork_can_start_after_it(cluster: FakeCluster) -> None:
    client = Client(reserved_address())

    for timeout_s in doubling(0.05, "the child's connection is refused"):
        name, text = in_child(lambda timeout_s=timeout_s: asyncio.run(client.start(timeout=timeout_s)))  # type: ignore[misc]
        assert "Unavailable" == name
        if "connection refused" in text:
            break


async def test_a_lease_counts_as_lost_only_in_the_child(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    async with client.lease(ttl=10) as lease:
        assert True is in_child(lease.lost.is_set)
        assert not lease.lost.is_set()
