"""The algorithms of protocols/textbook/elections in virtual time, on the network on which engines are measured.

Each node has a failure detector of its own. It hears at once of a connection that closes, because a process has died; of a peer that falls
silent it hears only after SILENCE_NS, as an engine's followers do of their leader."""

from collections.abc import Callable, Iterable, Sequence
from random import Random

from quorate.protocols.core import Message, NodeId
from quorate.protocols.textbook.elections import ElectionNode, Sends
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.measuring.rig import Counts, Line, Physics, Stuck
from quorate.testkit.engine_simulator.swarm import TICK_NS
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule
from quorate.testkit.engine_simulator.world.world import HINT_NS_MAX

SILENCE_NS = SECOND
"""A node's default election timeout."""
HEARTBEAT_NS = 100 * MILLISECOND
"""A node's default: so often peers show that they live."""

MakeNode = Callable[[int, Sequence[int]], ElectionNode]
"""(id, all ids in the order of the ring)"""


def name_of(id: int) -> NodeId:
    return f"n{id}"


class AdvisoryWorld:
    """Nodes with these ids, in the order of their ring. They know no leader until one of them begins an election."""

    def __init__(self, make: MakeNode, ids: Sequence[int], seed: int) -> None:
        self.ids = tuple(ids)
        self.make = make
        self.rng = Random(f"{seed}/world")
        self.schedule = Schedule(Random(f"{seed}/ties"))
        self.counts = Counts()
        self.network = Line(seed, self.schedule, self._deliver, Rule())
        self.network.counts, self.network.physics, self.network.size, self.network.free_ns = self.counts, Physics(), frame_bytes, {}
        self.nodes: dict[int, ElectionNode] = {}
        """Those that live."""
        self._lost: set[tuple[int, int]] = set()
        """(who, whom): as its failure detector says."""
        self._undelivered: dict[tuple[int, int], list[Message]] = {}
        """By sender and receiver, until the sender has lost the receiver."""
        for id in self.ids:
            self.nodes[id] = make(id, self.ids)
            self.schedule.after(self.rng.randrange(TICK_NS), self._tick, id)

    def __repr__(self) -> str:
        return f"<AdvisoryWorld {' '.join(map(repr, self.nodes.values()))}>"

    # --- what happens to nodes ---

    def elect(self, *ids: int) -> None:
        """These begin an election, at the same time."""
        for id in ids:
            self._send(id, self.nodes[id].elect())

    def crash(self, id: int) -> None:
        """The process dies, and its connections close."""
        del self.nodes[id]
        for peer in self.nodes:
            closes_ns = self.network.in_flight_ns(name_of(id), name_of(peer)) + self.rng.randrange(HINT_NS_MAX)
            self.schedule.after(closes_ns, self._detect, peer, id)

    def kill(self, name: NodeId) -> None:
        self.crash(int(name[1:]))

    def restart(self, id: int) -> None:
        """It comes back and remembers nothing."""
        self.nodes[id] = self.make(id, self.ids)
        self._lost -= {(id, peer) for peer in self.ids}
        self._look_around(lambda: self.rng.randrange(HEARTBEAT_NS))

    def cut(self, pairs: Iterable[Pair]) -> None:
        """Nothing passes on these links any more."""
        self.network.cut(pairs)
        self._look_around(lambda: SILENCE_NS - self.rng.randrange(HEARTBEAT_NS))

    def heal(self) -> None:
        self.network.heal()
        self._look_around(lambda: self.rng.randrange(HEARTBEAT_NS))

    # --- what can be seen of them ---

    def following(self) -> dict[NodeId, NodeId | None]:
        """Whom each node that lives takes for the leader."""
        return {name_of(id): None if node.leader is None else name_of(node.leader) for id, node in self.nodes.items()}

    def leading(self) -> list[tuple[NodeId, int]]:
        """(node, epoch) of all that take themselves for the leader. These algorithms have no epochs: it is always 0."""
        return [(name_of(id), 0) for id, node in self.nodes.items() if node.leader == id]

    # --- time ---

    @property
    def now(self) -> int:
        return self.schedule.now

    def rest(self, ns: int) -> None:
        self.schedule.run_until(self.now + ns)

    def run(self, until: Callable[[], bool], within_ns: int, what: str) -> None:
        """Step until something holds. Stuck if it does not in that time."""
        limit = self.now + within_ns
        while not until():
            if self.now > limit:
                raise Stuck(f"{what} took more than {within_ns / SECOND:g} s; {self}")
            self.schedule.step()

    def _tick(self, id: int) -> None:
        if id in self.nodes:
            self._send(id, self.nodes[id].tick())
        self.schedule.after(TICK_NS, self._tick, id)

    # --- messages ---

    def _send(self, id: int, sends: Sends) -> None:
        for to, message in sends:
            if to == id:
                self.schedule.after(0, self._deliver, name_of(id), name_of(id), message)
                continue
            self.network.send(name_of(id), name_of(to), message)
            if self.network.is_cut(name_of(id), name_of(to)):
                self._keep(id, to, message)

    def _deliver(self, source: NodeId, destination: NodeId, message: Message) -> None:
        sender, id = int(source[1:]), int(destination[1:])
        if id in self.nodes:
            self._detect(id, sender)  # who sends is there
            self._send(id, self.nodes[id].receive(sender, message))
        else:
            self._keep(sender, id, message)

    def _keep(self, sender: int, id: int, message: Message) -> None:
        """The sender learns that this message did not arrive when it knows that the receiver is lost."""
        if (sender, id) not in self._lost:
            self._undelivered.setdefault((sender, id), []).append(message)
        elif sender in self.nodes:
            self._send(sender, self.nodes[sender].undelivered(message))

    # --- failure detectors ---

    def _look_around(self, after_ns: Callable[[], int]) -> None:
        """Every node looks at every peer again, after a time that is drawn for each."""
        for id in self.ids:
            for peer in self.ids:
                if peer != id:
                    self.schedule.after(after_ns(), self._detect, id, peer)

    def _detect(self, id: int, peer: int) -> None:
        """Tell a node if a peer is lost, or found again."""
        node, pair = self.nodes.get(id), (id, peer)
        if node is None or peer == id:
            return
        reached = peer in self.nodes and not self.network.is_cut(name_of(peer), name_of(id))
        waiting = self._undelivered.pop(pair, [])
        if not reached and pair not in self._lost:
            self._lost.add(pair)
            self._send(id, node.lost(peer))
        elif reached and pair in self._lost:
            self._lost.remove(pair)
            self._send(id, node.found(peer))
        for message in waiting:
            self._send(id, [(peer, message)] if reached else node.undelivered(message))
