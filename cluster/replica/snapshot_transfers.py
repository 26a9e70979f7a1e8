"""Transfers snapshots between peers in chunks that the receiver requests.

The snapshot data never passes through a protocol core. Transfers are resumable: the receiver requests each chunk by its offset, repeats the
request if the chunk is lost, and continues where it left off if the same snapshot is offered again.

Both sides verify the checksum, and neither accesses its disk in the event loop.

The receiver requests several chunks ahead, within one window for all groups that a peer sends. Entries share the connection, so the
window grows only until the chunks begin to queue up.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from xxhash import xxh3_64

from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.errors import REPLACE_ADVICE, DamagedSnapshot, StorageError
from quorate.cluster.storage.snapshots import SnapshotReceiver, SnapshotStore, check_checksum
from quorate.logs import logger
from quorate.protocols.core import Message, NodeId, Snapshot, Transport, UrgentMessage, message

CHUNK_BYTES = 256 << 10
"""The size of every chunk but the last. It is part of the protocol, because the receiver calculates offsets from it."""
WINDOW_CHUNKS_MAX = 32
"""The maximum number of chunks that a node has requested from one peer and not yet written. They fill a quarter of a link's queue."""
QUEUE_DELAY_S_MAX = 0.1
"""The time that a chunk, and therefore an entry, may wait behind other chunks before the window shrinks."""
PULL_RETRY_MS, PULL_RETRY_MS_MAX = 500, 4_000
"""The bounds of the time after which a chunk is considered lost and is requested again."""
STALL_TIMEOUT_MS = 10_000
"""The time without progress after which a transfer is abandoned. The engine can then start a new transfer."""
SENDER_TIMEOUT_MS = 2_000
"""The time without progress after which the receiver considers the sender to be down.

The receiver then accepts an offer from another sender, even if the offered snapshot is not newer.
"""
REJECTED_DELAYS_MS = (0, 2_000, 4_000, 8_000, 15_000, 30_000, 60_000)
"""The delay before the next offer after each consecutive transfer that a receiver has rejected, for example because its disk is full."""


@message(900)
class Offer(UrgentMessage):
    """Offers a snapshot to the receiver."""

    snapshot: Snapshot


@message(901)
class Pull(UrgentMessage):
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
class Taken(UrgentMessage):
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
    reading: set[int] = field(default_factory=set)
    """The offsets of the chunks that are being read."""
    pulled_ms: int = 0
    """The time at which the receiver last requested a chunk that was in transit."""
    sent_end: int = 0
    """The offset after the last chunk that was sent."""
    checksum: xxh3_64 = field(default_factory=xxh3_64)
    verified_bytes: int = 0
    """The length of the prefix in `checksum`. Only the receiver verifies a resumed transfer, and it starts over if that fails."""


class _Request(NamedTuple):
    sent_s: float
    is_alone: bool
    """True if no other chunk was on its way, so that this one measures the delay of the link itself."""


@dataclass(slots=True, eq=False)
class _Incoming:
    sender: NodeId
    snapshot: Snapshot
    progress_ms: int
    active_ms: int
    """The time at which the wait for the next chunk began."""
    offered_ms: int = 0
    """The time of the latest repeated offer. The sender repeats it while a chunk is in transit, and gives up if the transfer stalls."""
    receiver: SnapshotReceiver | None = None
    is_busy: bool = True
    """True while the file is being opened or finished."""
    offset: int = 0
    """The offset of the next chunk to arrive."""
    requests: deque[_Request] = field(default_factory=deque)
    """The requests for the consecutive chunks from `offset` on."""
    writing_count: int = 0
    timeout_count: int = 0
    """The number of timeouts since the last chunk arrived."""
    repeated_offset: int = 0
    """The offset below which chunks may have been requested twice, so that their delay is unknown."""

    @property
    def requested_offset(self) -> int:
        return self.offset + len(self.requests) * CHUNK_BYTES


