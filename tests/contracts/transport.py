"""The contract of every Transport, real or simulated. Subclass TransportContract and provide a `world` fixture.

A transport is best-effort and one-way, and never blocks. When its bounded queue is full, it drops and counts the newest message.
"""

from typing import Protocol

from quorate.protocols.core import Message, NodeId, Transport, message


@message(65101)
class Numbered(Message):
    """Stands for an engine's message in the contract."""

    number: int


class TransportWorld(Protocol):
    """A sender, two peers, "near" and "far", and a healthy network that keeps order between them."""

    transport: Transport
    queue_max: int
    """How many messages wait for one peer before the newest is dropped. A test's world makes it small."""

    @property
    def dropped(self) -> int:
        """How many messages the transport says it dropped."""

    def hold(self, peer: NodeId) -> None:
        """Stops delivery to this peer, as if its connection were full or not yet established."""

    async def release(self, peer: NodeId) -> None:
        """End a hold and let everything that waits arrive."""

    async def arrived(self, peer: NodeId) -> list[Message]:
        """Delivers all sent messages and returns everything that this peer has received, in order."""


class TransportContract:
    """The tests that every Transport must pass. `send` is not a coroutine, so a transport that waited for a peer inside it
    would hang here."""

    async def test_messages_arrive_on_a_healthy_network(self, world: TransportWorld) -> None:
        world.transport.send("near", Numbered(1))

        assert [Numbered(1)] == await world.arrived("near")

    async def test_each_peer_gets_its_own_messages_only(self, world: TransportWorld) -> None:
        world.transport.send("near", Numbered(1))
        world.transport.send("far", Numbered(2))

        assert [Numbered(1)] == await world.arrived("near")
        assert [Numbered(2)] == await world.arrived("far")

    async def test_queued_messages_arrive_once_the_peer_is_reachable(self, world: TransportWorld) -> None:
        world.hold("near")
        world.transport.send("near", Numbered(1))
        await world.release("near")

        assert [Numbered(1)] == await world.arrived("near")

    async def test_a_full_queue_drops_the_newest_and_counts_it(self, world: TransportWorld) -> None:
        world.hold("near")
        for number in range(10 * world.queue_max):
            world.transport.send("near", Numbered(number))
        dropped = world.dropped
        await world.release("near")
        arrived = await world.arrived("near")

        assert 0 < dropped < 10 * world.queue_max
        assert 10 * world.queue_max == dropped + len(arrived)
        assert [Numbered(number) for number in range(len(arrived))] == arrived

    async def test_a_full_queue_to_one_peer_does_not_block_other_peers(self, world: TransportWorld) -> None:
        world.hold("near")
        for number in range(2 * world.queue_max):
            world.transport.send("near", Numbered(number))
        world.transport.send("far", Numbered(7))

        assert [Numbered(7)] == await world.arrived("far")

    async def test_after_a_full_queue_has_drained_messages_pass_again(self, world: TransportWorld) -> None:
        world.hold("near")
        for number in range(2 * world.queue_max):
            world.transport.send("near", Numbered(number))
        await world.release("near")
        before, dropped = len(await world.arrived("near")), world.dropped
        world.transport.send("near", Numbered(99))

        assert [Numbered(99)] == (await world.arrived("near"))[before:]
        assert dropped == world.dropped

    async def test_sending_to_an_unknown_peer_is_not_an_error(self, world: TransportWorld) -> None:
        world.transport.send("stranger", Numbered(1))
        world.transport.send("near", Numbered(2))

        assert [Numbered(2)] == await world.arrived("near")
