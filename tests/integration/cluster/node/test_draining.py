"""The etcd and HTTP ports of a stopping node refuse new connections, and finish the requests that they have accepted."""

import asyncio
import errno
import socket
import sys
from pathlib import Path

import pytest
from hyperframe.frame import DataFrame, GoAwayFrame

from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code
from quorate.cluster.http.server import AdminServer
from quorate.cluster.local.ports import free_ports
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.wire.tcp import split_address
from tests.support.cluster.node.single_node import alone, running
from tests.support.etcd.transports import RawGrpc, RawHttp, framed, open_connection
from tests.support.waiting import PATIENCE_S, until


async def test_requests_that_began_before_the_stop_succeed_and_watches_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("node.ports", "http.server"):
        monkeypatch.setattr(f"quorate.cluster.{module}.GRACE_S", 0)
    monkeypatch.setattr("quorate.cluster.node.node.DRAIN_SERVICES_S", PATIENCE_S)
    etcd = f"127.0.0.1:{free_ports(1, tmp_path)[0]}"
    async with running(alone(tmp_path, services={"etcd": {"listen": etcd}})) as one:
        await until(lambda: "_transactions" in one.node.groups, "the coordinator is hosted")
        http = one.node.ports.http_address
        grpc, gateway, transactions = await RawGrpc.connect(etcd), *[RawHttp(*await open_connection(each)) for each in (etcd, http)]
        for client, path in (gateway, "/v3/kv/put"), (transactions, "/transactions"):
            client.start(path, Expect="100-continue", Content_Type="application/json")
            assert 100 == await client.status()
        grant, watch = grpc.open("LeaseGrant"), grpc.open("Watch")
        await grpc.sync()

        one.node.stop()
        assert Code.UNAVAILABLE == (await grpc.end_of(watch)).status[0]
        assert (0, 2**31 - 1) == (grpc.goaway.error_code, grpc.goaway.last_stream_id)
        for address in (etcd, http):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(split_address(address))

        grpc.send(GoAwayFrame(), DataFrame(grant, framed(pb.LeaseGrantRequest(TTL=5)), flags=["END_STREAM"]))
        assert (0, "") == (await grpc.end_of(grant)).status
        for client, body, status in (gateway, b'{"key": "YQ=="}', 200), (transactions, b"{}", 201):
            client.send_chunk(body)
            client.send_chunk(b"")
            assert (status, "close") == ((await client.response())[0], client.headers["Connection"])
            client.close()
        grpc.close()


async def test_a_single_keep_alive_is_answered_although_open_streams_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.node.ports.GRACE_S", 0)
    monkeypatch.setattr("quorate.cluster.node.node.DRAIN_SERVICES_S", PATIENCE_S)
    may_end = asyncio.Event()
    monkeypatch.setattr("quorate.cluster.etcd.leases.room", lambda _: may_end.wait())
    async with running(alone(tmp_path, services={"etcd": {"listen": "127.0.0.1:0"}})) as one:
        grpc = await RawGrpc.connect(one.node.ports.service_addresses["etcd"])
        single, stream = grpc.open("LeaseKeepAlive"), grpc.open("LeaseKeepAlive")
        grpc.send(DataFrame(single, framed(pb.LeaseKeepAliveRequest(ID=1)), flags=["END_STREAM"]))
        await grpc.sync()

        one.node.stop()
        assert Code.UNAVAILABLE == (await grpc.end_of(stream)).status[0]
        may_end.set()
        assert (0, "") == (await grpc.end_of(single)).status
        grpc.close()


async def test_a_connection_in_the_backlog_of_the_listener_is_served() -> None:
    server = AdminServer(lambda: (True, ""), lambda: (True, ""), tuple)
    await server.listen("127.0.0.1:0")
    with socket.create_connection(split_address(server.address), PATIENCE_S) as queued:
        queued.sendall(b"GET /health HTTP/1.1\r\n\r\n")
        await server.stop_accepting()

        assert b"200 OK" in await asyncio.to_thread(queued.recv, 1_000)
    await server.drain()


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")
async def test_a_connection_that_arrives_after_the_last_accept_is_refused_and_not_reset(monkeypatch: pytest.MonkeyPatch) -> None:
    server = AdminServer(lambda: (True, ""), lambda: (True, ""), tuple)
    await server.listen("127.0.0.1:0")

    def connect_and_close(sockets: list[socket.socket]) -> list:
        late.connect_ex(split_address(server.address))
        sockets[0].close()
        return []

    monkeypatch.setattr("quorate.cluster.security.tls.node.close_after_backlog", connect_and_close)
    with socket.socket() as late:
        late.setblocking(False)
        await server.stop_accepting()

        assert errno.ECONNREFUSED == await until(lambda: late.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    await server.drain()


async def test_requests_wait_while_a_restarted_node_loads_its_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = f"127.0.0.1:{free_ports(1, tmp_path)[0]}"
    async with running(config := alone(tmp_path, services={"etcd": {"listen": etcd}})) as one:
        await until(lambda: "_transactions" in one.node.groups, "the coordinator is hosted")
    may_load = asyncio.get_running_loop().create_future()
    monkeypatch.setattr("quorate.cluster.node.node.RESTART_S", PATIENCE_S)
    monkeypatch.setattr("quorate.cluster.node.node.install_restored", lambda *_: may_load)
    node = Node(config, Environment(on_hosting=lambda: None))
    life = asyncio.create_task(node.run())
    await until(lambda: node.ports.service_addresses, "the node listens")
    grpc, http = await RawGrpc.connect(etcd), RawHttp(*await open_connection(node.ports.http_address))
    try:
        http.start("/transactions", {}, Expect="100-continue", Content_Type="application/json")
        assert 100 == await http.status()
        put = grpc.start("Put", pb.PutRequest(key=b"a"))
        await grpc.sync()
        may_load.set_result(False)

        assert ((0, ""), 201) == ((await grpc.end_of(put)).status, await http.status())
    finally:
        grpc.close()
        http.close()
        node.stop()
        await life


async def test_a_connection_that_was_accepted_just_before_the_ports_closed_is_not_kept(tmp_path: Path, monkeypatch) -> None:
    loop, factories = asyncio.get_running_loop(), []
    create_server = loop.create_server
    monkeypatch.setattr(loop, "create_server", lambda make, *at, **options: factories.append(make) or create_server(make, *at, **options))
    async with running(alone(tmp_path, services={"etcd": {"listen": "127.0.0.1:0"}})):
        assert 4 == len(factories)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        for make_protocol in factories:
            with socket.create_connection(listener.getsockname()):
                transport, _ = await loop.connect_accepted_socket(make_protocol, listener.accept()[0])
                assert transport.is_closing()


async def test_a_node_that_fails_while_it_opens_its_ports_closes_the_open_ones(tmp_path: Path) -> None:
    config = alone(tmp_path)
    with socket.create_server(split_address(config.client.listen)), pytest.raises(ExceptionGroup):
        await Node(config, Environment(on_hosting=lambda: None, is_first_start=True)).run()

    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(split_address(config.peer.listen)).close()
