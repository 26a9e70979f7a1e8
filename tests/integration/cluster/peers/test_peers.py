"""Connections between nodes, on loopback: the contract of a Transport, admission, and reconnection."""

import asyncio
import gc
import zlib
from collections.abc import AsyncIterator

import msgpack
import pytest

from quorate.cluster.peers.dialing import PeerOutbound, say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.heartbeats import pack_message
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.peers.inbound import READ_BYTES_MAX
from quorate.cluster.peers.peers import GroupTransport
from quorate.cluster.replica.snapshot_transfers import Chunk
from quorate.cluster.wire.codec import encode
from quorate.errors import BadRequest
from quorate.protocols.core import Configuration, Member, Message, NodeId
from quorate.protocols.raft.messages import TimeoutNow
from tests.contracts.transport import TransportContract
from tests.integration.cluster.peers.peer_nodes import GROUP, Node, dialled, hello
from tests.support.waiting import until

QUEUE_BYTES, QUEUE_MESSAGES = 4_000, 200
"""200 small messages are more than 4,000 bytes on the wire."""


class LoopbackWorld:
    """The real transport of "here", linked to "near" and "far"."""

    queue_max = QUEUE_MESSAGES

    def __init__(self, here: Node, peers: dict[NodeId, Node]) -> None:
        self.here, self.peers = here, peers
        self.transport = here.transport

    @property
    def dropped(self) -> int:
        return sum(link.dropped_count for link in self.here.network.links.values())

    def hold(self, peer: NodeId) -> None:
        for connection in self.peers[peer].network.inbound:
            assert connection._transport is not None
            connection._transport.pause_reading()

    async def release(self, peer: NodeId) -> None:
        for connection in self.peers[peer].network.inbound:
            assert connection._transport is not None
            connection._transport.resume_reading()

    async def arrived(self, peer: NodeId) -> list[Message]:
        # Messages keep their order, so the arrival of a final marker proves that all have arrived.
        stream = self.here.network.links[peer]._stream
        assert stream is not None
        await until(lambda: stream.unsent_size == 0)
        last, got = TimeoutNow(1), self.peers[peer].got
        self.transport.send(peer, last)
        await until(lambda: last in got)
        got.remove(last)
        return list(got)


class TestLoopbackTransport(TransportContract):
    @pytest.fixture
    async def world(self) -> AsyncIterator[LoopbackWorld]:
        peers = {"near": await Node("near").listen(), "far": await Node("far").listen()}
        here = Node("here", link_queue_max=QUEUE_BYTES)
        here.network.connect({name: peer.address for name, peer in peers.items()})
        await until(lambda: all(here.is_up(name) for name in peers))
        yield LoopbackWorld(here, peers)
        for node in (here, *peers.values()):
            await node.network.close()


@pytest.fixture
async def nodes() -> AsyncIterator[dict[NodeId, Node]]:
    """Two listening nodes that do not know each other yet."""
    made = {name: await Node(name).listen() for name in ("n1", "n2")}
    yield made
    for node in made.values():
        await node.network.close()


def carried(message: Message, *, crc: int | None = None) -> list[object]:
    payload = encode(message)
    return [2, "m", [GROUP, zlib.crc32(payload) if crc is None else crc, payload]]


async def test_a_message_with_a_wrong_checksum_closes_its_connection_and_is_counted(nodes: dict[NodeId, Node]) -> None:
    node = nodes["n1"]
    reader, _ = await dialled(node, hello("n9", node), carried(TimeoutNow(1)), carried(TimeoutNow(2), crc=1), carried(TimeoutNow(3)))
    await reader.read()

    assert [TimeoutNow(1)] == node.got
    assert 1 == node.network.corrupt_count


@pytest.mark.parametrize(
    "frame",
    [
        carried(TimeoutNow(1)),
        [0, 0, "hello", []],
        [0, 0, "hello", [PROTOCOL_VERSION]],
        [0, 0, "propose", ["default", b""]],
        {"a": 1},
        None,
    ],
)
async def test_a_peer_that_does_not_start_with_hello_is_ignored(nodes: dict[NodeId, Node], frame: object) -> None:
    node = nodes["n1"]
    reader, _ = await dialled(node, frame)
    await reader.read()
    await until(lambda: not node.network.inbound)

    assert [] == node.got


async def test_a_peer_of_another_version_gets_both_versions_regardless_of_the_rest_of_its_hello(nodes: dict[NodeId, Node]) -> None:
    node = nodes["n1"]
    reader, _ = await dialled(node, [0, 0, "hello", [99, "and", {"more": "fields"}]])
    answer = str(msgpack.unpackb(await reader.read()))

    assert "protocol 99" in answer and f"speaks 10 to {PROTOCOL_VERSION}" in answer, answer


async def test_a_peer_of_a_release_before_the_oldest_supported_one_learns_the_way_forward(nodes: dict[NodeId, Node]) -> None:
    reader, _ = await dialled(nodes["n1"], [0, 0, "hello", [9]])

    assert "runs a release before 0.6.0; upgrade to 0.6.0 first" in str(msgpack.unpackb(await reader.read()))


