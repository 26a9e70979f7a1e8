"""Transfers snapshots between peers in chunks that the receiver requests.

The snapshot data never passes through a protocol core. Transfers are resumable: the receiver requests each chunk by its offset, repeats the
request if the chunk is lost, and continues where it left off if the same snapshot is offered again.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass

from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.errors import StorageError
from quorate.cluster.storage.snapshots import SnapshotReceiver, SnapshotStore
from quorate.logs import logger
from quorate.protocols.core import Message, NodeId, Snapshot, Transport, message

CHUNK_BYTES = 256 << 10
"""The size of a snapshot chunk.

A chunk is small enough not to delay the heartbeats queued behind it, and large enough to make the cost of a round trip negligible.
"""
PULL_RETRY_MS = 500
"""The time after which a chunk is considered lost and is requested again."""
STALL_TIMEOUT_MS = 10_000
"""The time without progress after which a transfer is abandoned. The engine can then start a new transfer."""
SENDER_TIMEOUT_MS = 2_000
"""The time without progress after which the receiver considers the sender to be down.

The receiver then accepts an offer from another sender, even if the offered snapshot is not newer.
"""


@message(900)
class Offer(Message):
    """Offers a snapshot to the receiver."""

    snapshot: Snapshot


@message(901)
class Pull(Message):
    """Requests the chunk at this offset from the sender."""

    id: str
    offset: int


@message(902)
class Chunk(Message):
    """Carries one chunk of a snapshot to the receiver."""

    id: str
    offset: int
    data: bytes


@message(903)
class Taken(Message):
    """Reports the outcome of a transfer to the sender. `ok` is True if the snapshot was verified and stored durably, and False if it is
    unusable.
    """

    id: str
    ok: bool


@dataclass(slots=True)
class _Outgoing:
    snapshot: Snapshot
    progress_ms: int
    offered_ms: int


@dataclass(slots=True)
class _Incoming:
    sender: NodeId
    snapshot: Snapshot
    receiver: SnapshotReceiver
    progress_ms: int
    requested_ms: int
    finishing: bool = False


class SnapshotTransfers:
    """Sends and receives the snapshots of one replica.

    `start` runs a coroutine in the node's task group. `newest` returns the newest durable snapshot on this node.
    """

    def __init__(
        self,
        store: SnapshotStore,
        transport: Transport,
        start: Callable[[Coroutine[object, object, None]], object],
        newest: Callable[[], Snapshot | None],
    ) -> None:
        self._store = store
        self._transport = transport
        self._start = start
        self._newest = newest
        self._replica: Replica
        self._log = logger()
        self._now_ms = 0
        self._outgoing: dict[NodeId, _Outgoing] = {}
        self._incoming: _Incoming | None = None
        self._received_id = ""
        """The id of the last snapshot that was received completely."""

    def attach(self, replica: Replica) -> None:
        self._replica = replica
        self._log = self._log.bind(group=replica.group)

    @property
    def is_receiving(self) -> bool:
        return self._incoming is not None

    def forget_received(self) -> None:
        """Forgets which snapshot was received last, so that the same snapshot is transferred again if it is offered again.

        This is called after a rollback has discarded the history that the snapshot belongs to.
        """
        self._received_id = ""

    def send(self, to: NodeId, snapshot: Snapshot) -> None:
        self._outgoing[to] = _Outgoing(snapshot, self._now_ms, self._now_ms)
        self._transport.send(to, Offer(snapshot))

    def receive(self, sender: NodeId, message: Message) -> bool:
        """Handles the message and returns True if it is part of a snapshot transfer. Returns False for any other message."""
        if message.tag < Offer.tag:  # The tags of the engines are lower, and their messages are far more frequent.
            return False
        match message:
            case Offer():
                self._on_offer(sender, message.snapshot)
            case Pull():
                self._on_pull(sender, message)
            case Chunk():
                self._on_chunk(sender, message)
            case Taken():
                self._on_taken(sender, message)
            case _:
                return False
        return True

    def _on_offer(self, sender: NodeId, snapshot: Snapshot) -> None:
        incoming, newest = self._incoming, self._newest()
        if self._replica.driver.stopped:
            return
        if snapshot.id == self._received_id:
            self._transport.send(sender, Taken(snapshot.id, True))
            self._report_received(sender, snapshot)  # The core may not have known the sender's role the first time.
            return
        if newest is not None and newest.index >= snapshot.index:
            # The snapshot is older than the local one, or the response to an earlier offer was lost.
            self._transport.send(sender, Taken(snapshot.id, True))
            if newest.id == snapshot.id:
                self._report_received(sender, snapshot)
            return
        if incoming is None or self._should_switch(incoming, snapshot):
            self._stop_receiving()
            try:
                receiver = self._store.receive(snapshot)
            except (StorageError, OSError) as error:
                self._log.warning("cannot receive snapshot", sender=sender, reason=str(error))
                self._transport.send(sender, Taken(snapshot.id, False))
                return
            self._incoming = incoming = _Incoming(sender, snapshot, receiver, self._now_ms, self._now_ms)
            self._continue(incoming)
        elif incoming.snapshot.id == snapshot.id and incoming.sender != sender:
            incoming.sender = sender
            self._continue(incoming)

    def _should_switch(self, incoming: _Incoming, offered: Snapshot) -> bool:
        if incoming.finishing or incoming.snapshot.id == offered.id:
            return False
        return incoming.snapshot.index < offered.index or self._now_ms - incoming.progress_ms > SENDER_TIMEOUT_MS

    def _stop_receiving(self) -> None:
        """Stops the incoming transfer. The data received so far stays on disk."""
        if self._incoming is not None:
            self._incoming.receiver.close()
            self._incoming = None

    def _continue(self, incoming: _Incoming) -> None:
        """Requests the next chunk, or finishes the transfer if the snapshot is complete.

        The snapshot can be complete from the start if all chunks were received before the node restarted.
        """
        if incoming.finishing:
            return
        if incoming.receiver.offset < incoming.snapshot.size:
            self._pull(incoming)
        else:
            incoming.finishing = True
            self._start(self._finish(incoming))

    def _pull(self, incoming: _Incoming) -> None:
        incoming.requested_ms = self._now_ms
        self._transport.send(incoming.sender, Pull(incoming.snapshot.id, incoming.receiver.offset))

    def _on_pull(self, sender: NodeId, pull: Pull) -> None:
        outgoing = self._outgoing.get(sender)
        if outgoing is None or outgoing.snapshot.id != pull.id:
            return
        outgoing.progress_ms = self._now_ms
        try:
            data = self._store.read_chunk(outgoing.snapshot, pull.offset, CHUNK_BYTES)
        except (OSError, StorageError) as error:
            self._log.warning("snapshot cannot be read", reason=str(error))
            self._end_outgoing(sender, ok=False)
            return
        if not data:
            # The local file is truncated, so the receiver would request this chunk forever.
            self._log.warning("snapshot cannot be read", reason=f"{outgoing.snapshot.id} has no data at offset {pull.offset}")
            self._end_outgoing(sender, ok=False)
            return
        self._transport.send(sender, Chunk(pull.id, pull.offset, data))

    def _on_chunk(self, sender: NodeId, chunk: Chunk) -> None:
        incoming = self._incoming
        if incoming is None or incoming.snapshot.id != chunk.id or incoming.receiver.offset != chunk.offset or incoming.finishing:
            return
        if self._replica.driver.stopped:
            return
        incoming.progress_ms = self._now_ms
        try:
            incoming.receiver.write(chunk.data)
        except (ValueError, OSError) as error:
            self._log.warning("received snapshot is unusable", sender=sender, reason=str(error))
            self._stop_receiving()
            self._transport.send(sender, Taken(chunk.id, False))
            return
        self._continue(incoming)

    async def _finish(self, incoming: _Incoming) -> None:
        try:
            await asyncio.to_thread(incoming.receiver.finish)
        except (StorageError, OSError) as error:
            incoming.receiver.close()
            self._log.warning("received snapshot is unusable", sender=incoming.sender, reason=str(error))
            self._transport.send(incoming.sender, Taken(incoming.snapshot.id, False))
        else:
            self._received_id = incoming.snapshot.id
            self._transport.send(incoming.sender, Taken(incoming.snapshot.id, True))
            self._report_received(incoming.sender, incoming.snapshot)
        if self._incoming is incoming:
            self._incoming = None

    def _report_received(self, sender: NodeId, snapshot: Snapshot) -> None:
        core = self._replica.core
        self._replica.driver.feed(lambda: core.received(sender, snapshot))

    def _on_taken(self, sender: NodeId, taken: Taken) -> None:
        outgoing = self._outgoing.get(sender)
        if outgoing is not None and outgoing.snapshot.id == taken.id:
            self._end_outgoing(sender, ok=taken.ok)

    def _end_outgoing(self, to: NodeId, *, ok: bool) -> None:
        outgoing = self._outgoing.pop(to)
        if not self._outgoing:
            # An open file keeps its disk blocks, even after a newer snapshot has replaced it.
            self._store.close()
        core = self._replica.core
        self._replica.driver.feed(lambda: core.transferred(to, outgoing.snapshot, ok))

    def check_deadlines(self, now_ms: int) -> None:
        """Repeats lost requests and abandons stalled transfers. It is called ten times per second."""
        self._now_ms = now_ms
        for peer, outgoing in list(self._outgoing.items()):
            if now_ms - outgoing.progress_ms > STALL_TIMEOUT_MS:
                self._end_outgoing(peer, ok=False)
            elif now_ms - max(outgoing.progress_ms, outgoing.offered_ms) > PULL_RETRY_MS:
                # The offer was lost, or the receiver has restarted.
                outgoing.offered_ms = now_ms
                self._transport.send(peer, Offer(outgoing.snapshot))
        incoming = self._incoming
        if incoming is None or incoming.finishing:
            return
        if now_ms - incoming.progress_ms > STALL_TIMEOUT_MS:
            self._stop_receiving()
        elif now_ms - incoming.requested_ms > PULL_RETRY_MS:
            self._pull(incoming)
