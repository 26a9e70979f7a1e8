"""How long a node waits for a leader before it tries to lead, and whether it hears one.

Two clocks are at work:
- stickiness is an optimisation: it ends when the connection to the leader breaks, and may end early at no risk;
- the promise to the leader's lease (`Promises`) keeps reads correct: whatever happens, nobody is helped before it is over.
Ongaro's thesis 3.4, 4.2.3 and 6.4.1. What a node asks of the others then, and what it grants, is each engine's own.
"""

from abc import ABC, abstractmethod

from quorate.protocols.shared.leadership import ElectedState, Leadership
from quorate.protocols.shared.rules import ElectionRules

# A quick attempt waits this many of the longest quick delays for its outcome: two disk syncs and a round trip fit.
QUICK_ATTEMPT_DELAYS = 4


class Promises:
    """A voter's promise to its leader's lease: after an answer it helps nobody else to lead until that lease has run out.

    It counts from the tick after the answer, not from the arrival of the leader's message, for one read after a stall is younger than our
    clock says. A leader that hands over drops its lease first, which ends the promise.
    """

    def __init__(self, state: ElectedState[Leadership]) -> None:
        self.state = state
        self.until = state.rules.promised_at_start(state.restarted, state.options.promise_ticks)
        """In elapsed ticks."""
        self.fresh = False
        """A leader was answered since the last tick: how late it is now will show with the next."""

    def give(self) -> None:
        self.fresh = True

    def release(self) -> None:
        self.fresh, self.until = False, 0

    def tick(self) -> None:
        if self.fresh:
            self.fresh = False
            self.until = max(self.until, self.state.now + self.state.options.promise_ticks)

    @property
    def left(self) -> int:
        """Ticks until they are over: until then this node helps nobody else, nor itself."""
        state = self.state
        until = state.now + state.options.promise_ticks if self.fresh else self.until
        return until - state.now if state.rules.keeps_promise(state.now, until) else 0

    @property
    def bind(self) -> bool:
        return self.left > 0


class ElectionTimer(ABC):
    """The timer of one node, which counts ticks of `state.timer`."""

    def __init__(
        self, state: ElectedState[Leadership], rules: ElectionRules, quick_tries: int, quick_ticks_max: int, *, starts_quickly: bool
    ) -> None:
        """`quick_tries`: quick attempts before whole election timeouts; `quick_ticks_max`: the longest delay between them;
        `starts_quickly`: the first attempt is one of them."""
        self.state = state
        self.rules = rules
        self.quick_tries_max = quick_tries
        self.quick_ticks_max = quick_ticks_max
        self.promises = Promises(state)
        self.since = 0
        """Timer tick from which the timeout counts."""
        self.timeout = 0
        self.heard: int | None = None
        """Timer tick of the last message of a leader; None once that leader is believed lost."""
        self.quick_tries = 0
        self.yielded = False
        self.restart_timer()
        if starts_quickly:
            self.quick_tries = quick_tries
            self.restart_timer_quickly()

    @abstractmethod
    def quick_delay(self) -> int:
        """The random delay before a quick attempt."""

    @abstractmethod
    def leader_found(self) -> None:
        """There is a leader again: what was done to find one counts no more."""

    def restart_timer(self) -> None:
        """Count a whole, randomised election timeout from now (3.4)."""
        election_ticks = self.state.options.election_ticks
        self.since = self.state.timer
        self.timeout = election_ticks + self.state.rng.randrange(election_ticks)

    def restart_timer_quickly(self) -> None:
        """Try again soon while quick attempts are left: the leader's connection broke, or two attempts have met."""
        if self.quick_tries == 0:
            self.restart_timer()
            return
        self.quick_tries -= 1
        self.since = self.state.timer
        self.timeout = self.promises.left + self.quick_delay()

    def await_outcome(self) -> None:
        """Give an attempt under way, our own or one we helped, time to end: what was promised to it is being synced."""
        self.restart_timer()
        if self.quick_tries:
            self.timeout = self.promises.left + QUICK_ATTEMPT_DELAYS * self.quick_ticks_max + self.quick_delay()

    def tick(self) -> bool:
        """A tick passed. Whether the timeout is over."""
        if self.promises.fresh:
            self.promises.tick()
        return self.state.timer - self.since >= self.timeout

    def leader_heard(self) -> None:
        """A message of the current leader arrived: it is alive, and the answer is a promise to its lease."""
        if self.heard is None:
            self.quick_tries = 0
            self.restart_timer()
            self.yielded = False
            self.leader_found()
        self.heard = self.since = self.state.timer
        self.promises.fresh = True

    def leader_lost(self) -> None:
        """The connection to the leader broke. A process that ended closes its connections at once: ask the others soon, and
        stick to it no longer. The promise to its lease stays."""
        self.heard = None
        self.quick_tries = self.quick_tries_max
        left = self.since + self.timeout - self.state.timer
        self.since = self.state.timer
        self.timeout = min(left, self.promises.left + self.quick_delay())

    def is_sticky(self) -> bool:
        """Whether this node hears a leader, by its own view."""
        state = self.state
        if state.serving is not None:
            return self.rules.sticks_to_leader(0, state.options.election_ticks)
        return self.heard is not None and self.rules.sticks_to_leader(state.timer - self.heard, state.options.election_ticks)
