"""etcd's Lease service. The leases are those of the key-value service, with TTLs in whole seconds."""

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import cast

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import Group, require
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.responses import ITEM_BYTES, Draft, each_in_steps, respond_to_read
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.kv.forwarding import HOLD_MS_MAX, Forwarder, Result
from quorate.cluster.kv.leases import Lease
from quorate.cluster.kv.named_leases import random_lease_id
from quorate.cluster.kv.permissions import check_lease_count, permissions_to_use_lease
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import LEASE_TTL_MS_MAX
from quorate.errors import LeaseNotFound, QuorateError, Unavailable
from quorate.steps import Steps
from quorate.tasks import cancel_all

TTL_S_MIN = 2
"""The TTL that a shorter one is raised to, as in etcd with its default election timeout."""
SINGLES_MAX = 16
"""The number of single renewals that a stream has in flight. Each needs a task."""
HELD_MS_MAX = 100
"""The time for which a confirmation can wait for earlier ones. Clients count the TTL from its arrival, so a late one would be untrue."""
EXPIRED_TTL = -1
"""The TTL that LeaseTimeToLive reports for a lease that does not exist."""


class Leases:
    """Serves the Lease service."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._forwarder = Forwarder(group.node, group.tasks.start)

    async def grant(self, call: EtcdCall, request: Message) -> None:
        if request.TTL * 1000 > LEASE_TTL_MS_MAX:
            raise RpcError(*status.TTL_TOO_LARGE)
        if request.ID < 0:
            raise RpcError(Code.INVALID_ARGUMENT, f"a lease ID must be positive, or 0 for a random one, got {request.ID}")
        stop_with(call)
        ttl_s = max(request.TTL, TTL_S_MIN)
        id = await self.create(call, ttl_s, request.ID)
        call.finish(pb.LeaseGrantResponse(header=self._group.header(), ID=id, TTL=ttl_s))

    async def create(self, call: EtcdCall, ttl_s: int, id: int = 0) -> int:
        """Grants a lease to the caller, and returns its ID."""
        group = self._group
        group.authorize(call, commands.lease_grant(ttl_s * 1000))
        owner = call.caller.owner if call.caller is not None else b""
        if owner:
            check_lease_count(group.machine, owner)
        id = id or random_lease_id()
        await group.write(commands.lease_grant_with_id(ttl_s * 1000, id, owner))
        return id

    def revoke(self, call: EtcdCall, request: Message) -> None:
        group, operation = self._group, commands.lease_revoke(max(0, request.ID))
        group.write_for(call, request, operation, lambda _, result: pb.LeaseRevokeResponse(header=group.header(result[1])))

    async def keep_alive(self, call: EtcdCall, request: None) -> None:
        stop_with(call)
        group = self._group
        while requests := await call.receive():
            ids, own, refusal = self._admit(call, [each.ID for each in requests])
            while ids:
                # Even a batch that fails reports its leases to the leader, so they wait for one checkpoint and not for one each.
                ttls = await self._renew_together(own) if own else {}
                while ids and ids[0] in ttls:
                    call.send(pb.LeaseKeepAliveResponse(header=group.header(), ID=ids[0], TTL=ttls[ids.pop(0)]))
                if ids:
                    del ids[: await self._confirm_singly(call, ids[:SINGLES_MAX], own)]
            if refusal is not None:
                raise refusal
            await room(call)
        call.finish()

    def _admit(self, call: EtcdCall, ids: list[int]) -> tuple[list[int], list[Lease], QuorateError | None]:
        """Returns the IDs before the first refusal, which have used up the rate limit, the caller's leases among them, and the refusal."""
        own: list[Lease] = []
        for count, lease in enumerate(map(self._group.machine.leases.get, ids)):
            if lease and (call.caller is None or b"" != lease.owner == call.caller.owner):
                try:
                    require(call, permissions_to_use_lease(self._group.replica, lease.id))
                except QuorateError as refusal:
                    return ids[:count], own, refusal
                own.append(lease)
        return ids, own, None

    async def _renew_together(self, leases: list[Lease]) -> dict[int, int]:
        """Renews leases in a batch with those of other streams, and returns the TTLs of the renewed ones by ID."""
        results: asyncio.Future[Sequence[Result]] = asyncio.get_running_loop().create_future()

        def respond(found: Sequence[Result]) -> None:
            if not results.done():
                results.set_result(found)

        self._forwarder.forward(self._group.replica, [(lease.id, lease.granted) for lease in leases], respond, is_idle=False)
        if not await results:  # The error makes the client try another node.
            raise Unavailable(f"{self._group.node.name} has not reached a leader within {HOLD_MS_MAX // 1000} s")
        return {lease.id: _seconds(lease.ttl_ms) for lease in compress(leases, results.result())}

    async def _confirm_singly(self, call: EtcdCall, ids: list[int], authorized: list[Lease]) -> int:
        """Renews each lease by itself, responds in order, and returns the number of responses. The rest must be renewed again."""
        group, now_ms = self._group, self._group.node.clock.now_ms

        async def renew(id: int) -> tuple[int, int]:
            return await self._renew(call, id, authorized), now_ms()

        await group.catch_up_with(call, ids)
        renewals = [group.tasks.spawn(renew(id)) for id in ids]
        try:
            for count, renewal in enumerate(renewals):
                ttl_s, renewed_ms = await renewal
                if count and now_ms() - renewed_ms > HELD_MS_MAX:
                    return count
                call.send(pb.LeaseKeepAliveResponse(header=group.header(), ID=ids[count], TTL=ttl_s))
        finally:
            await cancel_all(*renewals)
        return len(ids)

    async def _renew(self, call: EtcdCall, id: int, authorized: list[Lease]) -> int:
        """Renews a lease and returns its TTL in seconds, or 0 if it does not exist."""
        if call.caller is not None and (lease := self._group.machine.leases.get(id)) not in authorized:
            if lease is None:
                require(call, ())
                return 0
            require(call, permissions_to_use_lease(self._group.replica, id))
        try:
            return _seconds(cast(int, await self._group.ask_leader("keep_alive", id)))
        except LeaseNotFound:
            return 0

    async def time_to_live(self, call: EtcdCall, request: Message) -> None:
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

    def _find_lease(self, call: EtcdCall, request: Message, id: int, remaining_ms: object) -> Steps[Draft]:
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

    def leases(self, call: EtcdCall, request: Message) -> None:
        self._group.authorize(call, commands.leases())
        self._group.read(call, lambda: respond_to_read(self._group.replica.scheduler, call, self._find_leases), is_serializable=False)

    def _find_leases(self) -> Steps[Draft]:
        yield from ()
        response, leases = pb.LeaseLeasesResponse(header=self._group.header()), list(self._group.machine.leases)
        return Draft(response, ITEM_BYTES * len(leases), each_in_steps(leases, lambda lease: response.leases.add(ID=lease.id).ByteSize()))


def _seconds(ttl_ms: int) -> int:
    """Converts a TTL. A native lease can last less than a second, but 0 would tell the client that the lease does not exist."""
    return max(1, ttl_ms // 1000)
