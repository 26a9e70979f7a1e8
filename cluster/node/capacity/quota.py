"""The storage quota, which keeps the state of all groups small enough to fit in a node's memory.

Every node hosts every group, so a leader can measure the whole store locally. The leader enforces the smallest quota of any voter. The
quota state is neither stored nor replicated. The rules are:

- Once the data has reached the quota, commands that add data are refused. Coordination commands (locks, leases, queue workers) can use a
  small reserve above the quota, because applications need these commands in order to remove data. Each service has its own reserve, which
  the growth of other services does not reduce.
- Current data takes priority over history. The leaders trim history to a fraction of the unused quota, so a delete always frees memory.
- Proposals in flight and the log since the last snapshot are also held in memory. Both are bounded in proportion to the quota. If
  proposals, log or untrimmed history use up the available memory, writes are refused only briefly, and clients retry them.
- A large deletion counts as data until it has been freed. Its size is unknown until then, so no refusal is final and nothing is trimmed.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.capacity.memory_limits import MemoryLimit
from quorate.cluster.node.monitoring.metrics import Reading
from quorate.cluster.node.services import HostingNode, Service
from quorate.cluster.replica.admission import AdmissionControl
from quorate.cluster.replica.applying import ENTRY_BYTES
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.security.exposure import is_loopback
from quorate.cluster.wire.tcp import split_address
from quorate.errors import Overloaded, QuorateError
from quorate.logs import logger
from quorate.protocols.core import MemoryUse, NodeId
from quorate.protocols.core.machine import hooks_of

MIB = 1 << 20
PROCESS_BYTES = 128 * MIB
"""The memory that the default quota leaves for the interpreter, its libraries, thread stacks and connection buffers."""
MEMORY_PER_QUOTA = 4
"""The number of bytes of memory that a node needs per byte of quota.

A node that installs a snapshot holds two copies of the store. The log and allocator fragmentation can double that amount.
"""
DEFAULT_BYTES_MIN = 16 * MIB

RESERVE_SHARE = 1 / 16
"""The extra space that coordination commands can use once the store is full, as a fraction of the quota."""
DELETION_GRACE_MS, DELETION_SHARE = 60_000, 7 / 8
"""For this time after a large deletion, the history may keep the memory of the deleted data, up to this share of the unused quota. Watches
need it to deliver the deletion.
"""
HISTORY_SHARE = 1 / 4
"""The fraction of the unused quota that history may use."""
TRIMMED_SHARE = 3 / 4
"""History is trimmed to this fraction of its budget, so that the next trim is not due immediately."""

IN_FLIGHT_SHARE, SNAPSHOT_SHARE, KEPT_LOG_SHARE, SEGMENT_SHARE = 1 / 16, 1 / 2, 1 / 4, 1 / 8
"""The fractions of the working memory (see `WORKING_BYTES_MIN`) that are allotted to four uses, in this order:

- proposals in flight
- the log growth that triggers a snapshot
- the log that is retained after a snapshot
- one log segment
"""
CATCH_UP_SHARE = 7 / 8
"""The fraction of the working memory up to which the log is kept for followers that are catching up. Writes stop if the log fills it."""
WORKING_BYTES_MIN = 32 * MIB
"""The minimum working memory, which is the budget for proposals in flight and the log.

The working memory normally equals the quota. This minimum keeps a tiny quota from throttling the cluster.
"""

CHECK_S = 1.0
"""The interval between quota checks when the write rate is low."""
UNMEASURED_SNAPSHOT_S = 10.0
"""The interval between snapshots whose purpose is to measure the size of a state machine.

Such snapshots are taken only while the quota is exceeded, and only for state machines that cannot report their own size.
"""


class QuotaLimit(NamedTuple):
    """A node's quota and where it comes from. A size of 0 means that there is no quota."""

    size_bytes: int
    source: str


