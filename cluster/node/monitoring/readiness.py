"""Tracks whether this node has caught up with the leader of each group. `/ready`, systemd's READY=1 and `quorate status` rely on this.

A node's own commit index cannot show it, because it is bounded by the entries that the node has received. The node therefore regularly runs
a read barrier (ReadIndex, Ongaro's thesis 6.4), which completes once the node has applied everything that the leader had committed when the
barrier began.

Lag is measured in time, because under load a healthy follower is always many entries behind. A group has caught up when a barrier completes
within the tolerance. It has fallen behind when a barrier takes twice as long, when no leader is known, or when the process was paused. A
group that has caught up runs further barriers only while its log advances or its readiness is queried, so an idle group costs only its
heartbeats.
"""

import asyncio
from collections.abc import Iterator

from quorate.clock import Clock
from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.replica.applying import Read
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency
from quorate.errors import QuorateError
from quorate.protocols.core import HearsPrimary

TOLERANCE_MS_MIN = 1_000
"""The minimum tolerance. The actual tolerance is the longest of this value, the election timeout and TOLERANCE_HEARTBEATS heartbeats."""
TOLERANCE_HEARTBEATS = 8
"""The minimum tolerance in heartbeats, which leaves room for SETTLING_HEARTBEATS."""
SETTLING_HEARTBEATS = 3
"""With log shipping, a primary needs the responses to two heartbeats to notice that a replica lacks entries, and only then ships them."""
BARRIER_INTERVAL_MS = 500
BARRIER_INTERVAL_MS_PER_GROUP = 20
"""A node with many groups checks each one less often, about 50 per second in total. The default group keeps the shortest interval."""
BARRIERS_MAX = 100
"""The maximum number of concurrent barriers. Without a limit, the barriers of 1,000 groups delay each other on a busy node and must be
retried.
"""
POLL_S, CATCHING_UP_POLL_S = 0.25, 0.02
"""The polling interval in normal operation, and while a group that has a leader is catching up."""
POLL_S_PER_GROUP = 0.0001
"""A node with many groups polls less often while they catch up, so that polling does not compete with them."""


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
        """Starts barriers as they become due, until it is cancelled."""
        while True:
            self._detect_pause()
            self._polled_ms = self._clock.now_ms()
            interval_ms = max(BARRIER_INTERVAL_MS, BARRIER_INTERVAL_MS_PER_GROUP * len(self._lags))
            room, is_waiting = BARRIERS_MAX - sum(lag.is_in_flight for lag in self._lags.values()), False
            # The group whose last barrier is oldest comes first, so groups that keep failing cannot starve the others.
            for group, lag in sorted(self._lags.items(), key=lambda item: item[1].began_ms):
                if group == DEFAULT_GROUP:
                    lag.poll(BARRIER_INTERVAL_MS, may_begin=True)
                else:
                    room -= lag.poll(interval_ms, may_begin=room > 0)
                is_waiting |= lag.is_catching_up
            await asyncio.sleep(min(POLL_S, max(CATCHING_UP_POLL_S, POLL_S_PER_GROUP * len(self._lags))) if is_waiting else POLL_S)

    def _detect_pause(self) -> None:
        """Resets readiness after the process was paused, because the node may be far behind even though every group still knows
        its leader.
        """
        now_ms = self._clock.now_ms()
        if now_ms - self._polled_ms > self._tolerance_ms:
            self._polled_ms = now_ms
            for lag in self._lags.values():
                lag.forget()


class _Lag:
    """Runs the barriers of one group, one at a time, and acts as their Responder."""

    takes_more = True

    def __init__(self, replica: Replica, clock: Clock, tolerance_ms: int) -> None:
        self._replica = replica
        self._clock = clock
        self._tolerance_ms = tolerance_ms
        self._reporting = replica.core if isinstance(replica.core, HearsPrimary) else None
        self._is_caught_up = False
        self.was_queried = False
        """True if this group's readiness has been queried since the latest barrier began."""
        self._examined_ms = 0
        self._position = (0, 0)
        """The last index of the log and the applied index when the latest barrier began."""
        self.began_ms = 0
        """The time at which the latest barrier began."""
        self._is_pending = False
        self._waiting_since_ms: int | None = None
        """The start time of the first barrier after the last completed one. A refusal and its retry do not reset it."""
        self._steps: Iterator[None] = iter(())

    def check(self) -> bool:
        """Returns whether the group has caught up. Once it has fallen behind, only a new barrier can make this true again."""
        is_overdue = self._waiting_since_ms is not None and self._clock.now_ms() - self._waiting_since_ms > 2 * self._tolerance_ms
        if is_overdue or not self._has_leader:
            self._is_caught_up = False
        return self._is_caught_up

    def forget(self) -> None:
        self._is_caught_up &= self._is_sole_voter

    @property
    def is_catching_up(self) -> bool:
        return not self._is_caught_up and self._has_leader

    @property
    def is_in_flight(self) -> bool:
        """True if a barrier counts against BARRIERS_MAX. An overdue barrier does not count, because it may never complete."""
        return self._is_pending and self._clock.now_ms() - self.began_ms <= 2 * self._tolerance_ms

    def poll(self, interval_ms: int, *, may_begin: bool) -> bool:
        """Starts a barrier if one is due, and returns whether it did."""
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
        return self._replica.core.leader is not None and not self._replica.failure

    @property
    def _is_sole_voter(self) -> bool:
        """True if this node is the leader and the only voter, so no other node can commit anything."""
        replica = self._replica
        return replica.is_leader and replica.core.configuration.voters == {replica.node}

    def _begin(self, now_ms: int) -> None:
        self._is_pending, self.was_queried = True, False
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
        """Emulates a read barrier for a log shipping replica, which waits until it has stored and acknowledged what its primary
        announced.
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
                replica.applier.read(report.acknowledged, [Read(self, 0, lambda: None)])
                replica.driver.wake()
                return
            yield
        self._is_pending = False

    def reply(self, request_id: int, result: object) -> None:
        is_prompt = self._clock.now_ms() - self.began_ms <= self._tolerance_ms
        self._is_caught_up = self.check() or is_prompt
        self._is_pending, self._waiting_since_ms = False, None

    def fail(self, request_id: int, error: QuorateError) -> None:
        self._is_pending = False

    def defer(self, work: object) -> None:
        raise AssertionError("a barrier never defers its response")
