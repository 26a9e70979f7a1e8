"""Textbook two-phase and three-phase commit in virtual time, with a single coordinator and no replicated log.

    2PC   PREPARE -> votes -> COMMIT | ABORT                                Gray, Notes on Data Base Operating Systems, 1978
    3PC   CAN_COMMIT -> votes -> PRE_COMMIT -> acknowledgements -> COMMIT   Skeen, Nonblocking Commit Protocols, SIGMOD 1981

The coordinator aborts if a vote is missing, or if it restarts before it has decided (presumed abort). A 2PC participant that has voted yes
and hears nothing more can only ask the coordinator again and wait. A 3PC participant runs the termination protocol instead. The
participants that can reach each other elect the one whose name sorts first, and that participant decides based on their states. If any of
them has pre-committed, they all commit. Otherwise no participant can have committed, so they all abort.

This is correct as long as the only failures are crashes. In a network partition, each side decides separately, and the decisions may
differ. With `needs_majority`, only a side with a majority of the participants decides, and the other side blocks as in 2PC.

Quorate's own transactions consult the replicated log instead, and a timeout never commits them.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from heapq import heappop, heappush
from itertools import count
from random import Random

DELAY_MS = 1, 5
"""The range of the random delay of a message."""
SILENCE_MS = 100
"""The time without a message from the coordinator after which a participant asks for the decision (2PC) or terminates (3PC)."""
RESPONSE_MS = 60
"""How long the coordinator waits for the votes, and then for the acknowledgements of a pre-commit."""
COLLECT_MS = 40
"""How long the elected participant waits for the other participants to report their states. The time allows for several round trips."""
COORDINATOR = "coordinator"


class State(Enum):
    """The state of a participant."""

    WORKING = "working"
    READY = "ready"
    """The participant has voted yes and holds its locks."""
    PRE_COMMITTED = "pre-committed"
    COMMITTED = "committed"
    ABORTED = "aborted"

    @property
    def is_final(self) -> bool:
        return self in (State.COMMITTED, State.ABORTED)


class Kind(Enum):
    """The type of a message."""

    ASK = "can you commit?"
    VOTE = "yes"
    PRE_COMMIT = "pre-commit"
    ACKNOWLEDGE = "pre-committed"
    COMMIT = "commit"
    ABORT = "abort"
    INQUIRE = "what is the decision?"
    STATE = "which state are you in?"
    STATE_IS = "my state"


DECISIONS = {State.COMMITTED: Kind.COMMIT, State.ABORTED: Kind.ABORT}


class CommitSimulation:
    """A simulation of one transaction among the given participants. `phases` is 2 for two-phase commit, or 3 for three-phase commit."""

    def __init__(self, participants: Sequence[str], *, phases: int, needs_majority: bool = False, seed: int = 0) -> None:
        self.now_ms = 0
        self.log: list[str] = []
        """A human-readable record of the events."""
        self.phases = phases
        self.needs_majority = needs_majority
        self.coordinator = Coordinator(self)
        self.participants = {name: Participant(self, name) for name in participants}
        self.crashed: set[str] = set()
        self._sides: dict[str, int] = {}
        self._rng = Random(seed)
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        self._numbers = count()

    def states(self) -> dict[str, State]:
        """Returns the state of each participant that has not crashed."""
        return {name: each.state for name, each in self.participants.items() if name not in self.crashed}

    # Faults

    def crash(self, name: str) -> None:
        self.record(f"{name} crashes")
        self.crashed.add(name)

    def part(self, *sides: Iterable[str]) -> None:
        """Partitions the network, so that no message passes between the given groups of nodes."""
        self._sides = {name: number for number, side in enumerate(sides) for name in side}
        self.record("the network is partitioned, separating " + " from ".join("+".join(side) for side in map(sorted, sides)))

    # Time

    def record(self, what: str) -> None:
        self.log.append(f"{self.now_ms:4} ms  {what}")

    def after(self, delay_ms: int, act: Callable[[], None]) -> None:
        heappush(self._queue, (self.now_ms + delay_ms, next(self._numbers), act))

    def send(self, source: str, to: str, kind: Kind, state: State | None = None) -> None:
        if source in self.crashed:
            return

        def arrive() -> None:
            if to in self.crashed or self._sides.get(source, 0) != self._sides.get(to, 0):
                return
            node = self.coordinator if to == COORDINATOR else self.participants[to]
            node.receive(source, kind, state)

        self.after(self._rng.randint(*DELAY_MS), arrive)

    def run(self, until_ms: int = 2_000) -> None:
        while self._queue and self._queue[0][0] <= until_ms:
            self.now_ms, _, act = heappop(self._queue)
            act()
        self.now_ms = until_ms


class Coordinator:
    """The transaction coordinator. It calls `on_point` with the name of each step that it completes, so that tests can crash it at that
    step.
    """

    def __init__(self, world: CommitSimulation) -> None:
        self.state = State.WORKING
        """How far the transaction has come. This is the persistent state."""
        self._world = world
        self._votes: set[str] = set()
        self._acknowledged: set[str] = set()
        self.on_point: Callable[[str], None] = lambda point: None

    def begin(self) -> None:
        self.state = State.READY
        self._world.after(RESPONSE_MS, lambda: self._decide(State.ABORTED, only_in=State.READY))
        self._broadcast("asked", Kind.ASK)

    def recover(self, state: State) -> None:
        """Continues after a restart. A pre-committed transaction is left to the participants, which may already have aborted it."""
        self.state = state
        self._decide(State.ABORTED, only_in=State.READY)

    def receive(self, sender: str, kind: Kind, state: State | None) -> None:
        everybody = set(self._world.participants)
        match kind:
            case Kind.VOTE if self.state is State.READY:
                self._votes.add(sender)
                if self._votes == everybody and self._world.phases == 3:
                    self.state = State.PRE_COMMITTED
                    self._world.after(RESPONSE_MS, self._on_acknowledgements_missing)
                    self._broadcast("pre-committed", Kind.PRE_COMMIT)
                elif self._votes == everybody:
                    self._decide(State.COMMITTED, only_in=State.READY)
            case Kind.ACKNOWLEDGE:
                self._acknowledged.add(sender)
                if self._acknowledged == everybody:
                    self._decide(State.COMMITTED, only_in=State.PRE_COMMITTED)
            case Kind.INQUIRE if self.state.is_final:
                self._world.send(COORDINATOR, sender, DECISIONS[self.state])

    def _on_acknowledgements_missing(self) -> None:
        """Commits, on the assumption that the silent participants have crashed. All of them have voted yes."""
        if not self._world.needs_majority or 2 * len(self._acknowledged) > len(self._world.participants):
            self._decide(State.COMMITTED, only_in=State.PRE_COMMITTED)

    def _decide(self, outcome: State, *, only_in: State) -> None:
        if self.state is only_in:
            self.state = outcome
            self._broadcast(outcome.value, DECISIONS[outcome])

    def _broadcast(self, point: str, kind: Kind) -> None:
        """Sends a message to one participant after another. The coordinator may crash or be partitioned between any two of them."""
        for name in self._world.participants:
            if COORDINATOR in self._world.crashed:
                return
            self._world.send(COORDINATOR, name, kind)
            self.on_point(f"{point} {name}")


class Participant:
    """A participant that always votes yes."""

    def __init__(self, world: CommitSimulation, name: str) -> None:
        self.state = State.WORKING
        self.name = name
        self._world = world
        self._heard_ms = 0
        self._collected: dict[str, State] | None = None

    def recover(self, state: State) -> None:
        """Continues after a restart, from the persistent state."""
        self.state = state
        if state is not State.WORKING:
            self._world.after(SILENCE_MS, self._check_coordinator)

    def receive(self, sender: str, kind: Kind, state: State | None) -> None:
        world = self._world
        self._heard_ms = world.now_ms
        match kind:
            case Kind.ASK if self.state is State.WORKING:
                self._become(State.READY)
                world.send(self.name, sender, Kind.VOTE)
                world.after(SILENCE_MS, self._check_coordinator)
            case Kind.PRE_COMMIT if self.state is State.READY:
                self._become(State.PRE_COMMITTED)
                world.send(self.name, sender, Kind.ACKNOWLEDGE)
            case Kind.COMMIT:
                self._become(State.COMMITTED)
            case Kind.ABORT:
                self._become(State.ABORTED)
            case Kind.STATE:
                world.send(self.name, sender, Kind.STATE_IS, self.state)
            case Kind.STATE_IS if self._collected is not None and state is not None:
                self._collected[sender] = state

    def _become(self, state: State) -> None:
        if not self.state.is_final and state is not self.state:
            self.state = state
            self._world.record(f"{self.name} is {state.value}")

    # Termination

    def _check_coordinator(self) -> None:
        """If the coordinator has gone silent, asks it for the decision (2PC), or asks the other participants for their states (3PC)."""
        world = self._world
        if self.state.is_final or self.name in world.crashed:
            return
        if world.now_ms - self._heard_ms < SILENCE_MS:
            world.after(SILENCE_MS - (world.now_ms - self._heard_ms), self._check_coordinator)
            return
        if world.phases == 2:
            world.send(self.name, COORDINATOR, Kind.INQUIRE)
            world.after(SILENCE_MS, self._check_coordinator)
            return
        self._collected = {self.name: self.state}
        for other in world.participants:
            if other != self.name:
                world.send(self.name, other, Kind.STATE)
        world.after(COLLECT_MS, self._decide)

    def _decide(self) -> None:
        """Decides the outcome for all participants that responded. Only the undecided participant whose name sorts first makes this
        decision.
        """
        world, collected, self._collected = self._world, self._collected or {}, None
        if self.state.is_final or self.name in world.crashed:
            return
        world.after(SILENCE_MS, self._check_coordinator)
        if min(name for name, state in collected.items() if not state.is_final) != self.name:
            return
        if world.needs_majority and 2 * len(collected) <= len(world.participants):
            world.record(f"{self.name} waits: it can reach only {len(collected)} of {len(world.participants)} participants")
            return
        found = set(collected.values())
        commits = State.COMMITTED in found or (State.PRE_COMMITTED in found and State.ABORTED not in found)
        world.record(f"{self.name} decides for {', '.join(sorted(collected))}: {'commit' if commits else 'abort'}")
        for name in collected:
            world.send(self.name, name, Kind.COMMIT if commits else Kind.ABORT)
