"""Scenario verbs for links and in-flight messages. The partition shapes are defined in faults/shapes.py."""

from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, verb
from quorate.testkit.engine_simulator.trace import describe

SETTLE_ROUNDS_MAX = 200
"""The maximum number of consecutive rounds of message delivery. A cluster that is still sending after this many rounds will never become
idle.
"""
GROUP_SEPARATOR = "/"
"""The separator between two groups of nodes."""

PendingMessage = tuple[NodeId, NodeId, Message]


# --- messages ---


def matching(context: ScenarioContext, arguments: Arguments) -> list[PendingMessage]:
    """Returns the in-flight messages on the links that the arguments name, or on all links if there are no arguments."""
    waiting = context.world.mailbox.waiting
    if not arguments.more:
        return list(waiting)
    pairs = arguments.pairs()
    return [one for one in waiting if one[:2] in pairs]


def deliver_messages(context: ScenarioContext, messages: list[PendingMessage]) -> None:
    for one in messages:
        context.world.mailbox.waiting.remove(one)
        context.world.deliver(*one)
        context.run_due_events()


def deliver_all(context: ScenarioContext) -> None:
    """Delivers messages until none is in flight."""
    for _ in range(SETTLE_ROUNDS_MAX):
        context.run_due_events()
        if not context.world.mailbox.waiting:
            return
        deliver_messages(context, list(context.world.mailbox.waiting))
    context.record("--", f"still not settled after {SETTLE_ROUNDS_MAX} rounds")


@verb("deliver [LINK...]")
def deliver(context: ScenarioContext, arguments: Arguments) -> None:
    """Delivers the messages in flight, but not the messages that the nodes send in response."""
    deliver_messages(context, matching(context, arguments))


@verb("settle")
def settle(context: ScenarioContext, arguments: Arguments) -> None:
    """Delivers messages until none is in flight."""
    deliver_all(context)


@verb("drop [LINK...]")
def drop(context: ScenarioContext, arguments: Arguments) -> None:
    """Drops the messages in flight."""
    for one in matching(context, arguments):
        context.world.mailbox.waiting.remove(one)
        context.record("--", f"lost {one[0]}>{one[1]} {describe(one[2])}")


@verb("duplicate [LINK...]")
def duplicate(context: ScenarioContext, arguments: Arguments) -> None:
    """Duplicates the messages in flight."""
    context.world.mailbox.waiting += matching(context, arguments)


@verb("waiting")
def waiting(context: ScenarioContext, arguments: Arguments) -> None:
    """Prints the messages in flight."""
    for source, destination, message in context.world.mailbox.waiting:
        context.record(f"{source}>{destination}", describe(message))


# --- connectivity ---


@verb("cut LINK...")
def cut(context: ScenarioContext, arguments: Arguments) -> None:
    """Silently drops all messages that are sent on the given links from now on. Messages already in flight still arrive."""
    if not arguments.more:
        raise CommandError("`cut` requires at least one LINK argument")
    context.world.network.cut(arguments.pairs())


@verb("heal [LINK...]")
def heal(context: ScenarioContext, arguments: Arguments) -> None:
    """Heals the given links, or all links if none is given."""
    context.world.network.heal(arguments.pairs() if arguments.more else None)


@verb("isolate NODE")
def isolate(context: ScenarioContext, arguments: Arguments) -> None:
    """Cuts NODE off from all other nodes, in both directions."""
    context.world.network.cut(shapes.isolate(list(context.nodes), arguments.node().name))


def sides(arguments: Arguments) -> tuple[list[NodeId], list[NodeId]]:
    left: list[NodeId] = []
    while (word := arguments.word(f"{GROUP_SEPARATOR} between two groups of nodes")) != GROUP_SEPARATOR:
        left.append(arguments.known(word))
    right = [arguments.known(name) for name in arguments.rest()]
    if not left or not right or set(left) & set(right):
        raise CommandError(f"expected two non-empty, disjoint groups of nodes separated by {GROUP_SEPARATOR!r}")
    return left, right


@verb("partition NODE... / NODE...")
def partition(context: ScenarioContext, arguments: Arguments) -> None:
    """Cuts two groups of nodes off from each other, in both directions."""
    context.world.network.cut(shapes.halves(*sides(arguments)))


@verb("one-way NODE... / NODE...")
def one_way(context: ScenarioContext, arguments: Arguments) -> None:
    """Cuts the links from the first group to the second. The reverse direction stays open."""
    context.world.network.cut(shapes.one_way(*sides(arguments)))


@verb("bridge [NODE...]")
def bridge(context: ScenarioContext, arguments: Arguments) -> None:
    """Splits the nodes into two halves that can communicate only through the node in the middle of the list."""
    context.world.network.cut(shapes.bridge(arguments.names()))


@verb("ring [NODE...]")
def ring(context: ScenarioContext, arguments: Arguments) -> None:
    """Lets each node reach only its nearest neighbours in the list, so that every node sees a different majority."""
    context.world.network.cut(shapes.ring(arguments.names()))


@verb("unreachable NODE PEER")
def unreachable(context: ScenarioContext, arguments: Arguments) -> None:
    """Notifies NODE that its connection to PEER has broken."""
    node, peer = arguments.running(), arguments.node().name
    node.notify(lambda core: core.unreachable(peer))
