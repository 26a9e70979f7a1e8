"""Injects membership changes and disk losses. After a disk loss, the member is replaced.

A node's disk is destroyed only if the other nodes can form a quorum, because data lost by a majority cannot be recovered. The simulator
follows the same rule. A corrupt disk is moved aside and never deleted, whereas a wiped disk is deleted. A membership change is applied to
every replication group. The default group is changed last, because it determines which nodes belong to the cluster.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

from quorate.clock import monotonic
from quorate.cluster.client import Client, connect
from quorate.cluster.client.replicas import check_replicas, rebuild_replica
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.targets import Capability, Target
from quorate.errors import BadRequest, ChangeRefused, QuorateError, Unavailable
from quorate.testkit.chaos.faults import claims, disk_operations
from quorate.testkit.chaos.faults.copies import killed, roll_back_disk, run_clone
from quorate.testkit.chaos.faults.devices import NodeFaults
from quorate.testkit.chaos.faults.disks import Disks, disks_of
from quorate.testkit.chaos.faults.injection import Injection, Injector, finish_in_thread
from quorate.testkit.chaos.faults.kinds import (
    Clone,
    CorruptState,
    DamageSnapshot,
    FlipBit,
    Learner,
    LostWrites,
    NotAFault,
    Remove,
    RollBackDisk,
    ShortenLog,
    WipeDisk,
)
from quorate.testkit.chaos.faults.snapshots import damage_snapshot

CHANGE_S = 30.0
"""The timeout of a membership change. A change waits for a majority, and a promotion also waits for the learner to catch up."""
REQUEST_S = 5.0
RETRY_S = 0.2
REJECT_TIMEOUT_S = 20.0
"""How long to wait for a node with a damaged log to be rebuilt or to exit."""
REFUSED = "quorate member replace"
"""Text that appears in a node's last log lines if the node refused to start because its disk is corrupt."""
LAST_LINES = 3
DESTROY = "destroy the disk of"


async def every_group(client: Client) -> list[Client]:
    """Returns one client for each group, with the default group last."""
    others = sorted(set((await client.status()).groups) - {DEFAULT_GROUP})
    return [*map(client.group, others), client]