def own_limit(config: NodeConfig, memory: Iterable[MemoryLimit]) -> QuotaLimit:
    """Returns the configured quota or, if there is none, a default derived from the tightest memory limit."""
    if config.store.quota_mib is not None:
        return QuotaLimit(config.store.quota_mib * MIB, "store.quota_mib")
    node_count = _local_node_count(config)
    limits = []
    for limit in memory:
        sharing = node_count if limit.is_shared else 1
        size = max(DEFAULT_BYTES_MIN, (limit.size_bytes // sharing - PROCESS_BYTES) // MEMORY_PER_QUOTA // MIB * MIB)
        limits.append(QuotaLimit(size, f"{limit.source} of {limit.size_bytes // MIB} MiB{f' for {sharing} nodes' if sharing > 1 else ''}"))
    return min(limits, default=QuotaLimit(0, "unknown memory"))


def own_memory_bytes(config: NodeConfig, memory: Iterable[MemoryLimit]) -> int | None:
    """Returns the memory that this node may use, or None if it is unknown."""
    return min((limit.size_bytes // (_local_node_count(config) if limit.is_shared else 1) for limit in memory), default=None)


def _local_node_count(config: NodeConfig) -> int:
    host = _machine(config.peer_address)
    return 1 + sum(_machine(member.peer) == host for name, member in config.members.items() if name != config.node)


def _machine(address: str) -> str:
    """Returns a name for the machine at `address`. Addresses that are known to be on the same machine get the same name."""
    return "localhost" if is_loopback(address) else split_address(address)[0]


def with_bounded_log(config: NodeConfig, limit: QuotaLimit) -> NodeConfig:
    """Returns the configuration with its log sizes reduced to fit a small quota.

    The segment size matters because whole segments are read into memory. This happens during recovery, and when the records of idle groups
    are rewritten.
    """
    if not limit.size_bytes:
        return config
    working_mib = max(limit.size_bytes, WORKING_BYTES_MIN) // MIB
    bounded = {
        "keep_mib": min(config.log.keep_mib, int(working_mib * KEPT_LOG_SHARE / (1 + len(config.groups)))),
        "segment_mib": min(config.log.segment_mib, int(working_mib * SEGMENT_SHARE)),
    }
    return config.model_copy(update={"log": config.log.model_copy(update=bounded)})


@dataclass(slots=True)
class _GroupUsage:
    """The last measurement of one group."""

    replica: Replica
    service: Service
    memory_use: Callable[[], MemoryUse] | None
    is_freeing: Callable[[], bool]
    was_freeing: bool = False
    measured_at: tuple[int, ...] = ()
    data_bytes: int = 0
    history_bytes: int = 0
    log_bytes: int = 0
    trimming: asyncio.Task[None] | None = None

    def measure(self) -> bool:
        """Updates the group's measurements, and returns True if the group has changed since the last call."""
        applied, snapshots = self.replica.applier.index, self.replica.snapshots
        if self.measured_at == (now := (applied, snapshots.index, snapshots.uncovered_bytes)) and not self.was_freeing:
            return False
        self.measured_at, self.was_freeing = now, self.is_freeing()
        self.data_bytes, self.history_bytes = self.memory_use() if self.memory_use is not None else MemoryUse(snapshots.size)
        self.log_bytes = snapshots.uncovered_bytes + ENTRY_BYTES * max(0, applied - snapshots.index)
        return True


class Quota(AdmissionControl):
    """Measures the store of one node, and admits or refuses proposals in the groups that the node leads."""

    def __init__(self, node: HostingNode, own: QuotaLimit, peer_limits: Callable[[], Mapping[NodeId, int]]) -> None:
        """Creates the quota. `peer_limits` returns the quota in bytes that each peer has announced."""
        self.own = own
        self.limit_bytes = own.size_bytes
        """The smallest quota among this node and the voters, or 0 if none of these nodes has a quota."""
        self.limiting_node = node.name
        self._node = node
        self._log = logger()
        self._peer_limits = peer_limits
        self._groups: dict[str, _GroupUsage] = {}
        self._data_bytes = self._history_bytes = self._log_bytes = 0
        self._unchecked_bytes = 0
        self._deleted_bytes = self._deleted_ms = 0
        self._was_exceeded = False
        self._exceeded_count = 0
        self._reserve_start_bytes: dict[Service, int] = {}
        """For each service, the size of its own data to which its reserve is added.

        The data size is measured whenever a coordination command arrives. This value is the smallest measurement since the quota was
        exceeded.
        """
        self._next_unmeasured_snapshot_ms = 0

    def add(self, replica: Replica, service: Service) -> None:
        """Starts enforcing the quota on a hosted group. `service` is the service that owns the group's state machine."""
        hooks = hooks_of(replica.machine)
        self._groups[replica.group] = _GroupUsage(replica, service, hooks.memory_use, hooks.is_freeing)
        replica.admission = self

    @property
    def used_bytes(self) -> int:
        """The memory used by the data and history of all groups."""
        self._measure()
        return self._data_bytes + self._history_bytes

    @property
    def is_exceeded(self) -> bool:
        self._measure()
        return 0 < self.limit_bytes <= self._data_bytes

    def status(self) -> dict[str, object]:
        limit = {"quota_bytes": self.limit_bytes, "quota_node": self.limiting_node}
        return limit | {"store_bytes": self.used_bytes, "data_bytes": self._data_bytes, "is_over_quota": self.is_exceeded}

    def readings(self) -> Iterable[Reading]:
        yield "store_bytes", {}, self.used_bytes
        yield "store_quota_bytes", {}, self.limit_bytes
        yield "store_quota_exceeded", {}, self.is_exceeded
        for name, group in self._groups.items():
            yield "group_data_bytes", {"group": name}, group.data_bytes
            yield "group_history_bytes", {"group": name}, group.history_bytes
            yield "group_log_bytes", {"group": name}, group.log_bytes

    # Admission.

    def admit(self, group: str, command: bytes, size: int) -> None:
        if self._measure():
            self._make_room()
            self._log_state_change()
        limit, service = self.limit_bytes, self._groups[group].service
        if self._data_bytes + self._history_bytes + self.in_flight_bytes + size > limit and service.may_use_quota_reserve(command):
            limit = self._limit_with_reserve(self._groups[group])
        if self._data_bytes >= limit and not self._is_freeing:
            if service._may_exceed_quota(command, self._exceeded_count):
                return
            raise Overloaded(
                f"the storage quota is exceeded: the data uses {self._data_bytes / MIB:,.1f} MiB, and the quota of "
                f"{self.limiting_node} is {self.limit_bytes // MIB:,} MiB; delete data, or raise store.quota_mib",
                quota_bytes=self.limit_bytes,
            )
        room = self._room(limit)
        # A single write is allowed to exceed the available memory. Otherwise a very large write could never be admitted.
        if room <= 0 or (self.in_flight_bytes and self.in_flight_bytes + size > room):
            raise Overloaded(f"{self._node.name} is freeing memory to stay within its storage quota; retry shortly")

    def _limit_with_reserve(self, group: _GroupUsage) -> int:
        """Returns the size limit for coordination commands, which includes their reserve.

        The reserve is added to the data size rather than to the quota, because the data can be far above the quota after an upgrade or a
        move to a smaller machine.
        """
        own = sum(each.data_bytes for each in self._groups.values() if each.service is group.service)
        others = self._data_bytes - own
        start = max(self.limit_bytes - others, min(own, self._reserve_start_bytes.get(group.service, own)))
        if self._was_exceeded and group.replica.serving:  # A new leader may not have applied its log yet.
            self._reserve_start_bytes[group.service] = start
        return others + start + int(self.limit_bytes * RESERVE_SHARE)

    def on_applied(self, size: int) -> None:
        # Writes in groups that other nodes lead must count too, so that the next local proposal triggers a measurement.
        self.in_flight_bytes += size
        self._unchecked_bytes += size
        if self._unchecked_bytes > self._working_bytes * IN_FLIGHT_SHARE:
            self._check()

    @property
    def _is_freeing(self) -> bool:
        return any(group.was_freeing for group in self._groups.values())

    @property
    def _working_bytes(self) -> int:
        return max(self.limit_bytes, WORKING_BYTES_MIN)

    def _room(self, limit: int) -> int:
        """Returns the memory that proposals in flight may use."""
        working = self._working_bytes
        return min(limit - self._data_bytes - self._history_bytes, working - self._log_bytes, int(working * IN_FLIGHT_SHARE))

    # Measuring and freeing memory.

    async def watch(self) -> None:
        """Checks the quota periodically until the task is cancelled."""
        self._log.info("storage quota", quota_mib=self.own.size_bytes // MIB, source=self.own.source)
        while True:
            self._check()
            await next_period(CHECK_S)

    def _check(self) -> None:
        self._unchecked_bytes = 0
        self._find_limit()
        if not self._measure():
            self._count_in_flight()  # The limit may have changed, and proposals may have timed out.
        self._make_room()
        self._log_state_change()

    def _find_limit(self) -> None:
        voters = self._node.replica(DEFAULT_GROUP).core.configuration.voters
        limits = [(self.own.size_bytes, self._node.name), *((size, peer) for peer, size in self._peer_limits().items() if peer in voters)]
        self.limit_bytes, self.limiting_node = min((each for each in limits if each[0]), key=lambda each: each[0], default=limits[0])

    def _measure(self) -> bool:
        """Updates the total memory use of all groups, and returns True if it has changed."""
        groups = self._groups.values()
        if not [group for group in groups if group.measure()]:
            return False
        before, self._data_bytes = self._data_bytes, sum(group.data_bytes for group in groups)
        if before - self._data_bytes > MIB:
            self._deleted_bytes, self._deleted_ms = max(self._deleted_bytes, before - self._data_bytes), self._node.clock.now_ms()
        self._history_bytes = sum(group.history_bytes for group in groups)
        self._log_bytes = sum(group.log_bytes for group in groups)
        self._count_in_flight()
        return True

    def _count_in_flight(self) -> None:
        self.in_flight_bytes = sum(group.replica.applier.waiting_bytes for group in self._groups.values())
        self.in_flight_bytes_max = self._room(self.limit_bytes) if self.limit_bytes else float("inf")

    def _make_room(self) -> None:
        """Starts any snapshots and history trimming that are due."""
        if not self.limit_bytes:
            return
        groups = self._groups.values()
        if self._log_bytes > self._working_bytes * SNAPSHOT_SHARE:
            for group in groups:
                if group.log_bytes * len(groups) >= self._log_bytes:
                    if self._log_bytes > self._working_bytes * CATCH_UP_SHARE:
                        group.replica.snapshots.release_log("the log needs too much memory; raise store.quota_mib")
                    group.replica.snapshots.take_soon()
        if self._deleted_bytes and self._node.clock.now_ms() > self._deleted_ms + DELETION_GRACE_MS:
            self._deleted_bytes = 0
        unused = max(0, self.limit_bytes - self._data_bytes)
        budget = min(unused * HISTORY_SHARE + self._deleted_bytes, unused * DELETION_SHARE)
        if self._history_bytes > budget and not self._is_freeing:
            keep_bytes = fair_share([group.history_bytes for group in groups], int(budget * TRIMMED_SHARE))
            for group in groups:
                if group.history_bytes > keep_bytes and group.replica.serving and (group.trimming is None or group.trimming.done()):
                    group.trimming = self._node.start(_trim(group, keep_bytes))
        if self._data_bytes >= self.limit_bytes and self._node.clock.now_ms() >= self._next_unmeasured_snapshot_ms:
            self._next_unmeasured_snapshot_ms = self._node.clock.now_ms() + int(UNMEASURED_SNAPSHOT_S * 1000)
            for group in groups:
                if group.memory_use is None and not group.replica.group.startswith(OWN_GROUP):
                    group.replica.snapshots.take_soon()

    def _log_state_change(self) -> None:
        if self._was_exceeded == self.is_exceeded:
            return
        self._was_exceeded, self._reserve_start_bytes = self.is_exceeded, {}
        self._exceeded_count += self._was_exceeded
        log = self._log.bind(data_mib=self._data_bytes // MIB, quota_mib=self.limit_bytes // MIB, quota_of=self.limiting_node)
        if self._was_exceeded:
            log.warning("storage quota exceeded", remedy="writes that add data are refused: delete data, or raise store.quota_mib")
        else:
            log.info("storage quota no longer exceeded")


async def _trim(group: _GroupUsage, keep_bytes: int) -> None:
    with suppress(QuorateError):  # The next check retries, on this node or on the next leader.
        await group.service.trim_history(group.replica, keep_bytes)


def fair_share(sizes: Iterable[int], budget: int) -> int:
    """Returns the largest per-group size limit that keeps the total size of all groups within the budget.

    Using one limit for all groups keeps a busy group from evicting the history of quiet groups.
    """
    ordered = sorted(sizes)
    for index, size in enumerate(ordered):
        if size * (len(ordered) - index) > budget:
            return budget // (len(ordered) - index)
        budget -= size
    return ordered[-1]
