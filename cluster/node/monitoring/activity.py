"""Keeps the last ten minutes of a node's activity in memory for the dashboard's charts and alarms.

Wall-clock time is divided into fixed time slots, so that the data points of different nodes line up. A node that is down or paused records
no data points, and the charts show a gap for that period.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from operator import sub
from typing import NamedTuple

from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.meters import RequestMeters
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import OPERATOR
from quorate.protocols.core import Status

METHOD = "dashboard_activity"
SLOT_MS = 2_000
SLOT_COUNT = 300
"""The number of time slots in ten minutes."""
LEADER_CHANGES_COUNT, LEADER_CHANGES_MS = 3, 3_600_000
"""A group is unstable if its leader changes `LEADER_CHANGES_COUNT` times within `LEADER_CHANGES_MS`. The values match
deploy/alerts.yaml.
"""


class Totals(NamedTuple):
    """A set of counters, holding either the totals since the node started or the increase within one time slot."""

    write_count: int = 0
    read_count: int = 0
    other_count: int = 0
    failed_count: int = 0
    corrupt_frame_count: int = 0
    failed_handshake_count: int = 0
    refusal_count: int = 0


class Readings(NamedTuple):
    """The values that the recorder reads from other parts of the node."""

    corrupt_frame_count: int = 0
    failed_handshake_count: int = 0
    refusal_count: int = 0
    store_bytes: int = 0
    links: Mapping[str, bool] = {}


class Point(NamedTuple):
    """The activity of one node during one interval. The interval lasts `duration_ms` milliseconds, and ends when the time slot numbered
    `slot` begins.

    For compatibility, later releases must add new fields only at the end.
    """

    slot: int
    duration_ms: int = SLOT_MS
    increase: Totals = Totals()
    write_latencies: Sequence[Sequence[int]] = ()
    """The write latency histogram, as a pair of bucket index and count for each non-empty bucket of `LATENCY_NS_BOUNDS`."""
    read_latencies: Sequence[Sequence[int]] = ()
    store_bytes: int = 0
    lags: Mapping[str, int] = {}
    """The replication lag of each node, in committed entries.

    For this node, the lag is the number of unapplied entries. For a follower of this node, it is the number of entries that the follower is
    missing. Unresponsive followers are omitted.
    """
    entry_count: int = 0
    """The number of entries appended to the logs of all groups.

    Followers count these entries too, so the cluster's load can still be charted if the leader is lost.
    """
    links: Mapping[str, bool] = {}
    """Whether the link to each other member works. It tells a member that was down from one that lost its own points in a restart."""


class Activity(NamedTuple):
    """The response to a `dashboard_activity` request. For compatibility, later releases must add new fields only at the end."""

    unix_ms: int
    points: Sequence[Point] = ()
    unstable_groups: Sequence[str] = ()

    @staticmethod
    def decode(reply: object) -> Activity:
        """Decodes a response. Raises `TypeError` or `ValueError` if the response is malformed."""
        if not isinstance(reply, list):
            raise TypeError(f"the reply to {METHOD} must be a list, got {reply!r:.100}")
        unix_ms, rows, *rest = reply[: len(Activity._fields)]
        points = [Point(*row[: len(Point._fields)]) for row in rows]
        return Activity(unix_ms, [point._replace(increase=Totals(*point.increase[: len(Totals._fields)])) for point in points], *rest)


class ActivityRecorder:
    """Records one data point of the node's activity in each time slot."""

    def __init__(self, node: HostingNode, meters: RequestMeters, read: Callable[[], Readings]) -> None:
        self._node = node
        self._meters = meters
        self._read = read
        self._points: deque[Point] = deque(maxlen=SLOT_COUNT)
        self._recorded_ms = node.clock.now_ms()
        self._totals = Totals()
        self._bucket_counts = {meter: meter.bucket_counts.copy() for meter in (meters.writes, meters.reads)}
        self._last_indexes: dict[str, int] = {}
        self._leaders: dict[str, str] = {}
        self._leader_changes_ms: dict[str, list[int]] = {}

    def methods(self) -> dict[str, Method]:
        return {METHOD: Method(lambda connection, id: connection.reply(id, self.activity()), (), OPERATOR)}

    def activity(self) -> Activity:
        since_ms = self._node.clock.now_ms() - LEADER_CHANGES_MS
        unstable = [group for group, times in self._leader_changes_ms.items() if len(times) == LEADER_CHANGES_COUNT and times[0] > since_ms]
        return Activity(self._node.unix_ms(), list(self._points), unstable)

    async def keep_recording(self) -> None:
        while True:
            # A timer may fire slightly early, so the next slot is counted from the nearest boundary.
            unix_ms = self._node.unix_ms()
            await asyncio.sleep(((round(unix_ms / SLOT_MS) + 1) * SLOT_MS - unix_ms) / 1000)
            self.record()

    def record(self) -> None:
        meters, readings, now_ms = self._meters, self._read(), self._node.clock.now_ms()
        totals = Totals(
            meters.writes.count,
            meters.reads.count,
            meters.others.count,
            meters.failed_count,
            readings.corrupt_frame_count,
            readings.failed_handshake_count,
            readings.refusal_count,
        )
        latencies = {}
        for meter, before in self._bucket_counts.items():
            latencies[meter] = tuple((index, count) for index, count in enumerate(map(sub, meter.bucket_counts, before)) if count)
            before[:] = meter.bucket_counts
            meter.adapt()
        lags: Counter[str] = Counter()
        entry_count = 0
        for replica in self._node.replicas:
            if replica.driver.is_asleep and self._is_recorded(replica):
                continue
            group, status = replica.group, replica.core.status
            entry_count += max(0, status.last - self._last_indexes.get(group, status.last))
            self._last_indexes[group] = status.last
            self._record_leader(group, status.leader, now_ms)
            _add_lags(replica, status, lags)
        point = Point(
            slot=round(self._node.unix_ms() / SLOT_MS),
            duration_ms=max(1, now_ms - self._recorded_ms),
            increase=Totals(*map(sub, totals, self._totals)),
            write_latencies=latencies[meters.writes],
            read_latencies=latencies[meters.reads],
            store_bytes=readings.store_bytes,
            lags=lags,
            entry_count=entry_count,
            links=readings.links,
        )
        self._points.append(point)
        self._totals, self._recorded_ms = totals, now_ms

    def _is_recorded(self, replica: Replica) -> bool:
        """Returns True if a sleeping group adds nothing to a point. The default group always reports its members, with a lag of 0."""
        group = replica.group
        return (
            group != DEFAULT_GROUP
            and self._last_indexes.get(group) == replica.applier.index
            and self._leaders.get(group) == replica.core.leader
        )

    def _record_leader(self, group: str, leader: str | None, now_ms: int) -> None:
        if leader is not None and self._leaders.setdefault(group, leader) != leader:
            self._leaders[group] = leader
            self._leader_changes_ms[group] = [*self._leader_changes_ms.get(group, ()), now_ms][-LEADER_CHANGES_COUNT:]


def _add_lags(replica: Replica, status: Status, lags: Counter[str]) -> None:
    """Adds the replication lags that this replica knows about to `lags`.

    Only the leader knows how far behind a follower is. A lagging follower cannot tell, because its own commit index is also out of date.
    """
    lags[replica.node] += replica.applier.backlog
    if replica.is_leader:
        for name, progress in status.progress.items():
            if name != replica.node and progress.recently_active:
                lags[name] += max(0, status.commit - progress.match)
