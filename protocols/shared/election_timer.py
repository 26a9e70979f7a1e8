"""The election timer: how long a node waits for a leader before it campaigns, and whether it currently hears from one.

Two separate timeouts protect a leader:

- Leader stickiness makes a node refuse to vote while it hears from a leader. This is only an optimization. It ends when the connection to
  the leader is lost, and ending it early is safe.
- The promise to respect the leader's lease (`LeasePromise`) keeps reads correct. The node votes for no candidate until the promise expires.

A cluster that can commit must be able to elect, so an election that is under way gets more time on slow disks and links
(`ElectionBackoff`). The detection of a failed leader, the lease and the promise never depend on that backoff.

See Ongaro's thesis, sections 3.4, 4.2.3 and 6.4.1. Each engine defines the requests that a candidate sends and when voters grant them.
"""

from abc import ABC, abstractmethod

from quorate.protocols.shared.leadership import ElectedState, Leadership
from quorate.protocols.shared.rules import ElectionRules

# After a fast election retry, a node waits for the result for this many times the maximum retry delay. That covers two disk syncs and a
# round trip.
QUICK_ATTEMPT_DELAYS = 4
# An election waits for the candidate's sync and then for a voter's, which may be queued behind another one.
SYNCS_PER_ELECTION = 3
# The limit of each part of the backoff, in election timeouts. It bounds the delay that a candidate's crash can cause.
BACKOFF_TIMEOUTS_MAX = 30


def disk_allowance_ticks(state: ElectedState[Leadership]) -> int:
    """Returns the time that the syncs of an election take if all disks are like this node's, or 0 if its disk is fast.

    During a sync the result grows faster than time passes, so a node's own sync does not count against its timeout.
    """
    if state.sync_ticks < state.options.heartbeat_ticks or not state.rules.backs_off():
        return 0
    return min(SYNCS_PER_ELECTION * state.sync_ticks, BACKOFF_TIMEOUTS_MAX * state.options.election_ticks)


