"""A coordinator state machine and its driver, with a clock that the test advances."""

from msgpack import packb

from quorate.protocols.core import Entry, Kind
from quorate.transactions.model.commands import Command
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.records import Mode
from quorate.transactions.node.coordinator.driver import BranchOrder, ConnectedWorker, DriverWork, PhaseTwoDriver
from quorate.transactions.node.coordinator.machine import CoordinatorMachine

NOW_MS = 1_700_000_000_000
GID = f"{NOW_MS:012x}{1:020x}"


def branch(name: str, worker: str = "caller", *, mode: Mode = Mode.XA, action: str = "") -> tuple[object, ...]:
    return name, mode, name if mode == Mode.XA else "", action, b"", b"", worker, ""


class World:
    """A leader since time 0, and the processes that are connected to it."""

    def __init__(self, *branches: tuple[object, ...], workers: tuple[str, ...] = ("caller",)) -> None:
        self.machine = CoordinatorMachine()
        self.write(0, Command.BEGIN, GID, "caller", 60_000, 2, list(branches))
        self.driver = PhaseTwoDriver(self.machine, 0)
        for worker in workers:
            self.connect(worker, 0)

    def write(self, at_ms: int, *command: object) -> None:
        self.machine.apply(Entry(1, 1, 1, Kind.COMMAND, stamped(NOW_MS + at_ms, packb(command))))

    def connect(self, name: str, at_ms: int, *capabilities: str) -> ConnectedWorker:
        worker = ConnectedWorker(name, frozenset(capabilities or ("database:a", "database:b", "action:book")), _send, at_ms)
        self.driver.on_worker(worker)
        return worker

    def scan(self, at_ms: int) -> DriverWork:
        return self.driver.scan(at_ms, NOW_MS + at_ms)

    def orders(self, at_ms: int) -> list[tuple[str, str, bool]]:
        return [(worker.id, order.branch.id, order.commit) for worker, order in self.scan(at_ms).orders]


def _send(order: BranchOrder) -> None: ...
