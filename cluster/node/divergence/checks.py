"""Compares the states of each group's replicas, periodically and on request. The model is etcd's corruption check.

The leader names the last index of its log, and each replica hashes its state as of that index. The request precedes later entries on the
peer links, so a check normally writes nothing to the log or the disk.

Invariant: a replica is stopped only if a majority of the voters has contradicted it in two consecutive comparisons, and its state machine
declares that equal states have equal snapshots.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import suppress

from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.config.settings import UNSAFE, NodeConfig
from quorate.cluster.node.divergence.calls import ChunkRequest, HashRequest, PadRequest, PeerCalls, Request, SnapshotRequest, Verdict
from quorate.cluster.node.divergence.comparison import NOT_CANONICAL, Comparison
from quorate.cluster.node.divergence.quarantine import Quarantine, QuarantineStage, take_snapshot
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.state_hash import hash_in_steps
from quorate.cluster.wire.codec import pack_value
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import OPERATOR, audited
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.logs import logger
from quorate.protocols.core import NodeId
from quorate.protocols.core.machine import hooks_of
from quorate.protocols.shared.sessions import touch

LAG_S_MAX = 10.0
"""How long a replica waits to reach the requested index. A replica that is further behind is compared in a later check."""
PAD_COUNT = 256
"""The number of entries in one padding. Fast Paxos uses a snapshot only after this many further entries."""
STOPPING_VERSION = 4
"""The command version from which replicas are stopped. Before it, a node could be downgraded to a release that ignores the quarantine."""
PASSED = "the replica had already passed the index"
DIVERGED = "the replica has diverged and is out of service"


class ReplicaChecks:
    """Checks the groups that this node leads, and takes part in the checks of the other leaders."""

    def __init__(
        self,
        node: HostingNode,
        config: NodeConfig,
        alarms: Alarms,
        network: PeerNetwork,
        quarantines: Mapping[str, Quarantine],
    ) -> None:
        self._node = node
        self._config = config
        self._alarms = alarms
        self._network = network
        self._quarantines = quarantines
        self.calls = PeerCalls(node, network, self._serve)
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._log = logger()

    def methods(self) -> dict[str, Method]:
        def handler(work: Callable[..., Coroutine[object, object, object]]) -> Callable[..., None]:
            def handle(connection: ServerConnection, id: int, *params: str) -> None:
                self._node.answer(connection, id, work(*params))

            return handle

        return {
            "replicas_check": Method(handler(self.check), (str,), OPERATOR),
            "replica_rebuild": Method(
                handler(self.rebuild), (str, str), lambda group, source: audited(f"rebuild group {group} from {source}")
            ),
        }

    def on_hosted(self, replica: Replica) -> None:
        if replica.state is ReplicaState.SUSPENDED:
            self._raise_stopped(replica, "before the last restart")

    async def keep_checking(self) -> None:
        """Checks one group at a time, spread evenly over the interval."""
        while True:
            replicas = list(self._node.replicas)
            for replica in replicas:
                await asyncio.sleep(self._config.replicas.check_interval_s / len(replicas))
                if replica.is_leader and len(replica.core.configuration.members) > 1 and _hash_version(replica):
                    with suppress(QuorateError):  # This node is no longer the leader.
                        await self.check(replica.group)

    # The leader

    async def check(self, group: str) -> dict[str, object]:
        """Compares the replicas of a group that this node leads, acts on the outcome, and returns a report."""
        replica = self._node.replica(group)
        async with self._locks[group]:
            first = found = await self._compare(replica)
            if first.differs and _hash_version(replica):
                self._log.warning("replicas differ and are compared again", group=group, hashes=str(first))
                found = await self._compare(replica)
            elif first.differs:
                found = Comparison(first.index, first.voters, {}, dict.fromkeys(first.hashes, NOT_CANONICAL) | first.problems)
            may_stop = self._config.engine not in UNSAFE and self._network.identity.commands_version >= STOPPING_VERSION
            outvoted = tuple(name for name in found.minority if may_stop and name in first.minority)
            if found.differs or found.majority:
                verdict = Verdict(self.calls.new_id(), found.index, str(found) if found.differs else "", outvoted)
                deliveries = asyncio.gather(*(self.calls.call(group, name, verdict) for name in found.hashes), return_exceptions=True)
                with suppress(TimeoutError):  # A stalled disk must not block the later checks.
                    await asyncio.wait_for(deliveries, LAG_S_MAX)
        diverged = [*found.minority, *(name for name, problem in found.problems.items() if problem == DIVERGED)]
        result = "diverged" if found.differs or diverged else "incomplete" if found.problems else "equal"
        if result == "incomplete" and any(map(self._network.is_up, found.problems)):
            self._log.info("some replicas could not be compared", group=group, problems=found.problems)
        return {
            "group": group,
            "result": result,
            "index": found.index,
            "hashes": found.hashes,
            "problems": found.problems,
            "majority": found.majority,
            "diverged": diverged,
        }

    async def _compare(self, replica: Replica, pad_count: int = 0) -> Comparison:
        if not replica.is_leader:
            raise replica.not_leader()
        members = replica.core.configuration
        found = Comparison(replica.core.status.last + pad_count, members.voters)
        request = HashRequest(self.calls.new_id(), found.index, self._scheme(replica))
        calls = [self.calls.call(replica.group, name, request) for name in members.names]
        _pad(replica, pad_count)
        for name, reply in zip(members.names, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            if isinstance(reply, bytes):
                found.hashes[name] = reply.decode()
            else:
                found.problems[name] = str(reply)
        if PASSED in found.problems.values() and not pad_count:
            # The request was overtaken, or a Fast Paxos follower learned of entries before its leader. A later index leaves a margin.
            return await self._compare(replica, PAD_COUNT)
        return found

    def _scheme(self, replica: Replica) -> str:
        return f"{self._config.for_group(replica.group).machine} {_hash_version(replica)}.{GroupMachine.state_hash_version}"

    # Every replica

    def _serve(self, group: str, request: Request) -> bytes | Awaitable[bytes]:
        replica, quarantine = self._node.replica(group), self._quarantines[group]
        if isinstance(request, PadRequest):  # A replica that is rejoining can be elected, and then serves its own request.
            _pad(replica, PAD_COUNT)
            return b""
        if quarantine.stage is not QuarantineStage.SERVING:
            raise Unavailable(DIVERGED)
        replica.check_running()
        match request:
            case HashRequest():
                return self._on_hash_request(replica, request)
            case Verdict():
                return self._on_verdict(quarantine, request)
            case SnapshotRequest():
                return _snapshot(replica, request.index)
            case ChunkRequest():
                return asyncio.to_thread(quarantine.read_chunk, request.snapshot, request.offset)

    def _on_hash_request(self, replica: Replica, request: HashRequest) -> Awaitable[bytes]:
        if request.scheme != (scheme := self._scheme(replica)):
            raise Unavailable(f"the replica hashes its state as {scheme!r}, but the leader as {request.scheme!r}")
        machine = replica.applier.machine
        assert isinstance(machine, GroupMachine), machine
        frozen = replica.applier.capture(request.index, machine.freeze_comparable)
        if frozen is None:
            raise Unavailable(PASSED)
        return self._hash(replica, frozen)

    async def _hash(self, replica: Replica, frozen: Awaitable[Callable[[], Iterator[bytes]]]) -> bytes:
        try:
            async with asyncio.timeout(LAG_S_MAX):
                encode = await frozen
        except TimeoutError:
            raise Unavailable(f"the replica did not apply the entry within {LAG_S_MAX:g} s") from None
        try:
            return (await replica.scheduler.run(hash_in_steps(encode()), self)).encode()
        except (LookupError, TypeError, ValueError) as error:
            self._log.error("the state cannot be encoded", group=replica.group, exc_info=error)
            return f"unreadable on {replica.node}".encode()  # The name keeps unreadable replicas from forming a majority.

    async def _on_verdict(self, quarantine: Quarantine, verdict: Verdict) -> bytes:
        replica = quarantine.replica
        if verdict.index <= quarantine.suspect_index or quarantine.stage is not QuarantineStage.SERVING:
            return b""
        if replica.node in verdict.outvoted:
            self._raise_stopped(replica, verdict.difference)
            progress = replica.core.status.progress
            heirs = [name for name in progress if name in replica.core.configuration.voters and name not in verdict.outvoted]
            await quarantine.enter(max(heirs, key=lambda name: progress[name].match, default=None))
        elif verdict.difference and not verdict.outvoted:
            text = (
                f"The replicas of group {replica.group} differ ({verdict.difference}), and none of them was stopped. Decide which state is "
                f"correct, and run `quorate --group {replica.group} replicas rebuild NODE --from SOURCE` for each other replica."
            )
            self._alarms.set(AlarmKind.REPLICA_DIVERGED, text, subject=replica.group)
        else:
            self._alarms.clear(AlarmKind.REPLICA_DIVERGED, subject=replica.group)
        return b""

    def _raise_stopped(self, replica: Replica, evidence: str) -> None:
        text = (
            f"The replica of group {replica.group} has diverged ({evidence}) and is out of service. "
            f"Run `quorate replicas rebuild {replica.node}`."
        )
        self._alarms.set(AlarmKind.REPLICA_DIVERGED, text, subject=replica.group)

    async def rebuild(self, group: str, source: NodeId) -> None:
        """Replaces this node's state of a group with the state of `source`."""
        replica, quarantine = self._node.replica(group), self._quarantines[group]
        if self._config.engine in UNSAFE:
            raise BadRequest(f"{self._config.engine} cannot rebuild a replica; empty the node's disk and run `quorate member replace`")
        if source == replica.node:
            raise BadRequest(f"the source of a rebuild must be another node, got {source}")
        if replica.state.is_final:
            replica.check_running()
        try:
            if quarantine.stage is QuarantineStage.SERVING:
                # A source that cannot help must not cost the group a replica.
                await self.calls.call(group, source, SnapshotRequest(self.calls.new_id(), replica.applier.index))
                self._raise_stopped(replica, "according to an operator")
                await quarantine.enter(source)
            await quarantine.rebuild(self.calls, source)
        except Exception as error:
            raise Unavailable(f"cannot rebuild group {group} on {replica.node} from {source}: {error}") from error
        self._alarms.clear(AlarmKind.REPLICA_DIVERGED, subject=group)
        self._log.info("replica rebuilt", group=group, source=source)


def _hash_version(replica: Replica) -> int:
    """Returns the state machine's `state_hash_version`, or 0 if its snapshots are not known to be canonical."""
    return hooks_of(replica.machine).state_hash_version


def _pad(replica: Replica, count: int) -> None:
    for _ in range(count if replica.core.leader == replica.node else 0):
        replica.driver.feed(lambda: replica.propose_own(touch(0)))  # No session has the ID 0.


async def _snapshot(replica: Replica, index: int) -> bytes:
    return pack_value(await take_snapshot(replica, index))
