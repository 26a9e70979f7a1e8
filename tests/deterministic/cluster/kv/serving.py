"""A key-value replica with connections but no network. The test commits entries, answers barriers and reads replies."""

import asyncio
from pathlib import Path

import msgpack

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api.commands import Operation, encode
from quorate.cluster.kv_api.decoding import decode_batch
from quorate.cluster.kv_api.results import WatchBatch
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.stream import WRITE_HIGH_WATER
from quorate.errors import QuorateError, from_wire
from quorate.protocols.core import Entry, Kind, ReadReady, Reason, RequestRefused
from tests.support.cluster.node.world import World


class Wire(asyncio.Transport):
    """Records written data. `unsent` is the amount that the client has not read."""

    def __init__(self) -> None:
        super().__init__()
        self.unpacker = msgpack.Unpacker()
        self.written: list[bytes] = []
        self.unsent = 0
        self.closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))
        self.unpacker.feed(bytes(data))

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading

    def get_write_buffer_size(self) -> int:
        return self.unsent

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


class Client:
    """One connection as its client sees it."""

    def __init__(self) -> None:
        self.connection = ServerConnection({})
        self.wire = Wire()
        self.connection.connection_made(self.wire)
        self.replies: dict[int, object] = {}
        self.errors: dict[int, QuorateError] = {}
        self.batches: list[tuple[int, WatchBatch]] = []
        self.ends: list[tuple[int, QuorateError]] = []

    def take(self) -> None:
        """Reads the data that has arrived."""
        self.connection.flush()
        for frame in self.wire.unpacker:
            match frame:
                case [1, int(id), None, result]:
                    assert id not in self.replies
                    self.replies[id] = result
                case [1, int(id), error, None]:
                    assert id not in self.errors
                    self.errors[id] = from_wire(error)
                case [2, "watch_events", [int(id), bytes(batch)]]:
                    self.batches.append((id, decode_batch(batch)))
                case [2, "watch_events_shared", [list(ids), bytes(batch)]]:
                    self.batches += [(id, decode_batch(batch)) for id in ids]
                case [2, "watch_end", [int(id), error]]:
                    self.ends.append((id, from_wire(error)))

    @property
    def revisions(self) -> list[int]:
        self.take()
        return [event.revision for _, batch in self.batches for event in batch.events]

    def stop_reading(self) -> None:
        self.wire.unsent = WRITE_HIGH_WATER
        self.connection.pause_writing()

    def read_again(self) -> None:
        self.wire.unsent = 0
        self.connection.resume_writing()

    def close(self) -> None:
        self.wire.closed = True
        self.connection.connection_lost(None)


class Served:
    """A replica of a KeyValueMachine, which is the leader by default."""

    def __init__(self, path: Path) -> None:
        self.machine = KeyValueMachine()
        self.world = World(path, self.machine)

    async def begin(self) -> Served:
        await self.world.begin()
        await self.world.commit(Entry(1, 1, 0, Kind.NOOP, b""))
        return self

    async def do(self, *operations: Operation) -> None:
        first = self.world.core.commit + 1
        entries = [Entry(first + i, self.world.core.term, 0, Kind.COMMAND, encode(each)) for i, each in enumerate(operations)]
        await self.world.commit(*entries)

    async def barrier(self) -> None:
        """Completes the pending read barriers at the commit index."""
        effects = self.world.effects()
        await self.world.turn()
        effects.reads = [ReadReady(token, self.world.core.commit) for token in self._barriers()]
        await self.world.turn(effects)

    async def no_barrier(self) -> None:
        """Refuses the pending read barriers, because this node is no longer the leader."""
        await self.world.turn()
        effects = self.world.effects()
        effects.refused = [RequestRefused(token, Reason.NOT_LEADER) for token in self._barriers()]
        await self.world.turn(effects)

    def _barriers(self) -> list[int]:
        tokens = [token for token, _ in self.world.core.all("read")]
        self.world.core.fed = [what for what in self.world.core.fed if what[0] != "read"]
        return [token for token in tokens if isinstance(token, int)]
