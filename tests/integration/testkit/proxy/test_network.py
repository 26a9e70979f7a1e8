"""The proxy between real nodes' peer connections, on loopback."""

import asyncio
import socket
from collections.abc import AsyncIterator
from unittest.mock import Mock

import msgpack
import pytest

from quorate.clock import LoopTiming
from quorate.errors import BadRequest
from quorate.protocols.raft.messages import Append, Heartbeat
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.proxy.fault import Fault
from quorate.testkit.proxy.listener import PortTaken
from quorate.testkit.proxy.network import CLIENT, ProxyNetwork
from tests.integration.testkit.proxy.proxied import World, dial, hello
from tests.support.waiting import until


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = await World().begin()
    yield made
    await made.end()


async def test_nodes_reach_one_another_through_their_own_ports(world: World) -> None:
    world.send("n1", "n2", Heartbeat(3, 0, 1))
    world.send("n2", "n1", Append(3, 0, 0, 0, 1, b"x" * 3_000_000))
    await until(lambda: world.got("n2") and world.got("n1"))

    assert [("n1", Heartbeat(3, 0, 1))] == world.got("n2")
    assert [("n2", Append(3, 0, 0, 0, 1, b"x" * 3_000_000))] == world.got("n1")
    assert {"hello": 1, "welcome": 1, "Heartbeat": 1} == world.proxy.links["n1", "n2"].counts.frames
    assert 6 == len({port.address for pair, port in world.proxy.ports.items() if CLIENT not in pair})


async def test_a_one_way_cut_leaves_the_other_direction_open_whichever_side_connected(world: World) -> None:
    await world.set("n1", "n2", Fault(Rule(cut=True)))
    world.send("n1", "n2", Heartbeat(3, 0, 1))
    world.send("n2", "n1", Heartbeat(3, 0, 2))
    await until(lambda: world.got("n1"))
    await until(lambda: world.proxy.links["n1", "n2"].counts.dropped)
    assert [] == world.got("n2")
    await world.open("n1", "n2")
    world.send("n1", "n2", Heartbeat(3, 0, 3))
    await until(lambda: world.got("n2"))

    assert [("n1", Heartbeat(3, 0, 3))] == world.got("n2")


async def test_a_node_on_another_links_port_is_refused_with_the_reason(world: World) -> None:
    reader, _ = await dial(world.proxy.ports["n1", "n2"].address, hello("n3", "n2"))
    [_, request_id, error, _] = msgpack.unpackb(await reader.read())

    assert 7 == request_id
    assert "BadRequest" == error[0]
    assert "serves only n1>n2, but 'n3' tried to connect to 'n2'" in error[1]
    assert 1 == world.proxy.ports["n1", "n2"].refusals


@pytest.mark.parametrize("first", [(2, "m", ("default", 1, b"")), (0, 1, "hello", ()), 5])
async def test_a_connection_that_does_not_begin_with_hello_is_not_forwarded(world: World, first: object) -> None:
    reader, _ = await dial(world.proxy.ports["n1", "n2"].address, first)
    answer = await reader.read()

    assert b"instead of a hello" in answer


async def test_garbage_ends_its_connection_and_nothing_else(world: World) -> None:
    host, port = world.proxy.ports["n1", "n2"].address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"\xc1" * 100)
    with pytest.raises(ConnectionResetError):
        await reader.read()

    assert world.all_up()


async def test_a_refused_link_is_refused_by_the_kernel_and_its_port_stays_reserved(world: World) -> None:
    port = world.proxy.ports["n1", "n2"]
    await world.set("n1", "n2", Fault(refuse=True))
    host, number = port.address.split(":")
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(host, int(number))
    with socket.socket() as thief, pytest.raises(OSError, match="in use"):
        thief.bind((host, int(number)))
    await world.open("n1", "n2")
    reader, writer = await dial(port.address, hello("n1", "n2"))

    assert (await reader.read(100)).startswith(b"\x94\x01\x07\xc0")
    writer.close()


async def test_reset_connections_are_detected_and_reestablished(world: World) -> None:
    await world.set("n1", "n2", Fault(reset_after_ns=0))
    await until(lambda: "n2" in world.nodes["n1"].lost)
    await world.open("n1", "n2")
    await until(world.all_up)


async def test_a_destination_that_is_down_closes_the_sources_connection(world: World) -> None:
    await world.nodes["n3"].network.close()
    await until(lambda: "n3" in world.nodes["n1"].lost)
    await until(lambda: world.proxy.ports["n1", "n3"].failed_dials)

    assert world.proxy.nodes["n3"].peer in world.proxy.ports["n1", "n3"].last_problem
    assert world.nodes["n1"].is_up("n2")


async def test_a_hello_that_was_lost_in_a_cut_does_not_delay_the_heal(world: World) -> None:
    await world.set("n1", "n2", Fault(Rule(cut=True)))
    reader, writer = await dial(world.proxy.ports["n1", "n2"].address, hello("n1", "n2"))
    await until(lambda: world.proxy.links["n1", "n2"].counts.dropped)
    await world.open("n1", "n2")
    with pytest.raises(ConnectionResetError):
        await reader.read()
    writer.close()


async def test_clients_have_links_of_their_own(world: World) -> None:
    reader, writer = await dial(world.proxy.ports[CLIENT, "n2"].address, (0, 1, "put", ("k", b"v")))
    echoed = await reader.read(100)
    writer.close()

    assert [0, 1, "put", ["k", b"v"]] == msgpack.unpackb(echoed)
    assert {"put": 1} == world.proxy.links[CLIENT, "n2"].counts.frames
    assert 1 == world.proxy.links["n2", CLIENT].counts.delivered


async def test_when_the_proxy_ends_nodes_see_closed_connections(world: World) -> None:
    await world.proxy.stop()
    await until(lambda: all(len(set(node.lost)) == 2 for node in world.nodes.values()))


async def test_a_port_that_another_proxy_has_is_an_error_that_names_it(world: World) -> None:
    taken = world.proxy.ports["n1", "n2"].address
    other = ProxyNetwork(world.proxy.nodes, LoopTiming(), listen={("n1", "n2"): taken})
    with pytest.raises(PortTaken, match=f"cannot listen on {taken} for n1>n2"):
        await other.start()
    await other.stop()


async def test_an_unknown_link_is_reported_with_the_known_links(world: World) -> None:
    with pytest.raises(BadRequest, match="unknown link n1>n9; the links are n1>n2"):
        world.proxy.link(("n1", "n9"))


@pytest.mark.parametrize(("first", "copy_count"), [("serve_relayed", 1), ("status_of", 2)])
async def test_the_frames_of_a_relayed_client_are_not_duplicated_like_those_of_a_peer(world: World, first: str, copy_count: int) -> None:
    received, near, far = bytearray(), Mock(asyncio.Protocol), Mock(asyncio.Protocol)
    far.data_received = received.extend
    world.nodes["n2"].network.serve_tunnel = lambda _: far
    await world.nodes["n1"].network.tunnel_to("n2")(near)
    await world.set("n1", "n2", Fault(Rule(duplicate_ppm=1_000_000)))

    [transport] = near.connection_made.call_args.args
    transport.write(b"".join(map(msgpack.packb, [(0, 1, first, ()), (2, "event", ()), (2, "last", ())])))
    await until(lambda: b"last" in received and received.count(b"event") >= copy_count)
    transport.abort()

    assert copy_count == received.count(b"event")
