"""Scenario verbs for links and in-flight messages. The partition shapes are defined in faults/shapes.py."""

from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, verb
from quorate.testkit.engine_simulator.trace import describe

SETTLE_ROUNDS_MAX = 200
"""The maximum number of delivery rounds. A scenario that needs more will never settle."""
GROUP_SEPARATOR = "/"
"""The separator between two groups of nodes."""

PendingMessage = tuple[NodeId, NodeId, Message]


# --- messages ---


def matching(scene: ScenarioContext, words: Arguments) -> list[PendingMessage]:
    """Returns the in-flight messages on the links that the arguments name, or on all links if there are no arguments."""
    waiting = scene.stage.mailbox.waiting
    if not words.more:
        return list(waiting)
    pairs = words.pairs()
    return [one for one in waiting if one[:2] in pairs]


def deliver_messages(scene: ScenarioContext, messages: list[PendingMessage]) -> None:
    for one in messages:
        scene.stage.mailbox.waiting.remove(one)
        scene.stage.deliver(*one)
        scene.let_happen()


def deliver_all(scene: ScenarioContext) -> None:
    """Delivers messages until none is in flight."""
    for _ in range(SETTLE_ROUNDS_MAX):
        scene.let_happen()
        if not scene.stage.mailbox.waiting:
            return
        deliver_messages(scene, list(scene.stage.mailbox.waiting))
    scene.say("--", f"still not settled after {SETTLE_ROUNDS_MAX} rounds")


@verb("deliver [LINK...]")
def deliver(scene: ScenarioContext, words: Arguments) -> None:
    """Delivers the messages in flight, but not the messages that the nodes send in response."""
    deliver_messages(scene, matching(scene, words))


@verb("settle")
def settle(scene: ScenarioContext, words: Arguments) -> None:
    """Delivers messages until none is in flight."""
    deliver_all(scene)


@verb("drop [LINK...]")
def drop(scene: ScenarioContext, words: Arguments) -> None:
    """Drops the messages in flight."""
    for one in matching(scene, words):
        scene.stage.mailbox.waiting.remove(one)
        scene.say("--", f"lost {one[0]}>{one[1]} {describe(one[2])}")


@verb("duplicate [LINK...]")
def duplicate(scene: ScenarioContext, words: Arguments) -> None:
    """Duplicates the messages in flight."""
    scene.stage.mailbox.waiting += matching(scene, words)


@verb("waiting")
def waiting(scene: ScenarioContext, words: Arguments) -> None:
    """Prints the messages in flight."""
    for source, destination, message in scene.stage.mailbox.waiting:
        scene.say(f"{source}>{destination}", describe(message))


# --- connectivity ---


@verb("cut LINK...")
def cut(scene: ScenarioContext, words: Arguments) -> None:
    """Silently drops all messages that are sent on these links from now on. Messages already in flight still arrive."""
    if not words.more:
        raise CommandError("the link is missing")
    scene.stage.network.cut(words.pairs())


@verb("heal [LINK...]")
def heal(scene: ScenarioContext, words: Arguments) -> None:
    """Heals these links, or all links if none is given."""
    scene.stage.network.heal(words.pairs() if words.more else None)


@verb("isolate NODE")
def isolate(scene: ScenarioContext, words: Arguments) -> None:
    """Cuts NODE off from all other nodes, in both directions."""
    scene.stage.network.cut(shapes.isolate(list(scene.nodes), words.node().name))


def sides(words: Arguments) -> tuple[list[NodeId], list[NodeId]]:
    left: list[NodeId] = []
    while (word := words.word(f"{GROUP_SEPARATOR} between two groups of nodes")) != GROUP_SEPARATOR:
        left.append(words.known(word))
    right = [words.known(name) for name in words.rest()]
    if not left or not right or set(left) & set(right):
        raise CommandError(f"expected two non-empty, disjoint groups of nodes separated by {GROUP_SEPARATOR}")
    return left, right


@verb("partition NODE... / NODE...")
def partition(scene: ScenarioContext, words: Arguments) -> None:
    """Cuts two groups off from each other, in both directions."""
    scene.stage.network.cut(shapes.halves(*sides(words)))


@verb("one-way NODE... / NODE...")
def one_way(scene: ScenarioContext, words: Arguments) -> None:
    """Cuts the links from the first group to the second. The reverse direction stays open."""
    scene.stage.network.cut(shapes.one_way(*sides(words)))


@verb("bridge [NODE...]")
def bridge(scene: ScenarioContext, words: Arguments) -> None:
    """Splits the nodes into two halves that can communicate only through the node in the middle of the list."""
    scene.stage.network.cut(shapes.bridge(words.names()))


@verb("ring [NODE...]")
def ring(scene: ScenarioContext, words: Arguments) -> None:
    """Lets each node reach only its nearest neighbours in the list, so that every node sees a different majority."""
    scene.stage.network.cut(shapes.ring(words.names()))


@verb("unreachable NODE PEER")
def unreachable(scene: ScenarioContext, words: Arguments) -> None:
    """Notifies NODE that its connection to PEER has broken."""
    node, peer = words.running(), words.node().name
    node.tell(lambda core: core.unreachable(peer))
