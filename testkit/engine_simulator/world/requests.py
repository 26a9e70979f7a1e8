"""The pending client requests of one incarnation of a node.

A write completes when this node applies the entry that has the write's proposal ID (`Entry.origin`). A read completes when this node has
applied all entries up to the read's confirmed index.
"""

from collections.abc import Callable

from quorate.protocols.core import Core, Effects, Entry, NodeId, Token, origin
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.observed import ObservedNode
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND

# The interval between checks for timer-driven commands, such as session expiry. It is about 100 ms, as in the real runtime.
DUE_CHECK_TICKS = 10


class Requests:
    """Tracks a node's pending requests. Ablations set `Node.requests_class` to a subclass that omits one safeguard."""

    def __init__(self, node: ObservedNode, checker: InvariantChecker, crashes_after: Callable[[str], bool]) -> None:
        self._node = node
        self._checker = checker
        self._crashes_after = crashes_after
        self.queued: list[Operation] = []
        """The requests that have not yet been passed to the core."""
        self.open: dict[Token, Operation] = {}
        self.reads: list[tuple[int, Operation]] = []
        """The confirmed reads that are waiting for their index to be applied."""
        self._counter = 0
        self._next_check_tick = 0

    def all(self) -> list[Operation]:
        return [*self.open.values(), *self.queued]

    def abandon(self) -> None:
        """Completes all open requests with an unknown outcome. This is called when the node abandons the log on which those requests
        depend.
        """
        waiting, self.reads = list(self.open.values()), []
        self.open.clear()
        for operation in waiting:
            operation.settle(operation, Outcome.UNKNOWN, None)

    def give_up(self, operation: Operation) -> None:
        """Forgets a request whose client has stopped waiting."""
        self.open.pop(operation.token, None)
        if operation in self.queued:
            self.queued.remove(operation)

    def feed(self, core: Core) -> None:
        """Passes all queued requests to the core."""
        if self.queued:
            queued, self.queued = self.queued, []
            for operation in queued:
                self._feed(core, operation)

    def _feed(self, core: Core, operation: Operation) -> None:
        operation.token = token = self._next_token()
        operation.floor = self._checker.floor(self._node)
        self.open[token] = operation
        match operation.kind:
            case "write":
                core.propose(operation.data, token)
            case "read":
                core.read(token)
            case "lease":
                core.read(token, lease=True)
            case "change":
                assert operation.change is not None, operation
                core.reconfigure(operation.change, token)
            case _:
                core.transfer(operation.to, token)

    def _next_token(self) -> Token:
        self._counter += 1
        return origin(self._node.number, self._node.counted, self._counter)

    def propose_due(self, core: Core, ticks: int) -> None:
        """Proposes any commands whose timers in the state machine have expired. Does nothing until the leader has applied an entry of its
        own term.
        """
        node = self._node
        if ticks < self._next_check_tick:
            return
        self._next_check_tick = ticks + DUE_CHECK_TICKS
        if node.machine.term == node.leads:
            for command in node.machine.state.due(ticks * node.clock.tick_ns // MILLISECOND, node.leads):
                core.propose(command, self._next_token())

    # --- responses ---

    def applied(self, entry: Entry, result: bytes) -> None:
        """Completes the request, if any, that was waiting for this command to be applied."""
        operation = self.take_request(entry)
        if operation is not None:
            operation.index, operation.result = entry.index, result
            self._checker.acknowledges(self._node, operation, entry.index)
            operation.settle(operation, Outcome.DONE, None)

    def take_request(self, entry: Entry) -> Operation | None:
        """Removes and returns the request that proposed a committed entry, or None. The request is found by the entry's proposal ID."""
        return self.open.pop(entry.origin, None)

    def confirm(self, effects: Effects) -> None:
        """Queues the confirmed reads, each of which can be served once its index is applied."""
        for ready in effects.reads:
            operation = self.open.get(ready.token)
            if operation is not None:
                self.reads.append((ready.index, operation))

    def serve_reads(self) -> None:
        """Serves the reads whose index has been applied."""
        node = self._node
        applied = node.machine.applied
        waiting, self.reads = self.reads, []
        for index, operation in waiting:
            if index > applied:
                self.reads.append((index, operation))
            elif self.open.pop(operation.token, None) is not None:
                operation.index, operation.result = applied, node.machine.state.query(operation.data)
                self._checker.answers(node, operation)
                operation.settle(operation, Outcome.DONE, None)
                if self._crashes_after("answer"):
                    return

    def resolve(self, effects: Effects) -> None:
        """Responds to the requests that the core has resolved: successful membership changes, successful leadership transfers, and refused
        requests of any kind.
        """
        for token in effects.done:
            if self._settle(token, Outcome.DONE, None):
                return
        for refused in effects.refused:
            if self._settle(refused.token, Outcome.REFUSED, refused.leader):
                return

    def _settle(self, token: Token, outcome: Outcome, leader: NodeId | None) -> bool:
        """Completes one request. Returns True if the node crashed at this step."""
        operation = self.open.pop(token, None)
        if operation is None:
            return False
        operation.settle(operation, outcome, leader)
        return self._crashes_after("answer")
