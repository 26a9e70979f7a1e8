"""etcd's Lock and Election services.

Both use the same keys as the `concurrency` package of etcd's Go client. A contender creates the key NAME/LEASE-IN-HEX on its lease, and
holds the lock or leads once no key with that prefix is older. Each contender waits only for the key before its own.
"""

import asyncio
from contextlib import suppress
from functools import partial

from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import Group, require
from quorate.cluster.etcd.keys import RESPONSE_BYTES_MAX, set_pair
from quorate.cluster.etcd.leases import Leases
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.etcd.translation import Bounds, delete, put, select
from quorate.cluster.etcd.watches import Watches
from quorate.cluster.kv.reads import Selected, read_in_slices
from quorate.cluster.kv.store import fields
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import Operation, Relation, Target, compare
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import Refusal
from quorate.cluster.scheduler import Outcome
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Compacted, QuorateError
from quorate.steps import Steps

DEFAULT_TTL_S = 60
"""The TTL of the lease that a contender gets if it names none, as in etcd."""
SESSION_EXPIRED = Code.UNKNOWN, "mutex: session is expired"
NOT_LEADER = Code.UNKNOWN, "election: not leader"
NO_LEADER = Code.UNKNOWN, "election: no leader"
MISSING_LEADER = Code.UNKNOWN, '"leader" field must be provided'

Pair = tuple[bytes, bytes]


