"""Tracks whether this node has caught up with the leader of each group. `/ready`, systemd's READY=1 and `quorate status` rely on this.

A node cannot tell from its own commit index whether it has caught up, because that index covers only the entries that the node has
received. The node therefore regularly runs a read barrier (ReadIndex, Ongaro's thesis 6.4). A barrier completes once the node has applied
everything that the leader had committed when the barrier began.

Lag is measured in time, because under load even a healthy follower is always many entries behind. A group counts as caught up when a
barrier completes within a time limit, called the tolerance. The group falls behind when a barrier takes twice the tolerance, when no leader
is known, or when the process has been paused. Once a group has caught up, it runs a new barrier only if its log has advanced or someone has
queried its readiness. A barrier does not wake a sleeping group.
"""

from collections.abc import Iterator

from quorate.clock import Clock
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.housekeeping import next_period
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.reading import Read
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency
from quorate.errors import QuorateError
from quorate.protocols.core import HearsPrimary

TOLERANCE_MS_MIN = 1_000
"""The minimum time that a read barrier is allowed to take before its group no longer counts as caught up.

The actual limit is the maximum of three values: this constant, the election timeout, and `TOLERANCE_HEARTBEATS` times the heartbeat
interval.
"""
TOLERANCE_HEARTBEATS = 8
"""The minimum time that a read barrier is allowed to take, in heartbeat intervals. It must exceed `SETTLING_HEARTBEATS`."""
SETTLING_HEARTBEATS = 3
"""The number of heartbeats that a replica in the logship engine must receive before it trusts the primary's commit index.

The primary needs the responses to two heartbeats to notice that a replica lacks entries, and only then ships those entries.
"""
BARRIER_INTERVAL_MS = 500
BARRIER_INTERVAL_MS_PER_GROUP = 20
"""The interval between a group's read barriers grows by this amount for each hosted group.

This limits a node to about 50 barriers per second in total. The default group always uses `BARRIER_INTERVAL_MS`.
"""
BARRIERS_MAX = 100
"""The maximum number of concurrent read barriers.

Without a limit, the barriers of 1,000 groups would delay each other on a busy node and would have to be retried.
"""
POLL_S, CATCHING_UP_POLL_S = 0.25, 0.02
"""Two polling intervals. The first is the default. The second is shorter, and applies while a group is catching up with its leader."""
POLL_S_PER_GROUP = 0.0001
"""The polling interval while groups are catching up is this value multiplied by the number of hosted groups.

The result is kept between `CATCHING_UP_POLL_S` and `POLL_S`.

A node with many groups polls less often, so that polling does not take CPU time away from catching up.
"""


class Readiness:
    """Tracks the lag of all groups of one node."""

    def __init__(self, clock: Clock, timing: TimingConfig) -> None:
        self._clock = clock
        self._tolerance_ms = max(TOLERANCE_MS_MIN, timing.election_timeout_ms, TOLERANCE_HEARTBEATS * timing.heartbeat_ms)
        self._lags: dict[str, _Lag] = {}
        self._polled_ms = clock.now_ms()

    def add(self, replica: Replica) -> None:
        self._lags[replica.group] = _Lag(replica, self._clock, self._tolerance_ms)

    def is_caught_up(self, group: str) -> bool:
        self._detect_pause()
        lag = self._lags.get(group)
        if lag is None:
            return False
        lag.was_queried = True
        return lag.check()

    async def run(self) -> None:
        """Starts read barriers as they become due, until the task is cancelled."""
        while True:
            self._detect_pause()
            self._polled_ms = self._clock.now_ms()
            interval_ms = max(BARRIER_INTERVAL_MS, BARRIER_INTERVAL_MS_PER_GROUP * len(self._lags))
            lags = [(group, lag) for group, lag in self._lags.items() if lag.was_queried or not (lag.is_settled and lag.driver.is_asleep)]
            room, is_waiting = BARRIERS_MAX - sum(lag.is_in_flight for _, lag in lags), False
            # The group whose last barrier is oldest comes first, so groups that keep failing cannot starve the others.
            for group, lag in sorted(lags, key=lambda item: item[1].began_ms):
                if group == DEFAULT_GROUP:
                    lag.poll(BARRIER_INTERVAL_MS, may_begin=True)
                else:
                    room -= lag.poll(interval_ms, may_begin=room > 0)
                is_waiting |= lag.is_catching_up
            await next_period(min(POLL_S, max(CATCHING_UP_POLL_S, POLL_S_PER_GROUP * len(self._lags))) if is_waiting else POLL_S)

    def _detect_pause(self) -> None:
        """Marks the groups as not caught up if the process has been paused.

        After a pause, the node can be far behind even though every group still knows its leader.
        """
        now_ms = self._clock.now_ms()
        if now_ms - self._polled_ms > self._tolerance_ms:
            self._polled_ms = now_ms
            for lag in self._lags.values():
                lag.forget()