class _Window:
    """Limits the chunks that all groups together have requested from one peer."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.used_count = 0
        self.timeout_ms = PULL_RETRY_MS
        self.waiting: dict[_Incoming, Callable[[_Incoming], None]] = {}
        """The transfers that have more to request, each with the function that requests one chunk."""
        self._size = 1
        self._link_delay_s = 0.0

    def fill(self) -> None:
        """Requests as many chunks as fit. The shortest transfer goes first, unless its sender does not respond."""
        while self.waiting and self.used_count < self._size:
            incoming = min(self.waiting, key=lambda each: (each.timeout_count, each.snapshot.size - each.offset))
            self.waiting[incoming](incoming)
        if not self.used_count:
            self._size = 1

    def on_arrived(self, request: _Request) -> None:
        delay_s = self.loop.time() - request.sent_s
        self._link_delay_s = delay_s if request.is_alone else min(delay_s, self._link_delay_s)
        self.timeout_ms = min(PULL_RETRY_MS + int(2_000 * delay_s), PULL_RETRY_MS_MAX)
        if delay_s > self._link_delay_s + QUEUE_DELAY_S_MAX:
            self._size = max(1, self._size - 1)
        else:
            # On a slow link, two requests at once would leave no room for an entry between their chunks.
            self.loop.call_later(delay_s / 2, self._grow)

    def _grow(self) -> None:
        self._size = min(self._size + 1, WINDOW_CHUNKS_MAX)
        self.fill()

    def on_timeout(self) -> None:
        self._size, self.timeout_ms = 1, min(2 * self.timeout_ms, PULL_RETRY_MS_MAX)


class TransferResources:
    """What the transfers of all groups of a node share. With one disk queue, an iteration of the event loop encodes one chunk."""

    def __init__(self, in_background: Callable[[Callable[[], None]], None]) -> None:
        self.disk = DiskQueue(in_background)
        self.windows: defaultdict[NodeId, _Window] = defaultdict(_Window)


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
        shared: TransferResources,
    ) -> None:
        self._store = store
        self._disk, self._windows = shared.disk, shared.windows
        self.sent_chunk_count = 0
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
        replica.on_failed.append(self._on_replica_failed)

    def _on_replica_failed(self, reason: str) -> None:
        if self._incoming is not None:
            self._cancel_requests(self._incoming)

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
                partial(self._on_opened, incoming),
                partial(self._reject, incoming, "cannot receive snapshot"),
            )
        elif incoming.snapshot.id == snapshot.id and incoming.sender != sender:
            self._cancel_requests(incoming)
            incoming.sender = sender
            self._continue(incoming)
        elif incoming.snapshot.id == snapshot.id:
            incoming.offered_ms = self._now_ms

    def _should_switch(self, incoming: _Incoming, offered: Snapshot) -> bool:
        if incoming.is_busy or incoming.writing_count or incoming.snapshot.id == offered.id:
            return False
        return incoming.snapshot.index < offered.index or self._now_ms - incoming.progress_ms > SENDER_TIMEOUT_MS

    def _stop_receiving(self) -> None:
        """Stops the incoming transfer. The data received so far stays on disk."""
        incoming, self._incoming = self._incoming, None
        if incoming is not None and incoming.receiver is not None:
            self._cancel_requests(incoming)
            self._disk.submit(incoming.receiver.close, lambda _: None, lambda _: None)

    def _cancel_requests(self, incoming: _Incoming) -> None:
        """Leaves the transfer's part of the window to the other groups."""
        window = self._windows[incoming.sender]
        window.used_count -= len(incoming.requests)
        window.waiting.pop(incoming, None)
        incoming.requests.clear()
        window.fill()

    def _on_opened(self, incoming: _Incoming, receiver: SnapshotReceiver) -> None:
        incoming.receiver, incoming.offset, incoming.is_busy, incoming.progress_ms = receiver, receiver.offset, False, self._now_ms
        self._continue(incoming)

    def _reject(self, incoming: _Incoming, event: str, error: Exception) -> None:
        if self._incoming is incoming:
            self._log.warning(event, sender=incoming.sender, reason=str(error))
            self._stop_receiving()
            self._transport.send(incoming.sender, Taken(incoming.snapshot.id, False))

    def _continue(self, incoming: _Incoming) -> None:
        """Requests the next chunks, or finishes the transfer if the snapshot is complete.

        The snapshot can be complete from the start if all chunks were received before the node restarted.
        """
        if incoming is not self._incoming or incoming.is_busy or incoming.receiver is None:
            return
        if self._replica.driver.stopped:
            self._stop_receiving()
        elif incoming.requested_offset < incoming.snapshot.size:
            window = self._windows[incoming.sender]
            window.waiting[incoming] = self._pull
            window.fill()
        elif incoming.offset == incoming.snapshot.size and not incoming.writing_count:
            self._cancel_requests(incoming)
            incoming.is_busy = True
            self._start(self._finish(incoming, incoming.receiver))

    def _pull(self, incoming: _Incoming) -> None:
        window = self._windows[incoming.sender]
        self._transport.send(incoming.sender, Pull(incoming.snapshot.id, incoming.requested_offset))
        if not incoming.requests:
            incoming.active_ms = self._now_ms
        incoming.requests.append(_Request(window.loop.time(), is_alone=not window.used_count))
        window.used_count += 1
        if incoming.requested_offset >= incoming.snapshot.size:
            del window.waiting[incoming]

    def _on_pull(self, sender: NodeId, pull: Pull) -> None:
        outgoing = self._outgoing.get(sender)
        if outgoing is None or outgoing.snapshot.id != pull.id:
            return
        if pull.offset in outgoing.reading or len(outgoing.reading) >= WINDOW_CHUNKS_MAX:
            return
        if pull.offset < outgoing.sent_end and self._replica.is_in_transit(sender):
            outgoing.pulled_ms = self._now_ms
            return
        if pull.id in self._store.damaged_ids or not 0 <= pull.offset < outgoing.snapshot.size:
            self._end_outgoing(sender, ok=False)
            return
        outgoing.reading.add(pull.offset)

        def on_read(data: bytes) -> None:
            outgoing.reading.remove(pull.offset)
            outgoing.progress_ms, outgoing.sent_end = self._now_ms, pull.offset + len(data)
            self.sent_chunk_count += 1
            self._transport.send(sender, Chunk(pull.id, pull.offset, data))

        def on_failed(error: Exception) -> None:
            if self._outgoing.get(sender) is outgoing:
                self._log.warning("snapshot cannot be read", reason=str(error).removesuffix(REPLACE_ADVICE))
                self._store.on_damaged(outgoing.snapshot, error)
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
        incoming.active_ms = self._now_ms
        if (receiver := incoming.receiver) is None or incoming.offset != chunk.offset:
            return
        window = self._windows[incoming.sender]
        if not incoming.requests:  # The request had timed out, but the chunk was only late.
            window.used_count += 1
        elif (request := incoming.requests.popleft()) and chunk.offset >= incoming.repeated_offset:
            window.on_arrived(request)
        incoming.offset, incoming.timeout_count = chunk.offset + len(chunk.data), 0
        incoming.writing_count += 1
        if incoming.requested_offset >= incoming.snapshot.size:
            window.waiting.pop(incoming, None)

        def write() -> None:
            if receiver.offset == chunk.offset:  # Otherwise an earlier write has failed.
                receiver.write(chunk.data)

        def on_written(error: Exception | None) -> None:
            incoming.writing_count -= 1
            incoming.progress_ms = self._now_ms
            window.used_count -= 1
            if error is not None:
                self._reject(incoming, "received snapshot is unusable", error)
            self._continue(incoming)
            window.fill()

        self._disk.submit(write, on_written, on_written)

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
        # An open file keeps its disk blocks, and its damage, even after another snapshot has replaced it.
        needed = {each.snapshot.id for each in self._outgoing.values()} - self._store.damaged_ids
        self._disk.submit(partial(self._store.close, needed), lambda _: None, lambda _: None)
        core = self._replica.core
        self._replica.driver.feed(lambda: core.transferred(to, outgoing.snapshot, ok))

    def check_deadlines(self, now_ms: int) -> None:
        """Repeats lost requests and abandons stalled transfers. It is called ten times per second."""
        self._now_ms = now_ms
        for peer, outgoing in list(self._outgoing.items()):
            if outgoing.reading:
                continue
            if now_ms - max(outgoing.progress_ms, outgoing.pulled_ms) > STALL_TIMEOUT_MS:
                self._end_outgoing(peer, ok=False)
            elif now_ms - max(outgoing.progress_ms, outgoing.offered_ms) > PULL_RETRY_MS:
                # The offer was lost, or the receiver has restarted.
                outgoing.offered_ms = now_ms
                self._transport.send(peer, Offer(outgoing.snapshot))
        incoming = self._incoming
        if incoming is None or incoming.is_busy or incoming.writing_count:
            return
        window = self._windows[incoming.sender]
        if now_ms - max(incoming.progress_ms, incoming.offered_ms) > STALL_TIMEOUT_MS:
            self._stop_receiving()
        elif incoming.requests and now_ms - incoming.active_ms > window.timeout_ms:
            incoming.timeout_count += 1
            incoming.repeated_offset = max(incoming.repeated_offset, incoming.requested_offset)
            window.on_timeout()
            self._cancel_requests(incoming)
            self._continue(incoming)
