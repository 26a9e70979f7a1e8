"""What a node gives to a backup: the state of one of its groups, in pieces that the client asks for.

The rule: the state is frozen at one index, after everything that was committed when the client asked. It is encoded as the client takes it,
so a slow one holds up nobody; what is written meanwhile is kept twice, until the last piece was taken or the connection ends.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress

from xxhash import xxh3_128

from quorate.clock import thread_time
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.wire.needs import OPERATOR, Permission, Verb, audited
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.errors import BadRequest, Overloaded

PIECE_BYTES = 256 << 10
"""Small enough that other replies do not wait for it, large enough that the round trip does not count."""
READERS_MAX = 4
"""Each may keep a copy of what is replaced while it reads: memory, up to the size of the state."""
BUSY_ENTRIES = 16
"""A node that has applied so many since the last piece is busy."""
PAUSE_PER_WORK = 30
"""A busy node pauses so many times as long as a piece took, so a backup gets a thirtieth of its time."""
PAUSE_S_MAX = 0.25
"""Far below what a client waits for a piece."""
BARRIER_S = 10.0
"""A few failovers: the state waits for a leader that long."""


class FrozenState:
    """The state of a group at one index, encoded piece by piece."""

    def __init__(self, parts: Iterator[bytes], applied_count: Callable[[], int], cpu_s: Callable[[], float] = thread_time) -> None:
        """`applied_count`: entries that the node has applied, in all groups."""
        self._applied_count = applied_count
        self._last_count = applied_count()
        self._cpu_s = cpu_s
        self._work_s = 0.0
        self._parts = parts
        self._ready = bytearray()
        self._size = 0
        self._hash = xxh3_128()
        self._is_whole = False

    async def next(self) -> bytes | dict[str, object]:
        """The next piece; after the last one {size, digest} of all."""
        await self._give_way()
        while len(self._ready) < PIECE_BYTES and not self._is_whole:
            began = self._cpu_s()
            part = next(self._parts, None)
            self._work_s += self._cpu_s() - began
            if part is None:
                self._is_whole = True
                break
            self._ready += part
            self._size += len(part)
            self._hash.update(part)
            await asyncio.sleep(0)
        if not self._ready:
            return {"size": self._size, "digest": self._hash.hexdigest()}
        piece = bytes(self._ready[:PIECE_BYTES])
        del self._ready[:PIECE_BYTES]
        return piece

    async def _give_way(self) -> None:
        count, work_s = self._applied_count(), self._work_s
        is_busy = count - self._last_count >= BUSY_ENTRIES
        self._last_count, self._work_s = count, 0.0
        if is_busy:
            await asyncio.sleep(min(work_s * PAUSE_PER_WORK, PAUSE_S_MAX))


class BackupService:
    """`backup` begins to read a group, {machine, index, term}; `backup_piece` gives what follows. One group at a time on a connection."""

    def __init__(self, node: HostingNode, machine_of: Callable[[str], str], record: Callable[[int], None]) -> None:
        """`machine_of`: the name of a group's state machine. `record` keeps the time at which a client said `backup_done`."""
        self._node = node
        self._record = record
        self._machine_of = machine_of
        self._reading: dict[ServerConnection, FrozenState | None] = {}
        """Every connection over which a group was read; None between two groups."""

    def methods(self) -> dict[str, Method]:
        return {
            "backup": Method(self._backup, (str,), _needs),
            "backup_piece": Method(self._piece, (), OPERATOR),
            "backup_done": Method(self._done, (), OPERATOR),
        }

    def _done(self, connection: ServerConnection, id: int) -> None:
        with suppress(OSError):  # a full disk: the time is known until the next start
            self._record(self._node.unix_ms())
        connection.reply(id, None)

    def _backup(self, connection: ServerConnection, id: int, group: str) -> None:
        self._node.answer(connection, id, self._begin(connection, self._node.replica(group)))

    async def _begin(self, connection: ServerConnection, replica: Replica) -> dict[str, object]:
        await replica.barrier(timeout=BARRIER_S)
        others = [other.peer_name for other, state in self._reading.items() if state is not None and other is not connection]
        if len(others) >= READERS_MAX:
            raise Overloaded(f"{self._node.name} gives backups to {', '.join(others)} already; wait for them, or ask another node")
        async with replica.applier.paused():
            index, term, encode = replica.applier.index, replica.applier.term, replica.applier.machine.freeze()
        if connection.is_open:
            if connection not in self._reading:
                connection.at_end.append(lambda: self._forget(connection))
            self._reading[connection] = FrozenState(encode(), lambda: sum(each.applier.index for each in self._node.replicas))
        return {"machine": self._machine_of(replica.group), "index": index, "term": term}

    def _piece(self, connection: ServerConnection, id: int) -> None:
        state = self._reading.get(connection)
        if state is None:
            raise BadRequest("no group is being read over this connection; begin with `backup`")
        self._node.answer(connection, id, self._next(connection, state))

    async def _next(self, connection: ServerConnection, state: FrozenState) -> bytes | dict[str, object]:
        piece = await state.next()
        if isinstance(piece, dict) and self._reading.get(connection) is state:
            self._reading[connection] = None
        return piece

    def _forget(self, connection: ServerConnection) -> None:
        del self._reading[connection]


def _needs(group: str) -> tuple[Permission, ...]:
    return audited(f"backup of group {group}", Verb.ADMINISTER if group == ACCESS_GROUP else Verb.OPERATE)
