"""Administrative requests: membership changes, status and leadership transfer.

A request that changes the cluster is sent to the leader and is not retried. The exception is a forced promotion, which is sent to the node
being promoted and not to the leader. If no response arrives, the request raises Uncertain, and the caller should check the member list
before retrying.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from quorate.clock import sleep
from quorate.cluster.client.attempts import ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.change_checks import VoterChange, objection_to, subject_of
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Endpoint, parse
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeIdentity, NodeStatus, SnapshotInfo, decode, decode_status
from quorate.cluster.replicated_log import OWN_GROUP
from quorate.cluster.wire.tcp import join_address
from quorate.errors import BadRequest, ChangeRefused, QuorateError, Unavailable, Uncertain
from quorate.inputs.arguments import check_instance
from quorate.protocols.core import AddLearner, ForcePrimary, Member, MembershipChange, MoveMember, PromoteLearner, RemoveMember
from quorate.protocols.core.values import NUMBER_MAX

ARRIVAL_MS = 40_000
"""The time for the rest of a response in a series of requests. It is enough for a chunk of a backup at the minimum rate."""
CONNECT_POLL_MS = 20
"""The interval for checking whether the connection to a specific node has been established."""
ALIGNMENT_POLL_MS = 100
"""The interval for checking whether a service group has gained a voter, which usually takes about half a second."""
CHECK_WAIT_MS = 1_000
"""How long the check of a membership change waits for a node's status, and before it confirms an objection. A reconnection is faster."""
NOT_A_MEMBER = "requests are relayed only to members, so start the node, or run this on a machine that can reach it"


