"""etcd's Lease service. The leases are those of the key-value service, with TTLs in whole seconds."""

import asyncio
from functools import partial

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import Call
from quorate.cluster.etcd.group import Group, require
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.named_leases import random_lease_id
from quorate.cluster.etcd.responses import ITEM_BYTES, Draft, each_in_steps, respond_to_read
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.kv.permissions import check_lease_count, permissions_to_use_lease
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import LEASE_TTL_MS_MAX
from quorate.errors import LeaseNotFound
from quorate.steps import Steps

TTL_S_MIN = 2
"""The TTL that a shorter one is raised to, as in etcd with its default election timeout."""
EXPIRED_TTL = -1
"""The TTL that LeaseTimeToLive reports for a lease that does not exist."""


class Leases:
    """Serves the Lease service."""

    def __init__(self, group: Group) -> None:
        self._group = group

    async def grant(self, call: Call, request: Message) -> None:
        if request.TTL * 1000 > LEASE_TTL_MS_MAX:
            raise RpcError(*status.TTL_TOO_LARGE)
        if request.ID < 0:
            raise RpcError(Code.INVALID_ARGUMENT, f"a lease ID must be positive, or 0 for a random one, got {request.ID}")
        ttl_s = max(request.TTL, TTL_S_MIN)
        id = await self.create(call, ttl_s, request.ID)
        call.finish(pb.LeaseGrantResponse(header=self._group.header(), ID=id, TTL=ttl_s))

    async def create(self, call: Call, ttl_s: int, id: int = 0) -> int:
        """Grants a lease to the caller, and returns its ID."""
        group = self._group
        group.authorize(call, commands.lease_grant(ttl_s * 1000))
        owner = call.caller.owner if call.caller is not None else b""
        if owner:
            check_lease_count(group.machine, owner)
        id = id or random_lease_id()
        await group.write(commands.lease_grant_with_id(ttl_s * 1000, id, owner))
        return id

    def revoke(self, call: Call, request: Message) -> None:
        group, operation = self._group, commands.lease_revoke(max(0, request.ID))
        group.write_for(call, request, operation, lambda _, result: pb.LeaseRevokeResponse(header=group.header(result[1])))

    async def keep_alive(self, call: Call, request: None) -> None:
        stop_with(call)
        while requests := await call.receive():
            await self._group.catch_up_with(call, (each.ID for each in requests))
            outcomes = await asyncio.gather(*(self._renew(call, each.ID) for each in requests), return_exceptions=True)
            for each, outcome in zip(requests, outcomes, strict=True):
                if isinstance(outcome, BaseException):
                    raise outcome
                call.send(pb.LeaseKeepAliveResponse(header=self._group.header(), ID=each.ID, TTL=outcome))
            await room(call)
        call.finish()

    async def _renew(self, call: Call, id: int) -> int:
        """Renews a lease and returns its TTL in seconds, or 0 if it does not exist."""
        if call.caller is not None:
            if self._group.machine.leases.get(id) is None:
                require(call, ())
                return 0
            require(call, permissions_to_use_lease(self._group.replica, id))
        try:
            return _seconds(await self._group.client.keep_alive(id))
        except LeaseNotFound:
            return 0

    async def time_to_live(self, call: Call, request: Message) -> None:
        group, id = self._group, max(0, request.ID)
        await group.barrier()
        id = id if group.machine.leases.get(id) is not None else 0  # Another user could be granted a missing ID in the meantime.
        group.authorize(call, commands.lease(id))
        try:
            remaining_ms = await group.ask_leader("lease_remaining", id)
        except LeaseNotFound:
            remaining_ms = None
        await room(call)
        scheduler = group.replica.scheduler  # Many of these tasks can resume in one iteration.
        scheduler.add(partial(respond_to_read, scheduler, call, partial(self._find_lease, call, request, id, remaining_ms)), call.peer)

    def _find_lease(self, call: Call, request: Message, id: int, remaining_ms: object) -> Steps[Draft]:
        yield from ()
        group, keys = self._group, []
        response = pb.LeaseTimeToLiveResponse(header=group.header(), ID=request.ID, TTL=EXPIRED_TTL)
        if isinstance(remaining_ms, int) and (lease := group.machine.leases.get(id)) is not None:
            response.TTL, response.grantedTTL = remaining_ms // 1000, _seconds(lease.ttl_ms)
            keys = sorted(group.machine.store.keys_of(lease)) if request.keys else []

        def add(key: bytes) -> int:
            if call.caller is None or call.caller.may_read(group.replica.group, key):
                response.keys.append(key)
            return len(key)

        return Draft(response, ITEM_BYTES * len(keys) + sum(map(len, keys)), each_in_steps(keys, add))

    def leases(self, call: Call, request: Message) -> None:
        self._group.authorize(call, commands.leases())
        self._group.read(call, lambda: respond_to_read(self._group.replica.scheduler, call, self._find_leases), is_serializable=False)

    def _find_leases(self) -> Steps[Draft]:
        yield from ()
        response, leases = pb.LeaseLeasesResponse(header=self._group.header()), list(self._group.machine.leases)
        return Draft(response, ITEM_BYTES * len(leases), each_in_steps(leases, lambda lease: response.leases.add(ID=lease.id).ByteSize()))


def _seconds(ttl_ms: int) -> int:
    """Converts a TTL. A native lease can last less than a second, but 0 would tell the client that the lease does not exist."""
    return max(1, ttl_ms // 1000)