class _Lag:
    """Tracks the lag of one group by running one read barrier at a time. It implements `Responder` in order to receive the barriers'
    results.
    """

    takes_more = True

    def __init__(self, replica: Replica, clock: Clock, tolerance_ms: int) -> None:
        self._replica = replica
        self._clock = clock
        self._tolerance_ms = tolerance_ms
        self._reporting = replica.core if isinstance(replica.core, HearsPrimary) else None
        self._is_caught_up = False
        self.driver = replica.driver
        self.is_settled = False
        """True if the group has caught up and waits for no barrier. It then needs no polling while it sleeps."""
        self.was_queried = False
        """True if this group's readiness has been queried since the latest barrier began."""
        self._examined_ms = 0
        self._position = (0, 0)
        """The last index of the log and the applied index when the latest barrier began."""
        self.began_ms = 0
        """The time at which the latest barrier began."""
        self._is_pending = False
        self._waiting_since_ms: int | None = None
        """The time at which the group began waiting for a read barrier to complete. Retrying a refused barrier does not reset this time."""
        self._steps: Iterator[None] = iter(())

    def check(self) -> bool:
        """Returns True if the group has caught up. Once the group has fallen behind, the result stays False until a new barrier
        completes.
        """
        is_overdue = self._waiting_since_ms is not None and self._clock.now_ms() - self._waiting_since_ms > 2 * self._tolerance_ms
        if is_overdue or not self._has_leader:
            self._is_caught_up = self.is_settled = False
        return self._is_caught_up

    def forget(self) -> None:
        self._is_caught_up &= self._is_sole_voter
        self.is_settled &= self._is_caught_up

    @property
    def is_catching_up(self) -> bool:
        return not self._is_caught_up and self._has_leader

    @property
    def is_in_flight(self) -> bool:
        """True if this group has a pending barrier that counts against `BARRIERS_MAX`.

        An overdue barrier does not count, because it might never complete.
        """
        return self._is_pending and self._clock.now_ms() - self.began_ms <= 2 * self._tolerance_ms

    def poll(self, interval_ms: int, *, may_begin: bool) -> bool:
        """Starts a read barrier if one is due. Returns True if a barrier was started."""
        now_ms, is_caught_up = self._clock.now_ms(), self.check()
        if self._is_pending:
            next(self._steps, None)
            return False
        if may_begin and self._has_leader and (not is_caught_up or self._waiting_since_ms is not None or self._is_due(now_ms, interval_ms)):
            self._begin(now_ms)
        return self._is_pending

    def _is_due(self, now_ms: int, interval_ms: int) -> bool:
        if now_ms - self._examined_ms < interval_ms or self._is_sole_voter:
            return False
        self._examined_ms = now_ms
        # A log shipping replica never forgets its primary, so only missing heartbeats show that it is cut off.
        return self.was_queried or self._position != self._current_position() or self._reporting is not None

    def _current_position(self) -> tuple[int, int]:
        return self._replica.core.status.last, self._replica.applier.index

    @property
    def _has_leader(self) -> bool:
        return self._replica.core.leader is not None and self._replica.state is ReplicaState.RUNNING

    @property
    def _is_sole_voter(self) -> bool:
        """True if this node is the leader and the only voter, so no other node can commit anything."""
        replica = self._replica
        return replica.is_leader and replica.core.configuration.voters == {replica.node}

    def _begin(self, now_ms: int) -> None:
        self._is_pending, self.was_queried, self.is_settled = True, False, False
        self.began_ms = self._examined_ms = now_ms
        self._position = self._current_position()
        if self._waiting_since_ms is None:
            self._waiting_since_ms = now_ms
        if self._reporting is not None and not self._replica.is_leader:
            self._steps = self._barrier_from_heartbeats(self._reporting)
            next(self._steps, None)
            return
        try:
            self._replica.read_for(self, 0, lambda: None, Consistency.LINEARIZABLE)
        except QuorateError as error:
            self.fail(0, error)

    def _barrier_from_heartbeats(self, core: HearsPrimary) -> Iterator[None]:
        """Emulates a read barrier on a replica in the logship engine.

        The barrier waits until the replica has stored and acknowledged all entries up to the commit index that the primary announced.
        """
        replica, first, term = self._replica, core.primary_report, self._replica.core.status.term
        announced = None
        while replica.core.status.term == term and not replica.is_leader:
            report = core.primary_report
            if replica.snapshots.is_receiving:  # The primary announces nothing until it ships entries again.
                first, announced = report, None
            elif announced is None and report.heartbeat_count >= first.heartbeat_count + SETTLING_HEARTBEATS:
                announced = report.commit
            if announced is not None and report.acknowledged >= announced:
                replica.applier.reads.add(report.acknowledged, [Read(self, 0, lambda: None)])
                replica.driver.wake()
                return
            yield
        self._is_pending = False

    def reply(self, request_id: int, result: object) -> None:
        is_prompt = self._clock.now_ms() - self.began_ms <= self._tolerance_ms
        self._is_caught_up = self.is_settled = self.check() or is_prompt
        self._is_pending, self._waiting_since_ms = False, None

    def fail(self, request_id: int, error: QuorateError) -> None:
        self._is_pending = False

    def defer(self, work: object) -> None:
        raise AssertionError("defer() must not be called for a read barrier, because a barrier has no response to defer")
