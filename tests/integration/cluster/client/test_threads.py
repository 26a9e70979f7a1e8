"""An asyncio client refuses calls from the event loop of another thread, and remains usable in its own."""

import asyncio

import pytest

from quorate import BadRequest, Client, Lock, Queue, Unavailable
from tests.support.cluster.client.fake import FakeCluster
from tests.support.ports import reserved_address

CALLS = {
    "put": lambda client: client.put("a", "1"),
    "get": lambda client: client.get("a"),
    "lock": lambda client: Lock("a", on=client)(asyncio.sleep)(0),
    "queue": lambda client: Queue("a", on=client).put("job"),
}


@pytest.mark.parametrize("name", CALLS)
async def test_a_call_from_another_running_loop_is_refused(cluster: FakeCluster, name: str) -> None:
    client = await cluster.connected()
    await cluster.finish(CALLS[name](client))
    with pytest.raises(BadRequest, match="another thread"):
        await asyncio.to_thread(asyncio.run, asyncio.wait_for(CALLS[name](client), 30))
    await cluster.finish(CALLS[name](client))


def test_the_client_of_a_group_reconnects_after_its_loop_was_closed() -> None:
    orders = Client(reserved_address(), timeout=0.01).group("orders")
    for _ in range(2):
        with pytest.raises(Unavailable):
            asyncio.run(orders.get("a"))