class ElectionBackoff:
    """The extra time that a node gives an election, because its disk is slow or because earlier elections have timed out.

    Only an election that a quorum was willing to hold counts. A node therefore does not back off during a partition, however long.
    """

    def __init__(self, state: ElectedState[Leadership]) -> None:
        self.state = state
        self.delay_ticks = 0
        self.has_timed_out = False

    @property
    def ticks(self) -> int:
        return self.delay_ticks + disk_allowance_ticks(self.state)

    def increase(self) -> None:
        """Doubles the delay after a timeout, with jitter. The first timeout adds nothing, because its usual cause is a split vote."""
        election_ticks = self.state.options.election_ticks
        if self.has_timed_out and self.state.rules.backs_off():
            doubled = min(2 * self.delay_ticks + election_ticks, BACKOFF_TIMEOUTS_MAX * election_ticks * 2 // 3)
            self.delay_ticks = doubled + self.state.rng.randrange(doubled // 2)
        self.has_timed_out = True

    def reset(self) -> None:
        self.delay_ticks, self.has_timed_out = 0, False


class LeasePromise:
    """A voter's promise not to help elect a new leader while the current leader's lease might be valid.

    Each response to the leader renews the promise. The renewed promise is timed from the next tick rather than from the current one,
    because the tick counter lags behind real time after the process has stalled. A leadership transfer ends the promise, because the leader
    drops its lease beforehand.
    """

    def __init__(self, state: ElectedState[Leadership]) -> None:
        self.state = state
        self.until = state.rules.promised_at_start(state.restarted, state.options.promise_ticks)
        """The tick, on the clock `state.now`, at which the promise expires."""
        self.fresh = False
        """True if this node has responded to a leader since the last tick. The promise is then renewed at the next tick, when the tick
        counter is up to date.
        """

    def give(self) -> None:
        self.fresh = True

    def release(self) -> None:
        self.fresh, self.until = False, 0

    def tick(self) -> None:
        if self.fresh:
            self.fresh = False
            self.until = max(self.until, self.state.now + self.state.options.promise_ticks)

    @property
    def remaining_ticks(self) -> int:
        """The number of ticks until the promise expires. Until then, this node neither campaigns nor supports another candidate."""
        state = self.state
        until = state.now + state.options.promise_ticks if self.fresh else self.until
        return until - state.now if state.rules.keeps_promise(state.now, until) else 0

    @property
    def is_binding(self) -> bool:
        return self.remaining_ticks > 0


class ElectionTimer(ABC):
    """The election timer of one node, which counts the ticks of `state.timer`."""

    def __init__(
        self, state: ElectedState[Leadership], rules: ElectionRules, quick_tries: int, quick_ticks_max: int, *, starts_quickly: bool
    ) -> None:
        """Creates the timer. The first election attempts use short delays, and later attempts wait for a full timeout.

        `quick_tries` is the number of attempts with a short delay, and `quick_ticks_max` is the maximum length of such a delay. If
        `starts_quickly` is True, the first attempt after startup also uses a short delay.
        """
        self.state = state
        self.rules = rules
        self.quick_tries_max = quick_tries
        self.quick_ticks_max = quick_ticks_max
        self.promises = LeasePromise(state)
        self.backoff = ElectionBackoff(state)
        self.awaited_since: int | None = None
        """The timer tick since which this node has awaited the outcome of an election, or None if it awaits none."""
        self.grace_until = 0
        """The timer tick until which a new leader does not step down for lack of responses."""
        self.since = 0
        """The timer tick at which the timeout started."""
        self.timeout = 0
        self.heard: int | None = None
        """The timer tick of the last message from a leader, or None once that leader is presumed lost."""
        self.quick_tries = 0
        self.yielded = False
        self.restart_timer()
        if starts_quickly:
            self.quick_tries = quick_tries
            self.restart_timer_quickly()

    @abstractmethod
    def quick_delay(self) -> int:
        """Returns a short random delay, in ticks, before the next election attempt."""

    @abstractmethod
    def leader_found(self) -> None:
        """Resets the engine's election state, because a leader has been found."""

    def restart_timer(self) -> None:
        """Starts a full, randomized election timeout (3.4)."""
        election_ticks = self.state.options.election_ticks
        self.since = self.state.timer
        self.timeout = election_ticks + self.state.rng.randrange(election_ticks)

    def restart_timer_quickly(self) -> None:
        """Schedules the next election attempt after a short delay, or after a full timeout if the fast retries are used up.

        This is used after a split vote, or when the connection to the leader is lost.
        """
        self.awaited_since = None
        if self.quick_tries == 0:
            self.restart_timer()
            return
        self.quick_tries -= 1
        self.since = self.state.timer
        self.timeout = self.promises.remaining_ticks + self.quick_delay()

    def give_way(self) -> None:
        """Postpones this node's next attempt until a higher-ranked pre-candidate has had time to ask for votes."""
        self.yielded = True
        self.restart_timer_quickly()
        self.timeout += self.backoff.delay_ticks

    def await_outcome(self) -> None:
        """Gives an election in progress time to finish, whether this node is the candidate or a voter. The voters may still be writing
        their votes to disk.
        """
        self.restart_timer()
        if self.awaited_since is None:
            self.awaited_since = self.since
        if self.quick_tries:
            self.timeout = self.promises.remaining_ticks + QUICK_ATTEMPT_DELAYS * self.quick_ticks_max + self.quick_delay()

    def tick(self) -> bool:
        """Handles a tick, and returns whether the timeout has expired."""
        if self.promises.fresh:
            self.promises.tick()
        if self.awaited_since is None:
            return self.state.timer - self.since >= self.timeout
        if self.state.timer - self.since < self.timeout + self.backoff.ticks:
            return False
        self.awaited_since = None
        self.backoff.increase()
        self.yielded = self.yielded and not self.backoff.delay_ticks
        return True

    def lost(self) -> None:
        """Schedules the next attempt after a majority has refused its votes.

        Candidates that start within the duration of an election split the votes, so a slow election needs a delay of that order.
        """
        state, election_ticks = self.state, self.state.options.election_ticks
        took_ticks = 0 if self.awaited_since is None else state.timer - self.awaited_since
        self.restart_timer_quickly()
        if took_ticks > election_ticks and state.rules.backs_off():
            self.timeout += state.rng.randrange(min(2 * took_ticks, BACKOFF_TIMEOUTS_MAX * election_ticks))

    def won(self) -> None:
        """Records that this node has been elected. The first responses to its heartbeats may take as long as the votes did."""
        # A candidacy begins with `await_outcome`, and whatever ends the wait also ends that role, so late votes are not counted.
        assert self.awaited_since is not None, self.state
        self.grace_until = self.state.timer + 2 * (self.state.timer - self.awaited_since)
        self._end_election()

    def _end_election(self) -> None:
        self.awaited_since = None
        self.backoff.reset()

    def leader_heard(self) -> None:
        """Records a message from the current leader, which restarts the election timeout and renews the promise to respect the leader's
        lease.
        """
        if self.heard is None or self.awaited_since is not None:
            self._end_election()
            self.quick_tries = 0
            self.restart_timer()
            self.yielded = False
            self.leader_found()
        self.heard = self.since = self.state.timer
        self.promises.fresh = True

    def leader_lost(self) -> None:
        """Ends leader stickiness and schedules an early election, because the connection to the leader was lost.

        The connections of a process close as soon as it exits, so a lost connection suggests a crash. The node still waits for the leader's
        lease to expire.
        """
        self.heard = None
        self.quick_tries = self.quick_tries_max
        left = self.since + self.timeout - self.state.timer
        self.since = self.state.timer
        self.timeout = min(left, self.promises.remaining_ticks + self.quick_delay())

    def peer_reachable(self) -> None:
        """Schedules an early attempt if this node is waiting out a full timeout because its earlier attempts have reached nobody."""
        if self.heard is None and self.awaited_since is None and not self.quick_tries:
            self.leader_lost()

    def is_sticky(self) -> bool:
        """Returns True if this node is the leader or has heard from a leader recently."""
        state = self.state
        if state.serving is not None:
            return self.rules.sticks_to_leader(0, state.options.election_ticks)
        return self.heard is not None and self.rules.sticks_to_leader(state.timer - self.heard, state.options.election_ticks)
