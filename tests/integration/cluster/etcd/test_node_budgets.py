"""Both transports of the etcd port wait for the memory that they share with the node's other clients."""

import asyncio

import pytest

from quorate.cluster.etcd.messages import pb
from quorate.cluster.wire import budgets
from quorate.cluster.wire.budgets import Account, Budget
from tests.support.etcd.transports import serving
from tests.support.waiting import until


def fill(budget: Budget) -> Account:
    account = Account(budget, None, print)
    account.take(budget.room_bytes)
    return account


@pytest.mark.parametrize("is_json", [False, True])
async def test_a_stream_has_no_room_until_the_client_that_holds_the_memory_is_disconnected(is_json: bool, monkeypatch) -> None:
    monkeypatch.setattr(budgets, "PROGRESS_S", 0.01)
    async with serving() as served:
        served.budgets.unsent.room_bytes, has_room = 100_000, asyncio.Event()
        for _ in range(2):
            (await served.http()).start("/v3/watch") if is_json else (await served.grpc(window_bytes=0)).open("Watch")
        stalled, waiting = await served.next_call(), await served.next_call()
        stalled.send(pb.WatchResponse(events=[{"kv": {"value": bytes(2_000_000)}}]), is_large=True)
        assert not waiting.has_room

        waiting.when_room(has_room.set)
        await until(has_room.is_set)
        assert (False, True) == (stalled.is_open, waiting.is_open)


async def test_large_requests_wait_for_memory() -> None:
    async with serving() as served:
        other, grpc, http = fill(served.budgets.uploads), await served.grpc(), await served.http()
        calls = asyncio.gather(grpc.call("Put", pb.PutRequest(value=bytes(200_000))), http.call("/v3/kv/put", {"value": "A" * 200_000}))
        await until(lambda: len(served.budgets.uploads.waiters) == 2)
        other.close()
        stream, (http_status, _) = await calls

        assert (0, 200) == (stream.status[0], http_status)
