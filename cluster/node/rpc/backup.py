"""Serves backups by returning the state of a group in chunks that the client requests.

The state is frozen at one log index, and includes everything that was committed when the request arrived. The state is encoded as the
client reads it, so a slow client does not block other requests. If data is overwritten during the backup, both versions stay in memory
until the last chunk has been read or the connection closes.
"""

import asyncio
from collections.abc import Callable, Iterator

from xxhash import xxh3_128

from quorate.clock import thread_time
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.security.access.accounts import Accounts
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import OPERATOR, Permission, Verb, audited
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, Overloaded, Unavailable
from quorate.steps import Steps

CHUNK_BYTES = 256 << 10
"""The size of a backup chunk. A chunk is small enough not to delay other responses, and large enough to make the cost of a round trip
negligible.
"""
READERS_MAX = 4
"""The maximum number of concurrent backups. Each backup can keep overwritten data in memory, up to the size of the whole state."""
BUSY_ENTRIES = 16
"""A node is considered busy if it has applied this many entries since it sent the previous chunk of a backup."""
THROTTLE_FACTOR = 30
"""The factor that throttles a backup on a busy node. After each chunk, the node waits for the chunk's encoding time multiplied by this
factor.

A backup therefore uses about a thirtieth of a busy node's time.
"""
THROTTLE_S_MAX = 0.25
"""The maximum delay between chunks on a busy node. It is far below the client's timeout for a chunk."""
BARRIER_S = 10.0
"""How long a backup request waits for a leader. The time is long enough for a few failovers."""


class FrozenState:
    """The state of a group at one index, encoded one chunk at a time."""

    def __init__(self, parts: Iterator[bytes], applied_count: Callable[[], int], cpu_s: Callable[[], float] = thread_time) -> None:
        """Creates the frozen state. `applied_count` returns the total number of entries that the node has applied in all groups."""
        self._applied_count = applied_count
        self._last_count = applied_count()
        self._cpu_s = cpu_s
        self._work_s = 0.0
        self._parts = parts
        self._ready = bytearray()
        self._size = 0
        self._hash = xxh3_128()
        self._is_complete = False

    async def next(self, scheduler: Scheduler) -> bytes | dict[str, object]:
        """Returns the next chunk. After the last chunk, returns a dictionary with the `size` and `digest` of the entire state."""
        await self._throttle()
        return await scheduler.run(self._encode(), self)

    def _encode(self) -> Steps[bytes | dict[str, object]]:
        while len(self._ready) < CHUNK_BYTES and not self._is_complete:
            began = self._cpu_s()
            part = next(self._parts, None)
            self._work_s += self._cpu_s() - began
            if part is None:
                self._is_complete = True
                break
            self._ready += part
            self._size += len(part)
            self._hash.update(part)
            yield
        if not self._ready:
            return {"size": self._size, "digest": self._hash.hexdigest()}
        piece = bytes(self._ready[:CHUNK_BYTES])
        del self._ready[:CHUNK_BYTES]
        return piece

    async def _throttle(self) -> None:
        count, work_s = self._applied_count(), self._work_s
        is_busy = count - self._last_count >= BUSY_ENTRIES
        self._last_count, self._work_s = count, 0.0
        if is_busy:
            await asyncio.sleep(min(work_s * THROTTLE_FACTOR, THROTTLE_S_MAX))


class BackupService:
    """Provides the RPC methods for backups. Each connection reads one group at a time.

    `backup` starts reading a group and returns the group's `machine`, `index` and `term`. `backup_piece` returns the next chunk.
    """

    def __init__(self, node: HostingNode, machine_of: Callable[[str], str], record: Callable[[int], None], *, is_open: bool) -> None:
        """Creates the service.

        `machine_of` returns the name of a group's state machine. `record` stores the time at which a client called `backup_done`.
        `is_open` means that access control is off, so that anyone can take a backup. It then has the users without their secrets.
        """
        self._node = node
        self._record = record
        self._is_open = is_open
        self._machine_of = machine_of
        self._reading: dict[ServerConnection, FrozenState | None] = {}
        """The state that each backup connection is reading. The value is None if the connection has finished one group and not begun the
        next.
        """

    def methods(self) -> dict[str, Method]:
        return {
            "backup": Method(self._backup, (str,), _backup_permissions),
            "backup_piece": Method(self._piece, (), OPERATOR),
            "backup_done": Method(self._done, (), OPERATOR),
        }

    def _done(self, connection: ServerConnection, id: int) -> None:
        self._record(self._node.unix_ms())
        connection.reply(id, None)

    def _backup(self, connection: ServerConnection, id: int, group: str) -> None:
        self._node.answer(connection, id, self._begin(connection, self._node.replica(group)))

    async def _begin(self, connection: ServerConnection, replica: Replica) -> dict[str, object]:
        await replica.barrier(timeout=BARRIER_S)
        others = [other.peer_name for other, state in self._reading.items() if state is not None and other is not connection]
        if len(others) >= READERS_MAX:
            raise Overloaded(
                f"{self._node.name} is already sending backups to {', '.join(others)}; wait for those backups to finish, or use "
                "another node"
            )
        async with replica.applier.paused():
            index, term, encode = replica.applier.index, replica.applier.term, replica.applier.machine.freeze()
        omits_secrets = self._is_open and replica.group == ACCESS_GROUP
        if omits_secrets:
            encode = _without_secrets(encode())
        if connection.is_open:
            if connection not in self._reading:
                connection.at_end.append(lambda: self._forget(connection))
            parts = _unless_diverged(replica, replica.suspension_count, encode())
            self._reading[connection] = FrozenState(parts, lambda: sum(each.applier.index for each in self._node.replicas))
        return {"machine": self._machine_of(replica.group), "index": index, "term": term, "omits_secrets": omits_secrets}

    def _piece(self, connection: ServerConnection, id: int) -> None:
        state = self._reading.get(connection)
        if state is None:
            raise BadRequest("no backup is in progress on this connection; call `backup` first")
        self._node.answer(connection, id, self._next(connection, state))

    async def _next(self, connection: ServerConnection, state: FrozenState) -> bytes | dict[str, object]:
        piece = await state.next(self._node.replica(DEFAULT_GROUP).scheduler)
        if isinstance(piece, dict) and self._reading.get(connection) is state:
            self._reading[connection] = None
        return piece

    def _forget(self, connection: ServerConnection) -> None:
        del self._reading[connection]


def _without_secrets(state: Iterator[bytes]) -> Callable[[], Iterator[bytes]]:
    copy = GroupMachine(accounts := Accounts())
    for _ in copy.restore(state):
        pass
    accounts.drop_secrets()
    return copy.freeze()


def _unless_diverged(replica: Replica, suspension_count: int, parts: Iterator[bytes]) -> Iterator[bytes]:
    yield from parts
    if replica.suspension_count != suspension_count:
        raise Unavailable(f"the state of group {replica.group} on {replica.node} was found to have diverged; take the backup again")


def _backup_permissions(group: str) -> tuple[Permission, ...]:
    return audited(f"backup of group {group}", Verb.ADMINISTER if group == ACCESS_GROUP else Verb.OPERATE)
