"""Processes that use primitives in virtual time, while they and the nodes fail, by seed."""

from abc import ABC, abstractmethod
from itertools import count
from random import Random

from quorate import Client
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.loop import Process
from quorate.testkit.node_simulator.settings import QUIET


class FailingProcesses(ABC):
    """Processes under faults. A killed process is replaced at once."""

    exactly_once = True
    """Whether clients find out what became of a write whose reply was lost. Otherwise that is left to the primitives."""

    def __init__(self, cluster: SimulatedCluster, rng: Random, processes: int) -> None:
        self.cluster = cluster
        self.rng = rng
        self._names = (f"p{number}" for number in count(1))
        self.processes = [self.new_process() for _ in range(processes)]

    @abstractmethod
    def begin(self, client: Client, process: Process) -> None:
        """Spawns the tasks of a new process."""

    def new_process(self) -> Process:
        client, process = self.cluster.client(next(self._names), exactly_once=self.exactly_once)
        self.begin(client, process)
        return process

    def links_of_processes(self) -> list[Pair]:
        ends = [(process.name, host) for process in self.processes for host in self.cluster.hosts]
        return ends + [(host, process) for process, host in ends]

    def heal(self) -> None:
        self.cluster.heal()
        self.cluster.set(self.links_of_processes(), QUIET)

    def disturb(self) -> None:
        """Replaces the previous fault with a new one, so that a majority is usually available."""
        cluster = self.cluster
        self.heal()
        match self.rng.choice(("process", "lonely process", "node", "cut", "none")):
            case "lonely process":
                name = self.rng.choice(self.processes).name
                cluster.cut([pair for pair in self.links_of_processes() if name in pair])
            case "process":
                at = self.rng.randrange(len(self.processes))
                self.processes[at].kill()
                self.processes[at] = self.new_process()
            case "node":
                self.rng.choice([*cluster.hosts.values()]).crash(power_loss=self.rng.random() < 0.5)
            case "cut":
                leader = cluster.leader("default")
                cluster.cut([pair for pair in cluster.links() if leader in pair])