class Administration:
    """Sends requests that target a specific node or that change the cluster."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._network = requests.network
        self._leader = requests.leader
        self._relays = requests.leader.relays

    async def status(self, node: str | None, deadline_ms: int) -> NodeStatus:
        """Returns the status of the node whose name or address is `node`. If `node` is None, the leader is queried, or any node if there is
        no leader.
        """
        if node is None:
            try:
                return decode_status(await self._requests.to_leader("status", (), self._halfway_ms(deadline_ms)))
            except Unavailable:
                connection = self._network.any_connection()
                if connection is None:
                    raise
                return decode_status(await self._call_once(connection, "status", (), deadline_ms))
        return decode_status(await self._query(node, "status", deadline_ms))

    async def members(self, deadline_ms: int) -> tuple[MemberStatus, ...]:
        """Returns the members as reported by the leader."""
        return (await self._group(deadline_ms)).members

    async def _group(self, deadline_ms: int) -> GroupStatus:
        group = decode_status(await self._requests.to_leader("status_of", (self._requests.group,), deadline_ms)).groups.get(
            self._requests.group
        )
        if group is None:
            raise BadRequest(f"group {self._requests.group!r} does not exist in this cluster")
        return group

    async def identity(self, node: str, deadline_ms: int) -> NodeIdentity:
        """Returns the identity of the node with this name or address, even if the node is not a cluster member yet."""
        if member := self._member_at(node):
            if member not in self._relays.problems:
                with suppress(Unavailable):
                    until_ms = min(deadline_ms, self._requests.timing.now_ms() + CHECK_WAIT_MS)
                    return decode(NodeIdentity, await self._query(node, "identity", until_ms))
            # No connection is relayed to a member that has lost its disk, but another node can ask it.
            if not self._relays.is_connected(member) and (connection := self._network.any_connection()) is not None:
                with suppress(QuorateError):
                    return decode(NodeIdentity, await self._call_once(connection, "identify_new_disk", (member,), deadline_ms))
        return decode(NodeIdentity, await self._query(node, "identity", deadline_ms))

    async def snapshot(self, node: str | None, deadline_ms: int) -> SnapshotInfo:
        """Takes a snapshot on the given node, or on the leader if `node` is None."""
        connection = await (self._leader.wait(deadline_ms) if node is None else self._connection_to(node, deadline_ms))
        return decode(SnapshotInfo, await self._call_once(connection, "snapshot", (self._requests.group,), deadline_ms))

    async def ask(self, node: str, method: str, params: tuple[object, ...], deadline_ms: int, *, keep_connection: bool = False) -> object:
        """Calls a method on the node with this name or address."""
        connection = await self._connection_to(node, deadline_ms)
        if keep_connection:
            connection.keep_open_until_ms = deadline_ms
        return await self._call_once(connection, method, params, deadline_ms, ARRIVAL_MS if keep_connection else 0)

    async def transfer(self, to: str, deadline_ms: int) -> None:
        before = await self._leader_name(deadline_ms)
        try:
            await self._to_leader_once("transfer", (self._requests.group, to), deadline_ms)
        except Uncertain:
            # The client drops its connection to a slow leader as soon as it finds the successor, which loses the response.
            with suppress(QuorateError):
                if (leader := await self._leader_name(deadline_ms)) != before and to in ("", leader):
                    return
            raise

    async def _leader_name(self, deadline_ms: int) -> str:
        return decode_status(await self._requests.to_leader("status", (), deadline_ms)).node

    async def reconfigure(self, change: MembershipChange, deadline_ms: int) -> None:
        if isinstance(change, ForcePrimary):
            await self._force_primary(change, deadline_ms)
            return
        await self._to_leader_once("reconfigure", (self._requests.group, _encode_change(change)), deadline_ms)

    async def _force_primary(self, change: ForcePrimary, deadline_ms: int) -> None:
        """Sends a forced promotion directly to the node being promoted. The request cannot go to the primary like other membership changes,
        because a forced promotion is used only when the primary has failed.
        """
        connection = await self._connection_to(change.name, deadline_ms)
        engine = decode_status(await self._call_once(connection, "status", (), deadline_ms)).engine
        if engine not in ("", "logship"):
            raise ChangeRefused(
                f"{change.name} runs {engine}, which elects its leader automatically; to change the leader, run: quorate leader transfer"
            )
        try:
            await self._requests.send(connection, "reconfigure", (self._requests.group, _encode_change(change)), deadline_ms)
        except (DeadlinePassed, ConnectionLost) as error:
            reason = "the request timed out" if isinstance(error, DeadlinePassed) else error.message
            raise Uncertain(
                f"the outcome of promoting {change.name} to primary is unknown: {reason}; check `quorate status` before retrying"
            ) from None

    async def check(self, change: VoterChange, deadline_ms: int) -> None:
        """Raises `ChangeRefused` if the change would stop writes, or risk a second cluster."""
        if await self._objection_to(change, deadline_ms):
            await sleep(self._requests.timing, self._check_wait_ms(deadline_ms))
            if objection := await self._objection_to(change, deadline_ms):
                action = {AddLearner: "adding", PromoteLearner: "promoting", RemoveMember: "removing"}[type(change)]
                raise ChangeRefused(f"{action} {subject_of(change)} {objection} (to proceed anyway, use --force or force=True)")

    async def _objection_to(self, change: VoterChange, deadline_ms: int) -> str:
        group = await self._group(deadline_ms)
        if any(member.name == subject_of(change) and member.active is False for member in group.members):
            return ""  # Waiting for its status would only delay the repair.
        until_ms = self._requests.timing.now_ms() + self._check_wait_ms(deadline_ms)
        statuses: dict[str, NodeStatus] = {}

        async def query(member: Member | MemberStatus) -> None:
            self._network.find(member.name, member.client_address)
            with suppress(QuorateError):  # A node that this client cannot reach must not block a repair.
                status = await self.status(member.name, until_ms)
                if (status.node, status.storage) == (member.name, member.storage):
                    statuses[member.name] = status

        new = [change.member] if isinstance(change, AddLearner) else []
        await asyncio.gather(*map(query, new), *map(query, group.members))
        return objection_to(change, group, statuses)

    def _check_wait_ms(self, deadline_ms: int) -> int:
        """Leaves most of a short timeout to the change itself."""
        return max(1, min(CHECK_WAIT_MS, (deadline_ms - self._requests.timing.now_ms()) // 5))

    async def add(self, member: Member, deadline_ms: int, *, force: bool) -> Member:
        """Adds a node as a learner and returns the added member. If `member` lacks a storage ID or a member number, this method fills in
        the missing value.
        """
        group = await self._group(deadline_ms)
        if any(other.name == member.name for other in group.members):
            raise ChangeRefused(f"{member.name} is already a member; if it has lost its disk, run: quorate member replace {member.name}")
        if not member.number:
            member = replace(member, number=_free_number(group))
        member = await self._with_storage(member, deadline_ms)
        if not force:
            await self.check(AddLearner(member), deadline_ms)
        await self.reconfigure(AddLearner(member), deadline_ms)
        return member

    async def remove(self, name: str, deadline_ms: int) -> None:
        """Removes a member. In a service group, which follows the default group, it is no error if the member is gone already."""
        try:
            await self.reconfigure(RemoveMember(name), deadline_ms)
        except ChangeRefused, Uncertain:  # The connection to a leader that removes itself can close before the response.
            if self._requests.group.startswith(OWN_GROUP) and self._requests.timing.now_ms() < deadline_ms:
                with suppress(QuorateError):
                    if all(each.name != name for each in await self.members(deadline_ms)):
                        return
            raise

    async def remove_voter(self, name: str, default: GroupStatus, deadline_ms: int) -> None:
        """Removes a present or future voter from a service group, after giving that group time to gain the default group's new voters."""
        staying, until_ms = {each.name for each in default.members if each.voter} - {name}, self._halfway_ms(deadline_ms)
        while True:
            members = await self.members(deadline_ms)
            if not any(each.name == name and (each.voter or each.promote) for each in members):
                return None
            if staying <= {each.name for each in members if each.voter} or self._requests.timing.now_ms() >= until_ms:
                return await self.remove(name, deadline_ms)
            await sleep(self._requests.timing, ALIGNMENT_POLL_MS)

    async def replace(self, name: str, storage: str, deadline_ms: int) -> Member:
        """Removes a member that has lost its disk, and adds the node again as a learner. A former voter is promoted automatically."""
        group = await self._group(deadline_ms)
        old = next((member for member in group.members if member.name == name), None)
        if old is None:
            known = ", ".join(member.name for member in group.members)
            raise BadRequest(f"{name!r} is not a member; the members are {known}")
        # The member needs a new member number. A node with a new disk restarts its incarnation counter at 1, so with the old member number
        # it would reuse proposal IDs.
        new = Member(
            old.name,
            _free_number(group),
            storage,
            promote=old.voter or old.promote,
            voter=False,
            peer_address=old.peer_address,
            client_address=old.client_address,
        )
        new = await self._with_storage(new, deadline_ms)
        if new.storage == old.storage:
            raise ChangeRefused(f"{name} still has its original disk ({old.storage}), so there is nothing to replace")
        await self.reconfigure(RemoveMember(name), deadline_ms)
        await self.reconfigure(AddLearner(new), deadline_ms)
        return new

    async def _with_storage(self, member: Member, deadline_ms: int) -> Member:
        if member.storage:
            return member
        if not member.client_address:
            raise BadRequest(f"cannot identify the disk of {member.name}: specify either its storage ID or its client address")
        identity = await self.identity(member.client_address, deadline_ms)
        if identity.node != member.name:
            raise BadRequest(f"the node at {member.client_address} is {identity.node}, not {member.name}")
        if identity.cluster_id and (await self.status(None, deadline_ms)).cluster_id not in ("", identity.cluster_id):
            raise ChangeRefused(f"{member.name} has data from another cluster: start it with an empty data directory first")
        return replace(member, storage=identity.storage)

    async def _to_leader_once(self, method: str, params: tuple[object, ...], deadline_ms: int) -> None:
        await self._requests.to_leader_once(method, params, deadline_ms, advice="check the member list")

    async def _call_once(
        self, connection: Connection, method: str, params: tuple[object, ...], deadline_ms: int, arrival_ms: int = 0
    ) -> object:
        """Sends one request to one node, without retries. A response that is arriving at the deadline gets `arrival_ms` more."""
        node = connection.peer_name
        try:
            try:
                return await self._requests.send(connection, method, params, deadline_ms)
            except DeadlinePassed as late:
                return await self._requests.await_arriving(connection, late, deadline_ms + arrival_ms)
        except (DeadlinePassed, ConnectionLost, NotSent) as error:
            reason = "the request timed out" if isinstance(error, DeadlinePassed) else error.message
            raise Unavailable(f"{node}: {reason}") from None

    async def _query(self, node: str, method: str, deadline_ms: int) -> object:
        """Sends a request without side effects to one node, and repeats it once if the connection fails, because a relay may work."""
        connection = await self._connection_to(node, deadline_ms)
        try:
            return await self._call_once(connection, method, (), deadline_ms)
        except Unavailable:
            if connection.is_open or not self._member_at(node):
                raise
        return await self._call_once(await self._connection_to(node, deadline_ms), method, (), deadline_ms)

    async def _connection_to(self, node: str, deadline_ms: int) -> Connection:
        """Waits for a connection to the node with this name or address. The connection to a member may be a relayed one."""
        member = self._member_at(node)
        while True:
            if self._network.is_closed:
                raise self._network.closed()
            endpoint = self._find(node, is_member=bool(member))
            if endpoint is not None and endpoint.connection is not None and endpoint.is_responsive and node != member:
                return endpoint.connection
            if member and (connection := self._relays.connection_to(member)) is not None:
                return connection
            if member:
                self._relays.reach(member)
                if member in self._relays.problems:
                    self._relays.explore()
            if endpoint is not None and endpoint.awaits_comparison:
                self._network.open_all()
                self._network.request_status(endpoint)
            elif endpoint is not None:
                if endpoint.connection and endpoint.has_answered and not (member and self._relays.is_worth_waiting(member, endpoint)):
                    return endpoint.connection
                self._network.open(endpoint)
            if self._requests.timing.now_ms() >= deadline_ms:
                advice = NOT_A_MEMBER if self._relays.members and not (member or (endpoint and endpoint.name)) else ""
                problems = filter(None, (endpoint.problem if endpoint else "", self._relays.problems.get(member), advice))
                raise Unavailable(f"{endpoint or node} is not responding: {'; '.join(problems) or 'no response yet'}")
            await sleep(self._requests.timing, CONNECT_POLL_MS)

    def _member_at(self, node: str) -> str:
        """Returns the member that has this name, or that alone advertises this address. Returns an empty string if there is none."""
        names = [name for name, address in self._relays.members.items() if node in (name, address)]
        return names[0] if len(names) == 1 else ""

    def _find(self, node: str, *, is_member: bool) -> Endpoint | None:
        check_instance("node", node, str, "a name or an address")
        found = self._network.find(node, None)
        if found is None and ":" in node:
            (host, port), *_ = parse([node], self._network.credentials)
            found = self._network.find(None, join_address(host, port))
        if found is None and not is_member:
            known = ", ".join(str(endpoint) for endpoint in self._network.endpoints)
            raise BadRequest(f"unknown node {node!r}; known nodes: {known}")
        return found

    def _halfway_ms(self, deadline_ms: int) -> int:
        """Returns the time halfway between now and the deadline. The client waits for a leader only until then, so that it still has time
        to query another node.
        """
        now_ms = self._requests.timing.now_ms()
        return now_ms + max(1, (deadline_ms - now_ms) // 2)


def _free_number(group: GroupStatus) -> int:
    if group.free_number is None:
        raise ChangeRefused(f"cannot add a member: all {NUMBER_MAX} member numbers have been used, and numbers cannot be reused")
    return group.free_number


def _encode_change(change: MembershipChange) -> list[object]:
    """Returns the wire representation of a membership change."""
    match change:
        case AddLearner(member):
            return ["add", member.name, member.number, member.storage, member.promote, member.peer_address, member.client_address]
        case PromoteLearner(name):
            return ["promote", name]
        case RemoveMember(name):
            return ["remove", name]
        case MoveMember(name, peer_address, client_address):
            return ["move", name, peer_address, client_address]
        case ForcePrimary(name):
            return ["promote_by_hand", name]
        case _:
            raise BadRequest(f"change must be a membership change that a client can request, got {change!r}")
