"""The parts of etcd's Cluster and Maintenance services that have an equivalent in Quorate."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.client.client import Client
from quorate.cluster.client.status import MemberStatus
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import REQUEST_S, Group, require
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.permissions import ANY_USER, OPERATOR, audited
from quorate.errors import ChangeRefused, NotLeader, QuorateError, Uncertain
from quorate.protocols.core import Member, PromoteLearner, RemoveMember

SERVER_VERSION, CLUSTER_VERSION = "3.5.21", "3.5.0"
"""The etcd release whose behaviour the port offers. Clients choose features by it: Kubernetes requests progress only from 3.5.13 on."""
FIRST_ASK_S, ASK_AGAIN_S = 1.5, 0.25
"""How long MemberList waits for a member's URL, if the URL is unknown and if an earlier answer can be used instead."""
ACTIVATE, NOSPACE = 1, 1
LEARNER_NOT_READY = Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member which is in sync with leader"


class Members:
    """Serves the Cluster and Maintenance services. `own_url` returns the URL at which etcd clients reach this node."""

    def __init__(self, group: Group, own_url: Callable[[], str]) -> None:
        self._group = group
        self._own_url = own_url
        self._urls: dict[str, str] = {}
        """The last answer of each member. It is empty if the member's etcd port is off."""

    async def member_list(self, call: EtcdCall, request: Message) -> None:
        require(call, ANY_USER)
        group = self._group
        if request.linearizable:
            await group.barrier()
        await self._list(call, group.replica.core.configuration.members)

    async def _list(self, call: EtcdCall, members: Sequence[Member | MemberStatus]) -> None:
        group = self._group
        self._urls[group.node.name] = self._own_url()
        await asyncio.gather(*(self._ask(member) for member in members if member.name != group.node.name))
        response, scheme = call.method.response(header=group.header()), self._own_url().partition(":")[0]
        for member in members:
            # Without a URL, `etcdctl endpoint health --cluster` would skip a member that is down. A guess could name a healthy node.
            unknown = f"{scheme}://{member.name}.unreachable.invalid:2379" if member.voter else ""
            response.members.add(
                ID=group.member_id(member.name),
                name=member.name,
                peerURLs=[f"{scheme}://{member.peer_address}"],
                clientURLs=filter(None, [self._urls.get(member.name, unknown)]),
                isLearner=not member.voter,
            )
        call.finish(response)

    async def _ask(self, member: Member | MemberStatus) -> None:
        with suppress(QuorateError):
            timeout_s = ASK_AGAIN_S if member.name in self._urls else FIRST_ASK_S
            self._urls[member.name] = str(await self._group.client.ask(member.name, "etcd_url", timeout=timeout_s))

    async def change(self, call: EtcdCall, request: Message) -> None:
        """Serves MemberRemove and MemberPromote. Like `quorate member`, it changes the default group last, and can be repeated."""
        group, is_removal = self._group, call.method.name == "MemberRemove"
        require(call, OPERATOR)
        members = await group.client.group(DEFAULT_GROUP).members()
        target = next((member for member in members if group.member_id(member.name) == request.ID), None)
        if target is None:
            raise RpcError(Code.NOT_FOUND, "etcdserver: member not found")
        if target.voter and not is_removal:
            raise RpcError(Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member")
        require(call, audited(f"{'remove' if is_removal else 'promote'} member {target.name}"))
        change = RemoveMember(target.name) if is_removal else PromoteLearner(target.name)
        _check_quorum(members, change)
        for number, name in enumerate([*sorted({replica.group for replica in group.node.replicas} - {DEFAULT_GROUP}), DEFAULT_GROUP]):
            try:
                await _reconfigure(group.client.group(name), change)
            except (QuorateError, RpcError) as error:
                if isinstance(error, ChangeRefused) and not (is_removal or error.retry_after):
                    raise RpcError(*LEARNER_NOT_READY) from None
                if not number:
                    raise
                raise RpcError(Code.ABORTED, f"the change stopped at group {name}: {error}; repeat the call to finish it") from None
        others = [member for member in members if member is not target]
        await self._list(call, others if is_removal else [*others, replace(target, voter=True)])

    def status(self, call: EtcdCall, request: Message) -> None:
        require(call, ANY_USER)
        group, replica = self._group, self._group.replica
        state, size = replica.core.status, max(1, sum(group.machine.memory_use()))  # etcdctl 3.6 divides by the size.
        response = pb.StatusResponse(
            header=group.header(),
            version=SERVER_VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=group.member_id(state.leader) if state.leader else 0,
            raftIndex=state.commit,
            raftTerm=state.term,
            raftAppliedIndex=replica.applier.index,
            isLearner=group.node.name not in state.configuration.voters,
        )
        if not state.leader:
            response.errors.append(status.NO_LEADER[1])
        if self._is_out_of_space():
            response.errors.append(f"memberID:{response.header.member_id} alarm:NOSPACE ")
        call.finish(response)

    def alarm(self, call: EtcdCall, request: Message) -> None:
        require(call, ANY_USER)
        if request.action == ACTIVATE:
            raise RpcError(Code.UNIMPLEMENTED, "Quorate raises and clears the NOSPACE alarm by itself; see `quorate status`")
        response = pb.AlarmResponse(header=self._group.header())
        if self._is_out_of_space() and not request.action:
            response.alarms.add(memberID=response.header.member_id, alarm=NOSPACE)
        call.finish(response)

    def _is_out_of_space(self) -> bool:
        return self._group.replica.is_restricted or self._group.node.is_over_quota

    def defragment(self, call: EtcdCall, request: Message) -> None:
        require(call, OPERATOR)
        call.finish(pb.DefragmentResponse(header=self._group.header()))

    async def move_leader(self, call: EtcdCall, request: Message) -> None:
        group, replica = self._group, self._group.replica
        target = next((name for name in replica.core.configuration.voters if group.member_id(name) == request.targetID), None)
        require(call, audited(f"transfer leadership of group {replica.group} to {target or request.targetID}"))
        if not replica.is_leader:
            raise RpcError(*status.NOT_LEADER)
        if target is None:
            raise RpcError(*status.BAD_TRANSFEREE)
        try:
            if target != group.node.name:
                await replica.transfer(target, timeout=REQUEST_S)
        except NotLeader:
            raise RpcError(*status.NOT_LEADER) from None
        call.finish(pb.MoveLeaderResponse(header=group.header()))


async def _reconfigure(client: Client, change: RemoveMember | PromoteLearner) -> None:
    """Makes a change in one group, unless the group has it already."""

    def is_pending(members: Sequence[MemberStatus]) -> bool:
        return any(each.name == change.name and (isinstance(change, RemoveMember) or not each.voter) for each in members)

    if is_pending(members := await client.members()):
        _check_quorum(members, change)
        try:
            await client.reconfigure(change, timeout=REQUEST_S)
        except Uncertain:  # The connection to a leader that removes itself can close before the response.
            if is_pending(await client.members()):
                raise


def _check_quorum(members: Sequence[MemberStatus], change: RemoveMember | PromoteLearner) -> None:
    """Refuses a removal after which the reachable voters would be no majority, as etcd does."""
    are_active = [each.active is not False for each in members if each.voter and each.name != change.name]
    if isinstance(change, RemoveMember) and 0 < len(are_active) >= 2 * sum(are_active):
        raise RpcError(Code.UNAVAILABLE, "etcdserver: unhealthy cluster")
