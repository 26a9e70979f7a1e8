"""Transfers snapshots between peers in chunks that the receiver requests.

The snapshot data never passes through a protocol core. Transfers are resumable: the receiver requests each chunk by its offset, repeats the
request if the chunk is lost, and continues where it left off if the same snapshot is offered again.

Both sides verify the checksum, and neither accesses its disk in the event loop. A transfer has at most one disk operation pending.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial

from xxhash import xxh3_64

from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.errors import REPLACE_ADVICE, DamagedSnapshot, StorageError
from quorate.cluster.storage.snapshots import SnapshotReceiver, SnapshotStore, check_checksum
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
REJECTED_DELAYS_MS = (0, 2_000, 4_000, 8_000, 15_000, 30_000, 60_000)
"""The delay before the next offer after each consecutive transfer that a receiver has rejected, for example because its disk is full."""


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
    is_reading: bool = False
    checksum: xxh3_64 = field(default_factory=xxh3_64)
    verified_bytes: int = 0
    """The length of the prefix in `checksum`. Only the receiver verifies a resumed transfer, and it starts over if that fails."""


@dataclass(slots=True)
class _Incoming:
    sender: NodeId
    snapshot: Snapshot
    progress_ms: int
    requested_ms: int
    receiver: SnapshotReceiver | None = None
    is_busy: bool = True
    """True while the file is being opened, written or finished."""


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
        self._disk = DiskQueue(store.in_background)
        self._rejections: dict[NodeId, tuple[int, int]] = {}
        """The number of consecutive transfers that each peer has rejected, and the earliest time of the next offer."""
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
        _, start_ms = self._rejections.get(to, (0, 0))
        self._outgoing[to] = _Outgoing(snapshot, max(start_ms, self._now_ms), self._now_ms)
        if start_ms <= self._now_ms:  # Otherwise `check_deadlines` makes the offer later.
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
            self._incoming = incoming = _Incoming(sender, snapshot, self._now_ms, self._now_ms)
            self._disk.submit(
                partial(self._store.receive, snapshot),
                partial(self._on_stored, incoming),
                partial(self._reject, incoming, "cannot receive snapshot"),
            )
        elif incoming.snapshot.id == snapshot.id and incoming.sender != sender:
            incoming.sender = sender
            self._continue(incoming)

    def _should_switch(self, incoming: _Incoming, offered: Snapshot) -> bool:
        if incoming.is_busy or incoming.snapshot.id == offered.id:
            return False
        return incoming.snapshot.index < offered.index or self._now_ms - incoming.progress_ms > SENDER_TIMEOUT_MS

    def _stop_receiving(self) -> None:
        """Stops the incoming transfer. The data received so far stays on disk."""
        incoming, self._incoming = self._incoming, None
        if incoming is not None and incoming.receiver is not None:
            self._store.in_background(incoming.receiver.close)

    def _on_stored(self, incoming: _Incoming, receiver: SnapshotReceiver) -> None:
        incoming.receiver, incoming.is_busy, incoming.progress_ms = receiver, False, self._now_ms
        if self._replica.driver.stopped:
            self._stop_receiving()
        else:
            self._continue(incoming)

    def _reject(self, incoming: _Incoming, event: str, error: Exception) -> None:
        self._log.warning(event, sender=incoming.sender, reason=str(error))
        self._stop_receiving()
        self._transport.send(incoming.sender, Taken(incoming.snapshot.id, False))

    def _continue(self, incoming: _Incoming) -> None:
        """Requests the next chunk, or finishes the transfer if the snapshot is complete.

        The snapshot can be complete from the start if all chunks were received before the node restarted.
        """
        if incoming.is_busy or incoming.receiver is None:
            return
        if incoming.receiver.offset < incoming.snapshot.size:
            incoming.requested_ms = self._now_ms
            self._transport.send(incoming.sender, Pull(incoming.snapshot.id, incoming.receiver.offset))
        else:
            incoming.is_busy = True
            self._start(self._finish(incoming, incoming.receiver))

    def _on_pull(self, sender: NodeId, pull: Pull) -> None:
        outgoing = self._outgoing.get(sender)
        if outgoing is None or outgoing.snapshot.id != pull.id or outgoing.is_reading:
            return
        if pull.id in self._store.damaged_ids or not 0 <= pull.offset < outgoing.snapshot.size:
            self._end_outgoing(sender, ok=False)
            return
        outgoing.progress_ms, outgoing.is_reading = self._now_ms, True

        def on_read(data: bytes) -> None:
            outgoing.is_reading = False
            self._transport.send(sender, Chunk(pull.id, pull.offset, data))

        def on_failed(error: Exception) -> None:
            self._log.warning("snapshot cannot be read", reason=str(error).removesuffix(REPLACE_ADVICE))
            self._store.on_damaged(outgoing.snapshot, error)
            if self._outgoing.get(sender) is outgoing:
                self._end_outgoing(sender, ok=False)

        self._disk.submit(partial(self._read, outgoing, pull.offset), on_read, on_failed)

    def _read(self, outgoing: _Outgoing, offset: int) -> bytes:
        snapshot = outgoing.snapshot
        data = self._store.read_chunk(snapshot, offset, CHUNK_BYTES)
        if not data:
            raise DamagedSnapshot(self._store.path(snapshot), f"the file has no data at offset {offset}")
        if offset == outgoing.verified_bytes:
            outgoing.checksum.update(data)
            outgoing.verified_bytes += len(data)
            if outgoing.verified_bytes == snapshot.size:
                check_checksum(self._store.path(snapshot), snapshot, outgoing.checksum.intdigest())
        return data

    def _on_chunk(self, sender: NodeId, chunk: Chunk) -> None:
        incoming = self._incoming
        if incoming is None or incoming.snapshot.id != chunk.id or incoming.is_busy or self._replica.driver.stopped:
            return
        if (receiver := incoming.receiver) is not None and receiver.offset == chunk.offset:
            incoming.is_busy = True
            self._disk.submit(
                partial(receiver.write, chunk.data),
                lambda _: self._on_stored(incoming, receiver),
                partial(self._reject, incoming, "received snapshot is unusable"),
            )

    async def _finish(self, incoming: _Incoming, receiver: SnapshotReceiver) -> None:
        try:
            await asyncio.to_thread(receiver.finish)
        except (StorageError, OSError) as error:
            self._reject(incoming, "received snapshot is unusable", error)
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
            count, _ = self._rejections.pop(sender, (0, 0))
            if not taken.ok:
                self._rejections[sender] = count + 1, self._now_ms + REJECTED_DELAYS_MS[min(count, len(REJECTED_DELAYS_MS) - 1)]
            self._end_outgoing(sender, ok=taken.ok)

    def _end_outgoing(self, to: NodeId, *, ok: bool) -> None:
        outgoing = self._outgoing.pop(to)
        if not self._outgoing or not ok:
            # An open file keeps its disk blocks, and its damage, even after another snapshot has replaced it.
            self._disk.submit(self._store.close, lambda _: None, lambda _: None)
        core = self._replica.core
        self._replica.driver.feed(lambda: core.transferred(to, outgoing.snapshot, ok))

    def check_deadlines(self, now_ms: int) -> None:
        """Repeats lost requests and abandons stalled transfers. It is called ten times per second."""
        self._now_ms = now_ms
        for peer, outgoing in list(self._outgoing.items()):
            if outgoing.is_reading:
                continue
            if now_ms - outgoing.progress_ms > STALL_TIMEOUT_MS:
                self._end_outgoing(peer, ok=False)
            elif now_ms - max(outgoing.progress_ms, outgoing.offered_ms) > PULL_RETRY_MS:
                # The offer was lost, or the receiver has restarted.
                outgoing.offered_ms = now_ms
                self._transport.send(peer, Offer(outgoing.snapshot))
        incoming = self._incoming
        if incoming is None or incoming.is_busy:
            return
        if now_ms - incoming.progress_ms > STALL_TIMEOUT_MS:
            self._stop_receiving()
        elif now_ms - incoming.requested_ms > PULL_RETRY_MS:
            self._continue(incoming)