async def test_a_connection_that_sends_nothing_is_closed(nodes: dict[NodeId, Node]) -> None:
    """Otherwise a few thousand such connections would use up the node's file descriptors."""
    node = nodes["n1"]
    reader, _ = await dialled(node)
    await until(lambda: node.network.inbound)
    for connection in list(node.network.inbound):
        connection._on_hello_timeout()

    assert b"" == await reader.read()


async def test_a_peer_that_listens_only_later_is_reached_and_one_that_restarts_too(nodes: dict[NodeId, Node]) -> None:
    one, two = nodes["n1"], nodes["n2"]
    address = two.address
    await two.network.close()
    one.network.connect({"n2": address})
    one.transport.send("n2", TimeoutNow(1))
    again = nodes["n2"] = await Node("n2").listen(address)
    await until(lambda: one.is_up("n2"))
    one.transport.send("n2", TimeoutNow(2))
    await until(lambda: again.got)
    await again.network.close()
    await until(lambda: one.lost)
    third = nodes["n2"] = await Node("n2").listen(address)
    await until(lambda: one.is_up("n2"))

    assert [TimeoutNow(2)] == again.got
    assert ["n2"] == one.lost
    assert [] == third.lost


async def test_the_loss_of_a_peer_is_reported_again_after_its_last_messages(nodes: dict[NodeId, Node]) -> None:
    """Late messages make a dead leader appear alive. Without a second report, its successor would wait a whole election timeout."""
    one = nodes["n1"]
    one.network.connect({"n2": nodes["n2"].address})
    _, last_words = await dialled(one, hello("n2", one))
    await until(lambda: one.is_up("n2"))
    await nodes["n2"].network.close()
    await until(lambda: one.lost)
    last_words.write(msgpack.packb(carried(TimeoutNow(1))))
    await until(lambda: one.got)

    assert ["n2"] == one.lost

    last_words.close()
    await until(lambda: not one.network.inbound)

    assert ["n2", "n2"] == one.lost


async def test_an_unresolvable_address_does_not_terminate_the_link(nodes: dict[NodeId, Node]) -> None:
    """Such a member may already be in the log. Everything must keep working once it gets a valid address or is removed."""
    one = nodes["n1"]
    one.network.connect({"n2": "nowhere", "n3": f"{'x' * 80}.example:1"})
    links = dict(one.network.links)
    await until(lambda: all(link.refusal for link in links.values()))

    assert not any(link.task.done() for link in links.values())

    one.network.connect({"n2": nodes["n2"].address})
    await until(lambda: one.is_up("n2"))


@pytest.mark.full
async def test_a_connection_that_ends_before_the_welcome_leaves_nothing_for_the_garbage_collector(nodes: dict[NodeId, Node]) -> None:
    """A node rarely collects garbage, and dials a dead peer twice a second. Behind a proxy, each attempt used to leak 80 KB."""
    near = nodes["n1"]
    closing = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    gc.collect()
    gc.disable()
    try:
        earlier = [each for each in gc.get_objects() if type(each) is PeerOutbound]
        with pytest.raises(ConnectionResetError):
            await say_hello(near.identity, "n2", f"127.0.0.1:{closing.sockets[0].getsockname()[1]}")
        left = [each for each in gc.get_objects() if type(each) is PeerOutbound and each not in earlier]
    finally:
        gc.enable()
        closing.close()

    assert [] == left


async def test_an_unknown_peer_is_answered_while_any_of_its_connections_is_open(nodes: dict[NodeId, Node]) -> None:
    """1. A leader that we do not know dials us: we dial it back, to answer its appends.
    2. The link fails silently; the leader dials again, and only then the old connection ends.
    """
    one, two = nodes["n1"], nodes["n2"]
    _, old = await dialled(one, hello("n2", one, address=two.address))
    await until(lambda: one.is_up("n2") and two.is_up("n1"))
    two.network.links.pop("n1").task.cancel()
    await until(lambda: len(one.network.inbound) == 1)
    _, young = await dialled(one, hello("n2", one, address=two.address))
    await until(lambda: len([each for each in one.network.inbound if each.hello is not None]) == 2)
    old.close()
    await until(lambda: len(one.network.inbound) == 1)

    assert one.is_up("n2")

    young.close()
    await until(lambda: not one.network.inbound)

    assert "n2" not in one.network.links


async def test_a_replaced_disk_is_disconnected_by_the_new_configuration_and_the_new_disk_is_accepted(nodes: dict[NodeId, Node]) -> None:
    one, two = nodes["n1"], nodes["n2"]
    one.configuration = two.configuration = Configuration((Member("n1", 1, "disk-n1"), Member("n2", 2, "disk-n2")), 1)
    one.network.connect({"n2": two.address})
    two.network.connect({"n1": one.address})
    await until(lambda: one.is_up("n2") and two.is_up("n1"))
    one.configuration = Configuration((Member("n1", 1, "disk-n1"), Member("n2", 2, "another")), 2)
    one.network.configuration_changed()
    await until(lambda: two.network.links["n1"].refusal)

    assert "quorate member replace n2" in two.network.links["n1"].refusal

    two.identity.storage = "another"
    two.network.links["n1"].dial_now()
    await until(lambda: two.is_up("n1"))

    assert "" == two.network.links["n1"].refusal