class Locks:
    """Serves the Lock and Election services."""

    def __init__(self, group: Group, watches: Watches, leases: Leases) -> None:
        self._group = group
        self._watches = watches
        self._leases = leases

    async def lock(self, call: EtcdCall, request: Message) -> None:
        holder = await self._acquire(call, request.name, request.lease, b"")
        call.finish(pb.LockResponse(header=self._group.header(), key=holder.key))

    def unlock(self, call: EtcdCall, request: Message) -> None:
        operation = delete(pb.DeleteRangeRequest(key=request.key))
        self._group.write_for(call, request, operation, lambda _, result: self._response(call, result[1]))

    async def campaign(self, call: EtcdCall, request: Message) -> None:
        leader = await self._acquire(call, request.name, request.lease, request.value)
        call.finish(pb.CampaignResponse(header=self._group.header(), leader=leader))

    def proclaim(self, call: EtcdCall, request: Message) -> None:
        leader = _leader_key(request)
        operation = _if_leading(leader, put(pb.PutRequest(key=leader.key, value=request.value, lease=leader.lease)))
        self._group.write_for(call, request, operation, lambda _, result: self._response(call, result[2], is_leading=result[1]))

    def resign(self, call: EtcdCall, request: Message) -> None:
        leader = _leader_key(request)
        operation = _if_leading(leader, delete(pb.DeleteRangeRequest(key=leader.key)))
        self._group.write_for(call, request, operation, lambda _, result: self._response(call, result[2]))

    async def leader(self, call: EtcdCall, request: Message) -> None:
        contenders = self._readable(call, request.name)
        await self._group.barrier()
        await room(call)
        revision = self._group.machine.revision
        if (first := await self._find(call, contenders, sort_order="ASCEND")) is None:
            raise RpcError(*NO_LEADER)
        call.finish(self._leader_response(first, revision))

    async def observe(self, call: EtcdCall, request: Message) -> None:
        contenders = self._readable(call, request.name)
        stop_with(call)
        await self._group.barrier()
        revision, reported = self._group.machine.revision, None
        while True:
            try:
                first = await self._find(call, contenders, sort_order="ASCEND", revision=revision)
                if first is not None and first != reported:
                    await room(call)
                    call.send(self._leader_response(first, revision))
                    reported = first
                revision = await self._watches.next_change(call, [contenders], revision)
            except Compacted:
                await self._group.ensure_revision()
                revision = self._group.machine.revision

    async def _acquire(self, call: EtcdCall, name: bytes, lease: int, value: bytes) -> Message:
        """Joins the queue of a lock or election, waits for the caller's turn, and returns its LeaderKey."""
        group, contenders = self._group, self._readable(call, name)
        lease = lease or await self._leases.create(call, DEFAULT_TTL_S)
        key = b"%s/%x" % (name, lease)
        # The key is written even if it exists, so that the cleanup of an earlier, cancelled call cannot delete it from under this one.
        writes, is_written = [put(pb.PutRequest(key=key, value=value, lease=lease)), commands.get(key)], False
        while not is_written:
            # The write cannot be cancelled, because the cleanup needs its result. It must not wait for a leader or replace a later value.
            if group.replica.core.leader is None:
                await group.barrier()
            is_unchanged = compare(key, Target.MOD_REVISION, Relation.LESS, group.machine.revision + 1)
            command = commands.encode(await group.authorized(call, (codes.EXTENDED_TXN, [is_unchanged], writes, [])))
            if not call.is_open:
                raise asyncio.CancelledError
            _, is_written, _, results = await group.write_keys(command)
        _, (_, (_, _, (_, (_, created, modified, *_)))) = results
        try:
            stop_with(call)
            await self._wait_for_turn(call, contenders, key, created)
        except BaseException:
            group.tasks.start(self._withdraw(call, contenders, key, created, modified))
            raise
        return pb.LeaderKey(name=name, key=key, rev=created, lease=lease)

    async def _wait_for_turn(self, call: EtcdCall, contenders: Bounds, key: bytes, created: int) -> None:
        """Waits until no contender is older than `key`. A stale store can only show too many of them, so one final barrier suffices."""
        machine = self._group.machine

        def check_key() -> None:
            record = machine.store.records.get(key)
            if record is None or fields(record)[1] != created:
                raise RpcError(*SESSION_EXPIRED)

        while True:
            check_key()
            revision = machine.revision
            if (before := await self._predecessor(call, contenders, created)) is None:
                break
            with suppress(Compacted):
                await self._watches.next_change(call, [commands.single(before[0]), commands.single(key)], revision)
        await self._group.barrier_after_write()
        check_key()

    async def _withdraw(self, call: EtcdCall, contenders: Bounds, key: bytes, created: int, modified: int) -> None:
        """Deletes the key of a contender that gave up. If this fails, the key still ends with its lease."""

        async def delete_if(*conditions: commands.Comparison) -> bool:
            is_unchanged = compare(key, Target.MOD_REVISION, Relation.EQUAL, modified)
            operation = commands.transaction([is_unchanged, *conditions], [commands.delete(key)])
            return bool((await self._group.write_keys(commands.encode(operation)))[1])

        with suppress(QuorateError):
            if created == modified:
                await delete_if()
                return
            # Another call created the key, and can acquire the lock as soon as no older key is left.
            while (before := await self._predecessor(call, contenders, created)) is not None:
                record = self._group.machine.store.records.get(key)
                if record is None or fields(record)[2] != modified:
                    return
                if await delete_if(compare(before[0], Target.CREATE_REVISION, Relation.EQUAL, fields(before[1])[1])):
                    return

    async def _predecessor(self, call: EtcdCall, contenders: Bounds, created: int) -> Pair | None:
        return await self._find(call, contenders, sort_order="DESCEND", max_create_revision=created - 1)

    async def _find(self, call: EtcdCall, contenders: Bounds, **options: object) -> Pair | None:
        """Returns the first contender in the order of creation, with the given options of a RangeRequest."""
        request = pb.RangeRequest(key=contenders[0], range_end=contenders[1], limit=1, sort_target="CREATE", **options)
        group, operation = self._group, select(request)
        outcome: Outcome[object] = Outcome()

        def search() -> Steps[None]:
            if not outcome.is_abandoned:
                yield from outcome.of(read_in_slices(group.machine.store, operation, RESPONSE_BYTES_MAX))

        group.replica.scheduler.add(partial(group.replica.scheduler.read, search, call.peer), call.peer)
        try:
            found = await outcome.result()
        except Refusal as refusal:
            raise error_of(refusal.result) or refusal from None
        assert isinstance(found, Selected), found
        return found.pairs[0] if found.pairs else None

    def _readable(self, call: EtcdCall, name: bytes) -> Bounds:
        """Returns the range of the contenders for a name, if the caller may read it."""
        contenders = commands.prefix(name + b"/")
        require(call, [Permission(Verb.READ, self._group.replica.group, *contenders)])
        return contenders

    def _response(self, call: EtcdCall, revision: int, *, is_leading: bool = True) -> Message:
        if not is_leading:
            raise RpcError(*NOT_LEADER)
        return call.method.response(header=self._group.header(revision))

    def _leader_response(self, first: Pair, revision: int) -> Message:
        response = pb.LeaderResponse(header=self._group.header(revision))
        set_pair(response.kv, first[0], fields(first[1]))
        return response


def _leader_key(request: Message) -> Message:
    if not request.HasField("leader"):
        raise RpcError(*MISSING_LEADER)
    return request.leader


def _if_leading(leader: Message, operation: Operation) -> Operation:
    return commands.transaction([compare(leader.key, Target.CREATE_REVISION, Relation.EQUAL, leader.rev)], [operation])
