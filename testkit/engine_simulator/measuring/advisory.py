"""Runs the algorithms of protocols/textbook/elections in virtual time, on the same network that is used to measure the engines.

Each node has its own failure detector. The detector immediately notices a connection that closes because a process has died. It notices a
silent peer only after `SILENCE_NS`, just as an engine's followers notice a silent leader only after an election timeout.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random

from quorate.protocols.core import Message, NodeId
from quorate.protocols.textbook.elections import ElectionNode, Sends
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.measuring.harness import Counts, FixedLatencyNetwork, Latencies, MeasurementError
from quorate.testkit.engine_simulator.swarm import TICK_NS
from quorate.testkit.engine_simulator.world.network import frame_bytes
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND, Schedule
from quorate.testkit.engine_simulator.world.world import HINT_NS_MAX

SILENCE_NS = SECOND
"""The default election timeout of a node."""
HEARTBEAT_NS = 100 * MILLISECOND
"""The default heartbeat interval of a node."""

MakeNode = Callable[[int, Sequence[int]], ElectionNode]
"""A function that creates a node from its own ID and the IDs of all nodes in ring order."""


def name_of(id: int) -> NodeId:
    return f"n{id}"


class AdvisoryWorld:
    """A simulated cluster that runs a textbook election algorithm. `ids` lists the node IDs in ring order. There is no leader until a node
    starts an election.
    """

    def __init__(self, make: MakeNode, ids: Sequence[int], seed: int) -> None:
        self.ids = tuple(ids)
        self.make = make
        self.rng = Random(f"{seed}/world")
        self.schedule = Schedule(Random(f"{seed}/ties"))
        self.counts = Counts()
        self.network = FixedLatencyNetwork(seed, self.schedule, self._deliver, Rule())
        self.network.counts, self.network.latencies, self.network.size, self.network.free_ns = self.counts, Latencies(), frame_bytes, {}
        self.nodes: dict[int, ElectionNode] = {}
        """The running nodes."""
        self._lost: set[tuple[int, int]] = set()
        """The (node, peer) pairs in which the node's failure detector considers the peer lost."""
        self._undelivered: dict[tuple[int, int], list[Message]] = {}
        """Undelivered messages by (sender, receiver). They are kept until the sender detects that the receiver is lost."""
        for id in self.ids:
            self.nodes[id] = make(id, self.ids)
            self.schedule.after(self.rng.randrange(TICK_NS), self._tick, id)

    def __repr__(self) -> str:
        return f"<AdvisoryWorld {' '.join(map(repr, self.nodes.values()))}>"

    # --- elections and faults ---

    def elect(self, *ids: int) -> None:
        """Makes the given nodes start an election at the same time."""
        for id in ids:
            self._send(id, self.nodes[id].elect())

    def crash(self, id: int) -> None:
        """Kills a node and closes its connections."""
        del self.nodes[id]
        for peer in self.nodes:
            closes_ns = self.network.in_flight_ns(name_of(id), name_of(peer)) + self.rng.randrange(HINT_NS_MAX)
            self.schedule.after(closes_ns, self._detect, peer, id)

    def kill(self, name: NodeId) -> None:
        self.crash(int(name[1:]))

    def restart(self, id: int) -> None:
        """Restarts a node with no memory of its previous state."""
        self.nodes[id] = self.make(id, self.ids)
        self._lost -= {(id, peer) for peer in self.ids}
        self._schedule_detection(lambda: self.rng.randrange(HEARTBEAT_NS))

    def cut(self, pairs: Iterable[Pair]) -> None:
        """Cuts the given links."""
        self.network.cut(pairs)
        self._schedule_detection(lambda: SILENCE_NS - self.rng.randrange(HEARTBEAT_NS))

    def heal(self) -> None:
        self.network.heal()
        self._schedule_detection(lambda: self.rng.randrange(HEARTBEAT_NS))

    # --- inspection ---

    def following(self) -> dict[NodeId, NodeId | None]:
        """Returns the leader that each running node follows."""
        return {name_of(id): None if node.leader is None else name_of(node.leader) for id, node in self.nodes.items()}

    def leading(self) -> list[tuple[NodeId, int]]:
        """Returns (node, epoch) for every node that considers itself the leader. The epoch is always 0, because these
        algorithms have none.
        """
        return [(name_of(id), 0) for id, node in self.nodes.items() if node.leader == id]

    # --- time ---

    @property
    def now(self) -> int:
        return self.schedule.now

    def advance(self, ns: int) -> None:
        self.schedule.run_until(self.now + ns)

    def run(self, until: Callable[[], bool], within_ns: int, what: str) -> None:
        """Runs the simulation until a condition (`until`) is true. Raises `MeasurementError` if that takes longer than `within_ns`."""
        limit = self.now + within_ns
        while not until():
            if self.now > limit:
                raise MeasurementError(f"{what} took more than {within_ns / SECOND:g} s; {self}")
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
            self._detect(id, sender)  # a message proves that its sender is alive
            self._send(id, self.nodes[id].receive(sender, message))
        else:
            self._keep(sender, id, message)

    def _keep(self, sender: int, id: int, message: Message) -> None:
        """Handles a message that could not be delivered. The sender is notified of the failed delivery once the sender's failure detector
        has reported the receiver as lost.
        """
        if (sender, id) not in self._lost:
            self._undelivered.setdefault((sender, id), []).append(message)
        elif sender in self.nodes:
            self._send(sender, self.nodes[sender].undelivered(message))

    # --- failure detectors ---

    def _schedule_detection(self, after_ns: Callable[[], int]) -> None:
        """Schedules one failure detector check for every (node, peer) pair. Each check has its own random delay."""
        for id in self.ids:
            for peer in self.ids:
                if peer != id:
                    self.schedule.after(after_ns(), self._detect, id, peer)

    def _detect(self, id: int, peer: int) -> None:
        """Notifies a node if a peer has become unreachable or reachable again."""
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