async def test_nodes_that_began_with_different_members_do_not_become_one_cluster(nodes: dict[NodeId, Node]) -> None:
    one, two = nodes["n1"], nodes["n2"]
    one.identity.bootstrap = Configuration((Member("n1", 1, "disk-n1"), Member("n2", 2, "disk-n2"))).encode()
    two.identity.bootstrap = Configuration((Member("n2", 2, "disk-n2"), Member("n3", 3, "disk-n3"))).encode()
    one.network.connect({"n2": two.address})
    await until(lambda: one.network.links["n2"].refusal)

    assert "n2, n3" in one.network.links["n2"].refusal
    assert not one.is_up("n2")


def test_a_node_that_joined_later_has_no_initial_configuration_to_compare() -> None:
    identity = PeerIdentity("demo", "n1", "disk-1", 1, "h:1", Configuration, engine="raft")
    identity.check_bootstrap("n2", Configuration((Member("n2", 2),)).encode())
    identity.bootstrap = Configuration((Member("n1", 1),)).encode()
    identity.check_bootstrap("n2", b"")
    identity.check_bootstrap("n2", Configuration((Member("n1", 1, peer_address="elsewhere:1"),)).encode())
    with pytest.raises(BadRequest, match="different members"):
        identity.check_bootstrap("n2", Configuration((Member("n1", 7),)).encode())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", b"\x91\xcd\xff\xfe", b"\x91\x0c", b"\x92\x0c\xa1x", b"\x93\x0c\x01\x01", b"\x80", b"\x92\x0c\xff\xff"]
)
async def test_a_malformed_message_closes_its_connection_and_reaches_no_core(nodes: dict[NodeId, Node], payload: bytes) -> None:
    """The checksum is valid, so the sender must use another protocol."""
    node = nodes["n1"]
    reader, _ = await dialled(node, hello("n9", node), [2, "m", [GROUP, zlib.crc32(payload), payload]], carried(TimeoutNow(3)))
    await reader.read()

    assert TimeoutNow(3) not in node.got


async def test_an_unknown_disk_is_ignored_until_its_group_knows_it(nodes: dict[NodeId, Node]) -> None:
    node = nodes["n1"]
    known = Configuration((Member("n2", 2, "a lost disk"),), index=5)
    node.identity._groups = lambda: {"orders": known}
    nodes["n2"].network.connect({"n1": node.address})
    await until(lambda: nodes["n2"].is_up("n1"))
    orders = GroupTransport(nodes["n2"].network, "orders")
    orders.send("n1", TimeoutNow(1))
    nodes["n2"].transport.send("n1", TimeoutNow(2))
    await until(lambda: TimeoutNow(2) in node.got)

    assert [TimeoutNow(2)] == node.got
    assert 1 == node.network.unrecognized_count

    known = Configuration()
    node.network.on_groups_loaded()
    await until(lambda: not node.network.inbound or not any(connection.unrecognized_in for connection in node.network.inbound))
    known = Configuration((Member("n2", 2, "a lost disk"),), index=5)
    node.network.on_groups_loaded()
    orders.send("n1", TimeoutNow(4))
    nodes["n2"].transport.send("n1", TimeoutNow(5))
    await until(lambda: TimeoutNow(5) in node.got)
    assert [TimeoutNow(2), TimeoutNow(5)] == node.got, "peers that connected early are checked once the groups exist"

    node.network.group_changed("orders", Configuration((Member("n2", 4, "disk-n2"),), index=6))
    orders.send("n1", TimeoutNow(3))
    await until(lambda: TimeoutNow(3) in node.got)


async def test_the_listed_address_is_tried_where_another_node_has_the_recorded_one(nodes: dict[NodeId, Node]) -> None:
    one, two = nodes["n1"], nodes["n2"]
    one.network.set_listed({"n2": two.address})
    one.network.connect({"n2": one.address})
    await until(lambda: one.is_up("n2"))

    assert two.address == one.network.links["n2"].address


@pytest.mark.full
async def test_a_connection_that_ends_before_anybody_awaits_its_welcome_logs_nothing() -> None:
    """This happens when the dial is cancelled just after the connection was made."""
    logged: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
    stream = PeerOutbound(Node("n1").identity, "n2", None)
    stream.connection_lost(None)
    assert stream.welcomed.done()
    del stream
    gc.collect()

    assert [] == logged


async def test_a_connection_that_has_delivered_much_data_waits_for_the_next_iteration() -> None:
    node = await Node("here").listen()
    _, writer = await dialled(node, hello("there", node))
    await until(node.network.hellos)
    [connection] = node.network.inbound
    connection.data_received(pack_message(GROUP, Chunk("id", 0, bytes(READ_BYTES_MAX))))
    was_reading = connection.transport.is_reading()
    await until(connection.transport.is_reading)
    writer.close()
    await node.network.close()

    assert (1, False) == (len(node.got), was_reading)
