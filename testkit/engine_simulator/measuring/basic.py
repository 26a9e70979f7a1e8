"""Measures what a replicated log would cost without Multi-Paxos, if a single proposer ran single-decree Paxos for each value.

As in the engine measurements, a node sends no messages to itself, state is durable before a response is sent, and message and fsync
latencies are constant. Each acceptor responds only to the proposer. Informing the other nodes would cost more.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from quorate.protocols.textbook.paxos import Accept, Accepted, Acceptor, Prepare, Promise, Proposer, Refused
from quorate.testkit.engine_simulator.measuring.commits import Cost
from quorate.testkit.engine_simulator.measuring.harness import COUNTABLE, VALUE
from quorate.testkit.engine_simulator.world.schedule import Schedule

PaxosMessage = Prepare | Promise | Accept | Accepted | Refused


@dataclass(slots=True)
class Instance:
    """One Paxos instance, from the client's request until the proposer learns that the value is chosen."""

    nodes: int
    size: Callable[[PaxosMessage], int]
    schedule: Schedule
    sent: list[PaxosMessage]
    fsyncs: int = 0
    took_ns: int = -1

    def run(self) -> None:
        names = [f"n{number}" for number in range(1, self.nodes + 1)]
        acceptors = {name: Acceptor() for name in names}
        proposer, own = Proposer(1, names, VALUE), names[0]

        def broadcast(message: Prepare | Accept) -> None:
            for name in names:
                self._send(message, lambda name=name: respond(name, message), local=name == own)  # type: ignore[misc]

        def respond(name: str, message: Prepare | Accept) -> None:
            output = acceptors[name].receive(message)
            assert output.write is not None, output  # this is the first message of a new ballot
            self._sync(lambda: self._send(output.reply, lambda: on_reply(name, output.reply), local=name == own))

        def on_reply(name: str, reply: Promise | Accepted | Refused) -> None:
            request = proposer.receive(name, reply)
            if request is not None:
                broadcast(request)
            if proposer.chosen is not None and self.took_ns < 0:
                self.took_ns = self.schedule.now

        prepare = proposer.begin()
        self._sync(lambda: broadcast(prepare))  # the round must be durable before it is used
        while self.schedule.step():
            pass

    def _sync(self, then: Callable[[], None]) -> None:
        self.fsyncs += 1
        self.schedule.after(COUNTABLE.fsync_ns, then)

    def _send(self, message: PaxosMessage, then: Callable[[], None], *, local: bool) -> None:
        if local:
            self.schedule.after(0, then)
            return
        self.sent.append(message)
        self.schedule.after(COUNTABLE.message_ns, then)


def basic(size: Callable[[PaxosMessage], int], nodes: int = 3) -> Cost:
    """Returns the cost of choosing one value."""
    one = Instance(nodes, size, Schedule(Random("basic")), [])
    one.run()
    delays, rest_ns = divmod(one.took_ns, COUNTABLE.message_ns)
    kinds = [type(message).__name__ for message in one.sent]
    return Cost(
        delays,
        rest_ns // COUNTABLE.fsync_ns,
        False,
        len(one.sent),
        sum(map(size, one.sent)),
        one.fsyncs,
        {kind: kinds.count(kind) for kind in sorted(set(kinds))},
    )
