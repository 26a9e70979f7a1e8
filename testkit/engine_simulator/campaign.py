"""Runs one seed: a safety phase in which anything can fail, followed by a liveness phase in which the cluster must make progress.

Some seeds have a sleep phase between the two. The faults continue, but the clients take long breaks, in which the group falls asleep.

Liveness is checked only where consensus guarantees it. Once a quorum of voters is running, is fully connected and has working disks, a
proposal must commit within `LIVENESS_TIMEOUTS` election timeouts, regardless of the other nodes and links. The limit restarts whenever an
entry from before the faults were healed commits, because new proposals queue behind those entries. If the other nodes can only send to the
quorum, or only receive from it, the quorum must also keep its leader. Some seeds instead make all disks and links slow and restart the
leader, after which the quorum must commit again.

Finally, all faults are healed and the clients stop. Until all members have applied the same entries, they must then apply at least one more
entry every `CONVERGENCE_TIMEOUTS` election timeouts.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random

from quorate.protocols.core import NodeId, StateMachine
from quorate.protocols.shared.options import LeaseOptions
from quorate.protocols.shared.sessions import Sessions
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.nemesis import InjectedFault, Nemesis
from quorate.testkit.engine_simulator.faults.shapes import Pair, halves, one_way, ring
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings, Slowness, swarm
from quorate.testkit.engine_simulator.workload import Observer, Operation, Workload
from quorate.testkit.engine_simulator.world.application import Application, Registers
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.machine import with_sessions
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.policy import Jitter, Rule
from quorate.testkit.engine_simulator.world.world import CORE_ASSERTION, World

# A split vote costs up to two timeouts and can repeat, with decreasing probability. A snapshot catch-up may also be needed.
LIVENESS_TIMEOUTS = 30
# A frame may be one second late. A former leader steps down one election timeout after the last late response, and one or two split votes
# may follow. After that, the leader must not change.
SETTLING_TIMEOUTS = 15
STABLE_TIMEOUTS = 5
# A snapshot transfer may fail several times before it succeeds.
CONVERGENCE_TIMEOUTS = 30
# The clients' break in the sleep phase is long enough for an election and for falling asleep.
BREAK_TIMEOUTS = 8

PROGRESS = "a quorum commits within the time limit once its faults are healed"
SLOW_PROGRESS = "a quorum with uniformly slow disks and links elects a leader and commits"
STABILITY = "a healthy quorum keeps its leader even if the other nodes can only send or only receive"
CONVERGENCE = "all members converge once the faults are healed"

EVENTS = 10_000

SAFETY, SLEEP, LIVENESS, AGREEMENT = "safety", "sleep", "liveness", "convergence"
"""The phases of a run."""


@dataclass(slots=True)
class Result:
    """The result of running one seed."""

    seed: int
    settings: Settings
    omitted: frozenset[int] = frozenset()
    events: int = 0
    """The number of events that ran. If an invariant was violated, this is the number of the event at which the violation was detected."""
    steps: int = 0
    """The number of events in the safety phase."""
    fingerprint: int = 0
    violation: Violation | None = None
    phase: str = SAFETY
    """The last phase that the run entered.

    A violation in the SAFETY phase can be reproduced with `run(events, liveness=False)`. To reproduce a violation in a later phase, all
    phases must run, but a shorter safety phase may be enough.
    """
    injected_faults: list[InjectedFault] = field(default_factory=list)
    coverage: dict[tuple[str, str, str], int] = field(default_factory=dict)
    """The number of injected faults, by (fault, role of the affected node, phase of the cluster)."""
    sometimes: dict[str, int] = field(default_factory=dict)
    """The number of times that each notable code path in recovery and in the engine was taken."""
    counts: dict[str, int] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)


class Campaign:
    """One simulator run, which consists of a simulated cluster, its clients and a fault injector.

    Faults are numbered in order, and those whose numbers are in `omitted` are not injected. Omitting a fault does not affect the other
    faults.
    """

    def __init__(
        self,
        engine: Engine,
        seed: int,
        *,
        nodes: int | None = None,
        settings: Settings | None = None,
        node_class: type[Node] = Node,
        disk_class: type[SimulatedDisk] = SimulatedDisk,
        omitted: frozenset[int] = frozenset(),
        sessions: Callable[[StateMachine], StateMachine] = Sessions,
        application: Application | None = None,
        observer: Observer | None = None,
        checker_class: type[InvariantChecker] | None = None,
        trace: bool = False,
    ) -> None:
        self.seed = seed
        self.settings = swarm(seed, nodes) if settings is None else settings
        self._omitted = omitted
        self._break_ends_ns = 0
        application = Registers() if application is None else application
        machine = with_sessions(application.machine, sessions)
        self.world = World(
            engine,
            self.settings,
            seed,
            node_class=node_class,
            disk_class=disk_class,
            checker_class=checker_class,
            machine=machine,
            trace=trace,
        )
        self.nemesis = Nemesis(self.world, omitted)
        self.workload = Workload(self.settings, Random(f"{seed}/workload"), self.world.schedule, self, application, observer)
        self.workload.history_may_change = engine.manual_failover

    # --- the clients' view of the cluster ---

    def serving(self) -> list[NodeId]:
        if self.world.schedule.now < self._break_ends_ns:
            return []
        return [name for name, node in self.world.nodes.items() if node.core is not None]

    def request(self, name: NodeId, operation: Operation) -> bool:
        return self.world.request(name, operation)

    def give_up(self, name: NodeId, operation: Operation) -> None:
        self.world.give_up(name, operation)

    # --- phases ---

    def run(self, events: int = EVENTS, *, liveness: bool = True) -> Result:
        result = Result(self.seed, self.settings, self._omitted)
        try:
            self._safety(events)
            if liveness:
                if self.settings.sleeps and not self.world.engine.manual_failover:
                    result.phase = SLEEP
                    self._sleep(events)
                result.phase = LIVENESS
                self._liveness()
                result.phase = AGREEMENT
                self._convergence()
            self.world.checker.full_check()
        except Violation as violation:
            result.violation = violation
        # A core can also raise outside `World.step`, when its node is started at the beginning of the run or while faults are healed.
        except Exception as problem:
            result.violation = Violation(CORE_ASSERTION, f"{type(problem).__name__}: {problem}")
        result.events = self.world.events
        result.steps = min(events, result.events)
        result.fingerprint = self.world.checker.fingerprint
        result.injected_faults = self.nemesis.injected_faults
        result.coverage = self.world.coverage.faults
        result.sometimes = {**self.world.coverage.sometimes, **self.workload.counts, **self.world.checker.exactly_once.counts}
        result.counts = {**self.nemesis.counts, **self.workload.counts}
        result.lines = self.world.trace.lines
        return result

    def _safety(self, events: int) -> None:
        world = self.world
        for node in list(world.nodes.values()):
            world.start(node)
            world.run_clock(node)
        self.workload.start()
        self.nemesis.start()
        step = world.step
        for _ in range(events):
            step()

    def _sleep(self, events: int) -> None:
        world = self.world
        world.trace.record("--", "the group is allowed to sleep")
        world.allows_sleep = True
        for node in world.nodes.values():
            node.allow_sleep()
        for _ in range(events):
            if world.schedule.now > self._break_ends_ns + self.settings.timeout_ns:
                self._break_ends_ns = self._timeouts(BREAK_TIMEOUTS)
            world.step()
        self._break_ends_ns = 0

    def _liveness(self) -> None:
        world, quorum = self.world, self._quorum()
        self.nemesis.stop()
        if not quorum:
            world.coverage.reach("liveness not owed: no quorum is left")
            return
        world.trace.record("--", f"the quorum {' '.join(quorum)} is healed")
        self._heal(quorum)
        if not self.nemesis.keep_primary(quorum):
            world.coverage.reach("liveness not owed: no primary is left")
            return
        isolated = self._isolate_rest(quorum)
        self.workload.long_timeouts = True
        before = self.workload.done("write")
        backlog_end, committed = max(node.disk.durable.last for node in world.nodes.values()), world.checker.committed_log.end
        # No progress is expected while all clients are idle.
        limit = self._timeouts(LIVENESS_TIMEOUTS) + self.workload.idle_ns()
        while self.workload.done("write") == before:
            if committed < min(backlog_end, world.checker.committed_log.end):
                committed, limit = world.checker.committed_log.end, max(limit, self._timeouts(LIVENESS_TIMEOUTS))
            if world.schedule.now > limit:
                raise Violation(
                    PROGRESS,
                    f"the quorum {[world.nodes[name] for name in quorum]} acknowledged no write within {LIVENESS_TIMEOUTS} "
                    "election timeouts",
                )
            world.step()
        if self.settings.slowness is not None and isinstance(options := world.options_of(quorum[0]), LeaseOptions):
            self._slow_election(quorum, self.settings.slowness, options.election_ticks * self.settings.tick_ns)
        elif isolated:
            self._stability(quorum)

    def _slow_election(self, quorum: list[NodeId], slowness: Slowness, timeout_ns: int) -> None:
        """Restarts the leader, and checks that an entry commits that no node had before. Clients might give up before it does."""
        world = self.world
        world.trace.record("--", str(slowness))
        world.fsync_delay_ns = round(slowness.disks * timeout_ns)
        rule = Rule(self.settings.rule.delay_ns + round(slowness.links * timeout_ns), self.settings.rule.jitter_ns, stream=True)
        links = [(one, other) for one in world.nodes for other in world.nodes if one != other]
        world.network.set([link for link in links if not world.network.is_cut(*link)], rule)
        if (leader := world.leader()) is not None:
            world.crash(leader)
            if world.start(leader):
                world.run_clock(leader)
        backlog_end = max(world.checker.committed_log.end, *(world.nodes[name].written.last for name in quorum))
        committed = limit = -1
        while committed <= backlog_end:
            if committed < world.checker.committed_log.end:
                committed = world.checker.committed_log.end
                limit = (
                    world.schedule.now + slowness.limit_timeouts * timeout_ns + self.workload.next_timeout_ns() + self.workload.idle_ns()
                )
            if world.schedule.now > limit:
                nodes = [world.nodes[name] for name in quorum]
                raise Violation(SLOW_PROGRESS, f"{slowness}, and {nodes} committed nothing for {slowness.limit_timeouts} election timeouts")
            world.step()
        world.fsync_delay_ns = 0

    def _isolate_rest(self, quorum: list[NodeId]) -> bool:
        """Applies a randomly chosen permanent partition to the nodes outside the quorum, or leaves their links as they are.

        Returns True if the partition cuts exactly one direction between those nodes and the quorum.
        """
        rest = [name for name in self.world.nodes if name not in quorum]
        match Random(f"{self.seed}/rest").choice(("as it is", "deaf", "mute", "on a bridge", "on a ring")):
            case "deaf":
                self.world.network.cut(one_way(quorum, rest))
            case "mute":
                self.world.network.cut(one_way(rest, quorum))
            case "on a bridge":  # one node of the quorum can reach all nodes
                self._rearrange(quorum, halves([name for name in quorum if name != quorum[0]], rest))
                return False
            case "on a ring":  # no two of the other nodes have the same neighbours
                self._rearrange(quorum, ring([*quorum, *rest]))
                return False
            case _:
                return False
        return True

    def _rearrange(self, quorum: list[NodeId], cut: list[Pair]) -> None:
        """Replaces the current partition. First heals every link that has at least one end outside the quorum, and then cuts any such link
        that is listed in the `cut` argument.
        """
        names = list(self.world.nodes)
        others = [(one, other) for one in names for other in names if one != other and not (one in quorum and other in quorum)]
        self.world.network.heal(others)
        self.world.network.cut([pair for pair in cut if pair in others])

    def _stability(self, quorum: list[NodeId]) -> None:
        """Checks that the quorum's nodes start no new term. A node that receives no messages from the quorum must not be able to depose the
        leader by starting elections.
        """
        world = self.world
        self.workload.on = False
        self._pass(SETTLING_TIMEOUTS)
        before = [world.nodes[name].term for name in quorum]
        self._pass(STABLE_TIMEOUTS)
        after = [world.nodes[name].term for name in quorum]
        if before != after:
            raise Violation(
                STABILITY,
                f"the terms of the nodes {quorum} changed from {before} to {after} during {STABLE_TIMEOUTS} election timeouts "
                "in which they should have been stable",
            )

    def _pass(self, timeouts: int) -> None:
        limit = self._timeouts(timeouts)
        while self.world.schedule.now < limit:
            self.world.step()

    def _convergence(self) -> None:
        """Heals all faults, and checks that all members of the last configuration apply every entry that has been committed so far."""
        world = self.world
        world.trace.record("--", "all faults are healed")
        self._heal(list(world.nodes))
        self.workload.on = False
        if not self._quorum() or not self.nemesis.keep_primary(list(world.nodes)):
            return
        goal, before = world.checker.goal(), -1
        while True:
            if world.engine.manual_failover:
                goal = world.checker.goal()  # the goal depends on the primary, which may change
            applied = self._applied(goal)
            if all(index >= goal for index in applied):
                return
            if sum(applied) > before:
                # The total time depends on the lag and on the engine's flow control, so only steady progress is required.
                before, limit = sum(applied), self._timeouts(CONVERGENCE_TIMEOUTS)
            if world.schedule.now > limit:
                raise Violation(
                    CONVERGENCE,
                    f"the nodes {list(world.nodes.values())} made no progress towards index {goal} for {CONVERGENCE_TIMEOUTS} "
                    "election timeouts",
                )
            for _ in range(100):
                world.step()

    def _applied(self, goal: int) -> list[int]:
        nodes = self.world.nodes
        able = [nodes[one.name] for one in self.world.checker.members() if one.name in nodes and nodes[one.name].storage == one.storage]
        members = [node for node in able if not node.disk.damaged]
        return [0 if node.core is None else min(goal, self.world.checker.agreed(node)) for node in members]

    def _timeouts(self, count: int) -> int:
        return self.world.schedule.now + count * self.world.engine.election_ticks * self.settings.tick_ns

    def _quorum(self) -> list[NodeId]:
        """Returns randomly chosen nodes that form a majority in every configuration that could be in effect.

        The list is empty if too many disks have been lost.
        """
        names = [name for name, node in self.world.nodes.items() if not node.disk.damaged]
        Random(f"{self.seed}/quorum").shuffle(names)
        for count in range(1, len(names) + 1):
            if self.world.is_quorum(names[:count]):
                return names[:count]
        return []

    def _heal(self, names: list[NodeId]) -> None:
        world = self.world
        pairs: list[Pair] = [(one, other) for one in names for other in names if one != other]
        # Delays remain but are bounded, because no election timeout is long enough for a heavy-tailed distribution.
        sound = replace(self.settings.rule, drop_ppm=0, duplicate_ppm=0, reorder_ppm=0, corrupt_ppm=0, bytes_per_s=0, jitter=Jitter.UNIFORM)
        world.network.set(pairs, sound)
        world.slow_disks.clear()
        world.healthy = True
        for name in names:
            node = world.nodes[name]
            node.crash_point = None
            if node.disk.failed or node.disk.stalled:
                world.crash(node)
            node.disk.full = False
            if node.core is None:
                if world.start(node):
                    world.run_clock(node)
            elif node.paused:
                node.resume()
