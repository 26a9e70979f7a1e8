"""Operator requests that run concurrently with faults: membership changes and leadership transfers."""

from quorate.protocols.core import AddLearner, Configuration, Member, MembershipChange, NodeId, PromoteLearner, RemoveMember
from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.world import World, member

# More nodes would slow down both commits and the simulation.
NODES_MAX = 8
# An operator who is about to disconnect a machine rarely waits longer than this for the leadership transfer.
DEPARTURE_TICKS_MAX = 3


class MembershipFaults:
    """Injects membership changes and leadership transfers. These requests are not faults, but they are scheduled in the same way."""

    def __init__(self, world: World, repairs: Repairs) -> None:
        self._world = world
        self._repairs = repairs
        self.outcomes: dict[str, int] = {}
        """The number of completed requests by kind and outcome, with keys such as "transfer done"."""
        self.faults: dict[str, Fault] = {
            "transfer": self._transfer,
            "learner": self._add_learner,
            "promote": self._promote,
            "remove": self._remove,
        }

    def _request(self, injection: Injection, operation: Operation) -> bool:
        leader = self._world.leader()
        if leader is None:
            return False
        injection.add_hits(leader)
        return self._world.request(leader.name, operation)

    def _change(self, injection: Injection, change: MembershipChange) -> bool:
        name = change.member.name if isinstance(change, AddLearner) else change.name
        injection.detail = f"{type(change).__name__} {name}"
        return self._request(injection, Operation("change", self.settled, change=change))

    def settled(self, operation: Operation, outcome: Outcome, _: NodeId | None) -> None:
        name = f"{operation.kind} {outcome.value}"
        self.outcomes[name] = self.outcomes.get(name, 0) + 1

    def _configuration(self) -> Configuration:
        leader = self._world.leader()
        return self._world.checker.committed_log.configuration if leader is None or leader.core is None else leader.core.configuration

    def _transfer(self, injection: Injection) -> bool:
        """Transfers leadership, usually to another voter. Sometimes the leader's machine is disconnected shortly afterwards."""
        leader, configuration = self._world.leader(), self._configuration()
        others = [name for name in configuration.names if name in configuration.voters and (leader is None or name != leader.name)]
        names = configuration.names if not others or injection.rng.random() < 0.1 else others
        if leader is None or not names:
            return False
        to = injection.choose(names)
        injection.detail = f"to {to}"
        if injection.rng.random() < 0.4:
            injection.detail += ", before its machine is cut off"
            delay_ns = injection.rng.randrange(DEPARTURE_TICKS_MAX * self._world.settings.tick_ns)
            self._world.schedule.after(delay_ns, self._cut_off, injection, leader.name)
        return self._request(injection, Operation("transfer", self.settled, to=to))

    def _cut_off(self, injection: Injection, name: NodeId) -> None:
        if self._repairs.on:
            pairs = isolate(list(self._world.nodes), name)
            self._world.network.cut(pairs)
            self._repairs.heal_later(injection, pairs)

    def _add_learner(self, injection: Injection) -> bool:
        """Adds a learner that has an empty disk and knows no other node. The learner always gets a name that has not been used before."""
        world = self._world
        if len(world.nodes) >= NODES_MAX or world.leader() is None:
            return False
        joining = member(world.next_number(), voter=False, promote=injection.rng.random() < 0.7)
        if not self._change(injection, AddLearner(joining)):
            return False
        node = world.add(joining, Configuration())
        world.start(node)
        world.run_clock(node)
        return True

    def _promote(self, injection: Injection) -> bool:
        learners = [one.name for one in self._configuration().members if not one.voter]
        return bool(learners) and self._change(injection, PromoteLearner(injection.choose(learners)))

    def _remove(self, injection: Injection) -> bool:
        """Removes a random member. Does nothing if any voter has lost its disk, because the remaining voters might not form a quorum."""
        configuration = self._configuration()
        if len(configuration.names) < 2 or not all(self._world.nodes[name].votes_in(configuration) for name in configuration.voters):
            return False
        return self._change(injection, RemoveMember(injection.choose(configuration.names)))

    # --- replacing a member that lost its disk ---

    def replace_later(self, injection: Injection, node: Node) -> None:
        """Schedules the equivalent of `quorate member replace`.

        The member is removed and then added again with its new disk, as a learner that is promoted automatically.
        """
        self._world.schedule.after(
            injection.rng.randrange(2 * self._world.settings.repair_ns) + 1, self._replace, injection, node, node.storage
        )

    def _replace(self, injection: Injection, node: Node, storage: str) -> None:
        if not self._repairs.on or node.storage != storage:
            return
        configuration = self._configuration()
        known = configuration.get(node.name)
        if known is not None and known.storage == storage:
            self._world.coverage.reach("a lost disk was replaced")
            return
        if node.number in configuration.former:  # the member was added and then removed again
            node.number = self._world.next_number()
        joining = Member(node.name, node.number, storage, voter=False, promote=True)
        change: MembershipChange = AddLearner(joining) if known is None else RemoveMember(node.name)
        leader = self._world.leader()
        if leader is not None:
            self._world.request(leader.name, Operation("change", self.settled, change=change))
        self.replace_later(injection, node)
