"""Scenario verbs for links and in-flight messages. The partition shapes are defined in faults/shapes.py."""

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.scenario.context import CommandError, InFlight, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, number, verb
from quorate.testkit.engine_simulator.trace import describe

SETTLE_ROUNDS_MAX = 200
"""The maximum number of consecutive rounds of message delivery. A cluster that is still sending after this many rounds will never become
idle.
"""
GROUP_SEPARATOR = "/"
"""The separator between two groups of nodes."""


# --- messages ---


def matching(context: ScenarioContext, arguments: Arguments) -> list[InFlight]:
    """Returns the messages that the arguments select, in the order in which they were sent. No argument selects all links.

    `LINK#2` selects the second message on the link. A delayed message is selected only in that way.
    """
    if not arguments.more:
        return moving(context)
    waiting, selected = context.world.mailbox.waiting, set[InFlight]()
    for word in arguments.rest():
        link, has_position, position = word.partition("#")
        pairs = Arguments(context.nodes, [link]).pairs()
        on_link = [one for one in waiting if (one.source, one.destination) in pairs]
        if has_position:
            selected.update(on_link[number(position, "the position after #", least=1) - 1 :][:1])
        else:
            selected.update(one for one in on_link if not one.is_delayed)
    return [one for one in waiting if one in selected]


def moving(context: ScenarioContext) -> list[InFlight]:
    """Returns the messages in flight that are not delayed."""
    return [one for one in context.world.mailbox.waiting if not one.is_delayed]


def deliver_messages(context: ScenarioContext, messages: list[InFlight]) -> None:
    for one in messages:
        context.world.mailbox.waiting.remove(one)
        context.world.deliver(one.source, one.destination, one.message)
        context.run_due_events()


def deliver_all(context: ScenarioContext) -> None:
    """Delivers messages until none is in flight."""
    for _ in range(SETTLE_ROUNDS_MAX):
        context.run_due_events()
        if not (messages := moving(context)):
            return
        deliver_messages(context, messages)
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
        context.record("--", f"lost {one.source}>{one.destination} {describe(one.message)}")


@verb("duplicate [LINK...]")
def duplicate(context: ScenarioContext, arguments: Arguments) -> None:
    """Duplicates the messages in flight."""
    for one in matching(context, arguments):
        context.world.mailbox.add(one.source, one.destination, one.message)


@verb("delay [LINK...]")
def delay(context: ScenarioContext, arguments: Arguments) -> None:
    """Delays the messages in flight, so that later ones overtake them. A delayed message arrives only when `deliver` names its position."""
    for one in matching(context, arguments):
        one.is_delayed = True


@verb("waiting")
def waiting(context: ScenarioContext, arguments: Arguments) -> None:
    """Prints the messages in flight."""
    for one in context.world.mailbox.waiting:
        context.record(f"{one.source}>{one.destination}", describe(one.message))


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
