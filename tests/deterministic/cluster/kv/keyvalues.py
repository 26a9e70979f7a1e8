"""A key-value machine and the next index of its log."""

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api.commands import Operation, encode
from tests.contracts.machine import entry, restore
from tests.deterministic.cluster.kv.model import outcome


class World:
    """A machine and the next index of its log."""

    def __init__(self, machine: KeyValueMachine | None = None, index: int = 0) -> None:
        self.machine = machine or KeyValueMachine()
        self.index = index

    def apply(self, operation: Operation, term: int = 1) -> bytes:
        self.index += 1
        return self.machine.apply(entry(self.index, encode(operation), term))

    def do(self, operation: Operation) -> object:
        return outcome(operation, self.apply(operation))

    def ask(self, operation: Operation) -> object:
        return outcome(operation, self.machine.query(encode(operation)))


def copied(machine: KeyValueMachine) -> KeyValueMachine:
    """Returns a copy of the machine, made through a snapshot."""
    copy = KeyValueMachine()
    restore(copy, list(machine.freeze()()))
    return copy


def changes_since(history, revision: int) -> list:
    return [event for segment in history.segments_after(revision) for event in segment if event[0] > revision]
