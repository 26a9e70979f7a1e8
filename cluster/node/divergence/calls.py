"""Requests and replies between the replicas of a group, over the lossy peer links.

A caller repeats its request until the reply arrives. The callee runs a request once, and answers a repetition with the stored reply or with
a notice that it is still working. A slow callee is therefore never mistaken for a dead one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.peers import PeerNetwork
from quorate.errors import QuorateError, Unavailable
from quorate.protocols.core import Message, NodeId, Snapshot, UrgentMessage, message

REPEAT_S = 0.5
SILENT_COUNT_MAX = 10
"""The number of consecutive repetitions without any response after which a call fails."""
CALL_TAGS = frozenset(range(940, 946))


@message(940)
class HashRequest(Message):
    """Requests the hash of the state at a log index that the receiver has not passed yet."""

    id: int
    index: int
    scheme: str
    """Identifies the state machine and its encoding. Hashes of different schemes cannot be compared."""


@message(941)
class Verdict(Message):
    """Reports the outcome of a comparison. `difference` is empty if the replicas agree."""

    id: int
    index: int
    difference: str
    outvoted: tuple[str, ...]
    """The replicas that must stop serving."""


@message(942)
class SnapshotRequest(Message):
    """Requests the manifest of a new snapshot that covers at least this log index."""

    id: int
    index: int


@message(943)
class ChunkRequest(UrgentMessage):
    """Requests the data of a snapshot, starting at this offset."""

    id: int
    snapshot: Snapshot
    offset: int


@message(944)
class PadRequest(Message):
    """Requests that the leader append entries without any effect."""

    id: int


@message(945)
class CallReply(Message):
    """The response to a request. `data` is None while the callee is still working."""

    id: int
    data: bytes | None
    problem: str

    @property
    def is_urgent(self) -> bool:
        return not self.data


Request = HashRequest | Verdict | SnapshotRequest | ChunkRequest | PadRequest


class PeerCalls:
    """Makes and serves the calls of all groups of a node. A node can call itself."""

    def __init__(self, node: HostingNode, network: PeerNetwork, serve: Callable[[str, Request], bytes | Awaitable[bytes]]) -> None:
        self._node = node
        self._network = network
        self._serve = serve
        self._ids = count(network.identity.incarnation << 32)
        self._inboxes: dict[tuple[NodeId, int], asyncio.Queue[CallReply]] = {}
        self._served: dict[tuple[str, NodeId, int], tuple[Request, CallReply]] = {}
        """The latest slow request by group, caller and tag, and its reply. Requests that complete immediately are idempotent."""
        self._chunks_sent: dict[tuple[str, NodeId], int] = {}
        """The ID of the latest `ChunkRequest` that was answered, by group and caller."""

    def new_id(self) -> int:
        return next(self._ids)

    def call(self, group: str, to: NodeId, request: Request) -> Awaitable[bytes]:
        """Sends a request before returning, so that it precedes later log entries on the link. Awaiting can raise `Unavailable`."""
        self._inboxes[to, request.id] = asyncio.Queue()
        self._send(group, to, request)
        return self._result(group, to, request)

    async def _result(self, group: str, to: NodeId, request: Request) -> bytes:
        silent_count = 0
        try:
            while not (obstacle := self._obstacle(to)) and silent_count < SILENT_COUNT_MAX:
                try:
                    async with asyncio.timeout(REPEAT_S):
                        while (reply := await self._inboxes[to, request.id].get()).data is None:
                            silent_count = 0
                except TimeoutError:
                    if request.is_urgent or not self._network.is_in_transit(group, to):
                        silent_count += 1
                        self._send(group, to, request)
                    continue
                if reply.problem:
                    raise Unavailable(reply.problem)
                return reply.data
        finally:
            del self._inboxes[to, request.id]
        raise Unavailable(obstacle or f"{to} did not respond")

    def _obstacle(self, to: NodeId) -> str:
        if to == self._node.name:
            return ""
        is_connected = to in self._network.hellos() and self._network.is_up(to)
        return "" if is_connected else f"{to} is not connected to {self._node.name}"

    def _send(self, group: str, to: NodeId, message: Message) -> None:
        if to == self._node.name:
            self.receive(group, to, message)
        elif not self._obstacle(to):
            self._network.send(group, to, message)

    def receive(self, group: str, sender: NodeId, message: Message) -> None:
        if isinstance(message, CallReply):
            if (inbox := self._inboxes.get((sender, message.id))) is not None:
                inbox.put_nowait(message)
            return
        assert isinstance(message, Request), message
        if self._chunks_sent.get((group, sender)) == message.id and self._network.is_in_transit(group, sender):
            self._send(group, sender, CallReply(message.id, None, ""))
            return
        known, reply = self._served.get((group, sender, message.tag), (None, None))
        if reply is None or known != message:
            try:
                work = self._serve(group, message)
            except QuorateError as error:
                reply = CallReply(message.id, b"", str(error))
            else:
                if not isinstance(work, bytes):
                    self._served[group, sender, message.tag] = message, CallReply(message.id, None, "")
                    self._node.start(self._finish(group, sender, message, work))
                    return
                reply = CallReply(message.id, work, "")
        self._send(group, sender, reply)

    async def _finish(self, group: str, sender: NodeId, request: Request, work: Awaitable[bytes]) -> None:
        try:
            reply = CallReply(request.id, await work, "")
        except Exception as error:  # Without a reply, the caller would wait forever.
            reply = CallReply(request.id, b"", str(error) or type(error).__name__)
        key = group, sender, request.tag
        if key in self._served and self._served[key][0] is request:
            self._served[key] = request, reply
            if isinstance(request, ChunkRequest):  # A chunk is too large to keep, and can be read again.
                del self._served[key]
                self._chunks_sent[group, sender] = request.id
        self._send(group, sender, reply)
