"""The parts of etcd's Cluster and Maintenance services that have an equivalent in Quorate."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import Call
from quorate.cluster.etcd.group import REQUEST_S, Group, require
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.wire.permissions import ANY_USER, OPERATOR, audited
from quorate.errors import NotLeader, QuorateError
from quorate.protocols.core import Member

SERVER_VERSION, CLUSTER_VERSION = "3.5.21", "3.5.0"
"""The etcd release whose behaviour the port offers. Clients choose features by it: Kubernetes requests progress only from 3.5.13 on."""
FIRST_ASK_S, ASK_AGAIN_S = 1.5, 0.25
"""How long MemberList waits for a member's URL, if the URL is unknown and if an earlier answer can be used instead."""
ACTIVATE, NOSPACE = 1, 1


class Members:
    """Serves the Cluster and Maintenance services. `own_url` returns the URL at which etcd clients reach this node."""

    def __init__(self, group: Group, own_url: Callable[[], str]) -> None:
        self._group = group
        self._own_url = own_url
        self._urls: dict[str, str] = {}
        """The last answer of each member. It is empty if the member's etcd port is off."""

    async def member_list(self, call: Call, request: Message) -> None:
        require(call, ANY_USER)
        group = self._group
        if request.linearizable:
            await group.barrier()
        members = group.replica.core.configuration.members
        self._urls[group.node.name] = self._own_url()
        await asyncio.gather(*(self._ask(member) for member in members if member.name != group.node.name))
        response, scheme = pb.MemberListResponse(header=group.header()), self._own_url().partition(":")[0]
        for member in members:
            response.members.add(
                ID=group.member_id(member.name),
                name=member.name,
                peerURLs=[f"{scheme}://{member.peer_address}"],
                clientURLs=filter(None, [self._urls.get(member.name)]),
                isLearner=not member.voter,
            )
        call.finish(response)

    async def _ask(self, member: Member) -> None:
        with suppress(QuorateError):
            timeout_s = ASK_AGAIN_S if member.name in self._urls else FIRST_ASK_S
            self._urls[member.name] = str(await self._group.client.ask(member.name, "etcd_url", timeout=timeout_s))

    def status(self, call: Call, request: Message) -> None:
        require(call, ANY_USER)
        group, replica = self._group, self._group.replica
        state, size = replica.core.status, sum(group.machine.memory_use())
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

    def alarm(self, call: Call, request: Message) -> None:
        require(call, ANY_USER)
        if request.action == ACTIVATE:
            raise RpcError(Code.UNIMPLEMENTED, "Quorate raises and clears the NOSPACE alarm by itself; see `quorate status`")
        response = pb.AlarmResponse(header=self._group.header())
        if self._is_out_of_space() and not request.action:
            response.alarms.add(memberID=response.header.member_id, alarm=NOSPACE)
        call.finish(response)

    def _is_out_of_space(self) -> bool:
        return self._group.replica.is_restricted or self._group.node.is_over_quota

    def defragment(self, call: Call, request: Message) -> None:
        require(call, OPERATOR)
        call.finish(pb.DefragmentResponse(header=self._group.header()))

    async def move_leader(self, call: Call, request: Message) -> None:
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
