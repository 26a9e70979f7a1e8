"""The internal gRPC client against a real etcd. Its errors say whether a request can have taken effect."""

import asyncio
from contextlib import closing

import pytest

from quorate.cluster.etcd import status
from quorate.cluster.etcd.client import STREAM_WINDOW_BYTES, EtcdClient, NoResponse, NotSent, ResponseTooLarge
from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.wire.tcp import split_address
from tests.support.etcd.sources import Filler, etcd, shared_etcd
from tests.support.ports import reserved_port
from tests.support.relay import Lost, relay
from tests.support.waiting import PATIENCE_S

__all__ = ["etcd", "shared_etcd"]


async def values(client: EtcdClient, key: bytes) -> list[bytes]:
    return [item.value for item in (await client.call("Range", pb.RangeRequest(key=key), timeout_s=PATIENCE_S)).kvs]


@pytest.mark.full
async def test_messages_larger_than_the_flow_control_windows_travel_in_both_directions(etcd: Filler) -> None:
    value = bytes(range(256)) * (STREAM_WINDOW_BYTES // 200)
    with closing(etcd.client()) as client:
        await client.call("Put", pb.PutRequest(key=b"large", value=value), timeout_s=PATIENCE_S)

        assert [[value], []] == await asyncio.gather(values(client, b"large"), values(client, b"absent"))


async def test_a_response_over_the_limit_is_refused_and_the_connection_stays_usable(etcd: Filler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.etcd.client.RESPONSE_BYTES_MAX", 1_000)
    etcd.put({b"large": bytes(100_000), b"small": b"1"})
    with closing(etcd.client()) as client:
        with pytest.raises(ResponseTooLarge):
            await values(client, b"large")

        assert [b"1"] == await values(client, b"small")


async def test_the_status_of_the_server_is_a_plain_error_and_a_login_that_is_not_needed_does_no_harm(etcd: Filler) -> None:
    with closing(EtcdClient(*split_address(etcd.address), user="ada", password="secret")) as client, pytest.raises(RpcError) as raised:
        await client.call("Put", pb.PutRequest(), timeout_s=PATIENCE_S)

    assert (RpcError, status.EMPTY_KEY) == (type(raised.value), (raised.value.code, raised.value.message))


async def test_a_request_to_a_server_that_is_down_was_not_sent() -> None:
    with pytest.raises(NotSent, match="connection refused"):
        await values(EtcdClient("127.0.0.1", reserved_port()), b"key")


async def test_a_write_whose_response_is_lost_has_an_unknown_outcome_and_is_not_repeated(etcd: Filler) -> None:
    async with relay(split_address(etcd.address)[1]) as between:
        with closing(EtcdClient("127.0.0.1", between.port)) as client:
            await values(client, b"key")
            between.lose(Lost.REQUEST, "first value")
            with pytest.raises(NoResponse):
                await client.call("Put", pb.PutRequest(key=b"key", value=b"first value"), timeout_s=PATIENCE_S)

            assert [] == await values(client, b"key")


async def test_a_silent_connection_is_replaced_after_a_timeout_and_a_request_before_the_handshake_was_not_sent(etcd: Filler) -> None:
    async with relay(split_address(etcd.address)[1]) as between:
        with closing(EtcdClient("127.0.0.1", between.port)) as client:
            await values(client, b"key")
            with between.stalled(new=True):
                errors = []
                for _ in range(3):  # A ping that was already in flight can make the connection survive the first timeout.
                    with pytest.raises(RpcError) as raised:
                        await client.call("Range", pb.RangeRequest(key=b"key"), timeout_s=0.02)
                    errors.append((type(raised.value), raised.value.code))

    assert [(NoResponse, Code.DEADLINE_EXCEEDED), (NotSent, Code.DEADLINE_EXCEEDED)] == errors[::2]


async def test_a_stream_delivers_responses_until_the_client_closes(etcd: Filler) -> None:
    client = etcd.client()
    async with client.stream("Watch", timeout_s=PATIENCE_S) as stream:
        await stream.send(pb.WatchRequest(create_request={"key": b"key"}))
        assert (await stream.receive()).created
        revision = etcd.put({b"key": b"1"})
        assert [revision] == [event.kv.mod_revision for event in (await stream.receive()).events]
        client.close()

        with pytest.raises(NoResponse):
            await stream.receive()