class MemberInjector(Injector):
    """Injects the faults that need `Capability.MEMBERS` or `Capability.FILES`."""

    def __init__(self, cluster: Target) -> None:
        self._cluster = cluster
        self._claimed: set[str] = set()

    @property
    def _disks(self) -> Disks:
        return disks_of(self._cluster)

    async def begin(self, injection: Injection) -> None:
        match injection.fault:
            case DamageSnapshot():
                for name in injection.nodes:
                    await damage_snapshot(self._disks, injection, name)
            case Remove() | Learner():
                await self._remove(injection, is_learner=isinstance(injection.fault, Learner))
            case CorruptState():
                await self._corrupt_state(injection)
            case WipeDisk() | LostWrites():
                await self._lose_disks(injection)

    async def _remove(self, injection: Injection, *, is_learner: bool) -> None:
        earlier = await finish_in_thread(claims.add, self._cluster, injection)
        async with self._client() as client:
            if absent := set(injection.nodes) - {member.name for member in await client.members()}:
                raise ChangeRefused(f"{min(absent)} is not a member, so it cannot be removed; run `quorate chaos heal` to add it back")
            if earlier:  # The leader refuses a removal that loses the quorum, but only once it has noticed the other fault.
                await self._check_quorum_without(injection.nodes, earlier, "remove")
            for name in injection.nodes:
                injection.restore.append(name)
                self._claimed.add(name)
                for group in await every_group(client):
                    if name in {member.name for member in await group.members()}:
                        await group.remove_member(name, force=True)
                    if is_learner:
                        await self._add(group, name, promote=False)
                injection.add("members changed", 1)

    async def _corrupt_state(self, injection: Injection) -> None:
        await self._claim_data(injection, "corrupt the state of")
        for name in injection.nodes:
            await NodeFaults(self._cluster).corrupt_state(name, DEFAULT_GROUP)
            injection.restore.append(name)
            injection.add("states corrupted", 1)
        with suppress(QuorateError):  # Another fault can delay the detection until this one ends.
            async with self._client() as client:
                injection.notes.append((await check_replicas(client, DEFAULT_GROUP)).detail)

    def active_faults(self) -> list[str]:
        return sorted(f"{verb} {node}" for verb, node, _ in claims.active(self._cluster))

    def release_claims(self) -> None:
        self._claimed.update(claim.node for claim in claims.active(self._cluster))
        claims.release(self._cluster)

    def is_initial_member(self, name: str) -> bool:
        """Returns True if healing must make the node a voter. On Compose, that applies only to a node that a fault has claimed."""
        return not self._cluster.record.nodes[name].join if isinstance(self._cluster, LocalCluster) else name in self._claimed

    async def rebuild(self, name: str) -> None:
        """Rebuilds diverged replicas until the node agrees with the majority of the default group."""
        deadline, reason = monotonic() + CHANGE_S, "no majority has confirmed its state"
        while monotonic() < deadline:
            try:
                async with self._client() as client:
                    report = await check_replicas(client, DEFAULT_GROUP)
                    if report.result != "diverged" and name in report.hashes and report.majority:
                        return
                    for each in report.diverged:
                        await rebuild_replica(client, DEFAULT_GROUP, each, timeout=CHANGE_S)
            except QuorateError as error:
                reason = error.message
            await asyncio.sleep(RETRY_S)
        raise Unavailable(f"cannot rebuild the replica of {name}: {reason}")

    async def _claim_data(self, injection: Injection, action: str) -> None:
        """Raises NotAFault unless the fault is the only one to damage its nodes' data, and the other nodes can rebuild that data."""
        earlier = await finish_in_thread(claims.add, self._cluster, injection)
        # A fault that copies the disk waits for the node to become ready, which a removed node does not.
        allowed = (Learner.verb,) if isinstance(injection.fault, RollBackDisk | Clone) else (Learner.verb, Remove.verb)
        for verb, name, _ in earlier:
            if name in injection.nodes and verb not in allowed:
                raise NotAFault(f"{injection.fault.verb}: `{verb} {name}` is still active; wait for its end, or run `quorate chaos heal`")
        await self._check_quorum_without(injection.nodes, earlier, action)

    async def _lose_disks(self, injection: Injection) -> None:
        await self._claim_data(injection, DESTROY)
        for name in injection.nodes:
            injection.restore.append(name)
            self._claimed.add(name)
            await finish_in_thread(self._damage, injection, name)
            await finish_in_thread(self._cluster.start, name)

    def _damage(self, injection: Injection, name: str) -> None:
        disks, id, seed = self._disks, injection.id, injection.seed
        match injection.fault:
            case WipeDisk():
                with killed(disks, name, id):
                    disks.apply(disk_operations.wipe, name)
                injection.add("disks lost", 1)
            case FlipBit():
                with killed(disks, name, id):
                    injection.notes.append(f"{name}: flipped a bit in {disks.apply(disk_operations.flip_bit, name, id, seed)}")
                injection.add("bits flipped", 1)
            case ShortenLog():
                with killed(disks, name, id):
                    injection.notes.append(f"{name}: truncated {disks.apply(disk_operations.shorten_log, name, id, seed)}")
                injection.add("logs shortened", 1)
            case RollBackDisk():
                roll_back_disk(disks, name, id)
                injection.add("disks rolled back", 1)
            case Clone():
                injection.notes.append(f"The clone's last log line: {run_clone(disks, name, id)}")
                injection.add("clones started", 1)

    async def _exits_on_startup(self, name: str) -> bool:
        """Returns True if a newly started node exits without becoming ready."""
        deadline = monotonic() + REJECT_TIMEOUT_S
        while self._cluster.is_running(name):
            status = (await finish_in_thread(self._cluster.statuses))[name]
            if (status is not None and status.ready) or monotonic() >= deadline:
                return False
            await asyncio.sleep(RETRY_S)
        return True

    async def end(self, injection: Injection) -> None:
        try:
            await self._restore(injection)
        finally:
            claims.release(self._cluster, injection.id)

    async def _restore(self, injection: Injection) -> None:
        for name in injection.restore:
            match injection.fault:
                case Remove() | WipeDisk():
                    await self.make_member(name)
                case LostWrites():
                    if isinstance(injection.fault, RollBackDisk | Clone):
                        await finish_in_thread(self._disks.apply, disk_operations.delete_copy, name, injection.id)
                    # The others normally rebuild the node. Where they cannot, as with log shipping, it exits and needs an empty disk.
                    if not await self.start(name) and await self._exits_on_startup(name):
                        await self.start(name)
                case CorruptState():
                    await self.rebuild(name)
                case Learner():
                    # If `begin` was interrupted, the node may have been removed and not yet added back.
                    await self.make_member(name)
                    await self.make_voter(name)

    async def start(self, name: str) -> bool:
        """Starts a stopped node. If the node last exited because its disk is corrupt, it rejoins with an empty disk.

        Returns True if the disk was replaced.
        """
        if self._cluster.is_running(name):
            return False
        last_lines = await finish_in_thread(self._cluster.log_lines, name, LAST_LINES)
        if not self._cluster.has(Capability.FILES) or not any(REFUSED in line for line in last_lines):
            await finish_in_thread(self._cluster.start, name)
            return False
        await self._check_quorum_without((name,), claims.active(self._cluster), DESTROY)
        await finish_in_thread(self._set_disk_aside, name)
        await self.make_member(name)
        return True

    async def make_member(self, name: str) -> None:
        """Adds the node to the cluster, keeping the data on its disk. The node becomes a voter once it has caught up."""
        await finish_in_thread(self._cluster.start, name)
        await self._in_every_group(lambda group: self._add_or_replace(group, name))

    async def _add_or_replace(self, group: Client, name: str) -> None:
        members = {member.name: member for member in await group.members()}
        identity = await group.identity(self._cluster.client_address(name))
        if name not in members:
            await self._add(group, name, promote=True)
        elif members[name].storage != identity.storage:
            await group.replace_member(name)

    async def make_voter(self, name: str) -> None:
        """Promotes a learner once it has caught up. Does nothing for a voter."""
        await self._in_every_group(lambda group: self._promote(group, name))

    async def _promote(self, group: Client, name: str) -> None:
        if any(member.name == name and not member.voter for member in await group.members()):
            await group.promote_member(name, force=True)

    async def _in_every_group(self, change: Callable[[Client], Awaitable[None]]) -> None:
        """Applies a change to every replication group. Failures are retried, because a learner might need time to catch up or an election
        might intervene.
        """
        deadline = monotonic() + CHANGE_S
        async with self._client() as client:
            while True:
                try:
                    for group in await every_group(client):
                        await change(group)
                    return
                except QuorateError as error:
                    # Each change first reads the membership, so a change with an unknown outcome is safe to retry.
                    if isinstance(error, BadRequest) or monotonic() >= deadline:
                        raise
                await asyncio.sleep(RETRY_S)

    async def _add(self, group: Client, name: str, *, promote: bool) -> None:
        address = self._cluster.client_address(name)
        identity = await group.identity(address)
        await group.add_member(
            name,
            storage=identity.storage,
            peer_address=identity.peer_address,
            client_address=identity.client_address or address,
            promote=promote,
            force=True,
        )

    async def _check_quorum_without(self, names: tuple[str, ...], others: list[claims.Claim], action: str) -> None:
        """Raises NotAFault if any group would lack a quorum without the given nodes and those of the other active faults."""
        statuses = await finish_in_thread(self._cluster.statuses)
        absent = {*names, *(other.node for other in others)}
        ready = {status.node: status.groups for status in statuses.values() if status is not None and status.ready}
        if not any(DEFAULT_GROUP in hosted for hosted in ready.values()):
            raise Unavailable(
                f"cannot {action} {', '.join(names)} now, because no node is ready to confirm that the remaining nodes would form a "
                "quorum; wait for a node to become ready, or run `quorate chaos heal`"
            )
        for group, status in (each for hosted in ready.values() for each in hosted.items()):  # A node's view can be outdated.
            voters = [member.name for member in status.members if member.voter]
            left = [name for name in voters if name not in absent and name in ready]
            if len(left) <= len(voters) // 2:
                where = "" if group == DEFAULT_GROUP else f" of group {group}"
                awaited = f"the end of {' and '.join(f'`{verb} {node}`' for verb, node, _ in others)}" if others else "the other nodes"
                raise NotAFault(
                    f"cannot {action} {', '.join(names)} now, because acknowledged writes would be lost: the "
                    f"remaining voters ({', '.join(left) or 'none'}) are not a quorum of the voters {', '.join(voters)}{where}; "
                    f"wait for {awaited}, or run `quorate chaos heal`"
                )

    def _set_disk_aside(self, name: str) -> None:
        with self._disks.preventing_starts():
            if not self._cluster.is_running(name):
                self._disks.apply(disk_operations.set_aside, name)

    def _client(self) -> AbstractAsyncContextManager[Client]:
        return connect(self._cluster.endpoints, timeout=REQUEST_S, credentials=self._cluster.credentials)
