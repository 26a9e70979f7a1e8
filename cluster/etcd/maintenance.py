"""The methods of etcd's Maintenance service that read a whole state: Snapshot, which sends a Quorate backup, and HashKV."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain

from quorate.cluster.backup.taking import take
from quorate.cluster.client.access import call_all_nodes
from quorate.cluster.client.client import Client
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import REQUEST_S, Group, require
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.responses import Draft, respond_to_read
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.kv.store import pack
from quorate.cluster.kv.views import Past, View
from quorate.cluster.kv.work import batches, in_steps
from quorate.cluster.node.ports import resolve_in_process
from quorate.cluster.node.rpc.backup import CHUNK_BYTES, READERS_MAX
from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.replica.state_hash import hash_in_steps
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.storage.backups import Trailer
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.permissions import OPERATOR, Verb, audited
from quorate.errors import QuorateError
from quorate.steps import Steps

STALL_S = 60.0
"""How long a snapshot waits for a client that does not read. The node keeps overwritten data in memory meanwhile."""
CATCH_UP_S = 1.0
"""How long HashKV waits for acknowledged writes. It then hashes what the node has, because it must work without a quorum."""


class Maintenance:
    """Serves Snapshot and HashKV."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._snapshots = asyncio.Semaphore(READERS_MAX)

    async def snapshot(self, call: EtcdCall, request: Message) -> None:
        # `operate` would get a backup without the users, and etcd's clients cannot be warned of that.
        require(call, audited("backup of all groups", Verb.ADMINISTER))
        if self._snapshots.locked():
            raise RpcError(*status.TOO_MANY_REQUESTS)
        stop_with(call)
        try:
            async with self._snapshots:
                await self._send_backup(call)
        except QuorateError as error:  # Go's client would retry Unavailable a hundred times, and the backup job would seem to hang.
            advice = "try another node, or back up the disks if there is no quorum (docs/operations/backup.md)"
            raise RpcError(Code.FAILED_PRECONDITION, f"the snapshot failed: {error.message}; {advice}") from None
        except TimeoutError:
            raise RpcError(Code.DEADLINE_EXCEEDED, f"the client has not read the snapshot for {STALL_S:g} s") from None
        is_complete = call.is_open
        call.finish()
        if is_complete:
            with suppress(QuorateError):
                await call_all_nodes(self._group.client, "backup_done")

    async def _send_backup(self, call: EtcdCall) -> None:
        node, trailer = self._group.node, Trailer()
        assert isinstance(node, WiredNode), node

        async def write(data: bytes) -> None:
            trailer.add(data)
            for at in range(0, len(data), SMALL_BYTES):
                # The size is not known in advance, and some clients stop reading when no bytes remain.
                call.send(pb.SnapshotResponse(header=self._group.header(), remaining_bytes=1, blob=data[at : at + SMALL_BYTES]))
                async with asyncio.timeout(STALL_S):
                    await room(call)

        # A node serves one backup on each connection, and releases the frozen state when the connection closes.
        address, connect = node.config.client_address, node.ports.connect_in_process
        client = Client(address, only_given=True, credentials=Credentials(), resolve=resolve_in_process, connect=connect)
        async with await client.start():
            await take(client, write, node=node.name, taken_unix_ms=node.unix_ms(), with_users=True, timeout=REQUEST_S)
        call.send(pb.SnapshotResponse(header=self._group.header(), blob=trailer.encode()))

    async def hash_kv(self, call: EtcdCall, request: Message) -> None:
        require(call, OPERATOR)
        with suppress(QuorateError):
            await self._group.replica.barrier(timeout=CATCH_UP_S)
        respond_to_read(self._group.replica.scheduler, call, partial(self._hash, request.revision))

    def _hash(self, revision: int) -> Steps[Draft]:
        """Hashes the keys at a revision, with their values, revisions, versions and leases."""
        view = View(self._group.machine.store)
        if revision > (view.revision or 1):
            raise RpcError(*status.FUTURE_REVISION)
        if 0 < revision <= view.compacted:
            raise RpcError(*status.COMPACTED)
        past = Past(view, [(b"", b"")], [revision if revision > 0 else view.revision or 1])
        view.freeze()
        try:
            for events in view.changes_after(past.revision):
                past.add(events)
                yield
            keys, _ = yield from in_steps(past.keys(b"", b""))
            digest = yield from hash_in_steps(_parts(past, keys))
        finally:
            saved = view.close()
        for _ in chain(past.free(), () if saved is None else saved.free()):
            yield
        response = pb.HashKVResponse(header=self._group.header(view.revision), hash=int(digest[:8], 16), hash_revision=past.revision)
        response.compact_revision = view.compacted + 1 if view.compacted else -1
        return Draft(response, 0, (None for _ in ()))


def _parts(past: Past, keys: Iterable[bytes]) -> Iterator[bytes]:
    for batch in batches(keys):
        pairs = map(pack, zip(batch, records := past.records(batch), strict=True))
        yield from pairs if sum(map(len, records)) > CHUNK_BYTES else [b"".join(pairs)]
