"""Scenario verbs for links and in-flight messages. The partition shapes are defined in faults/shapes.py."""

from quorate.protocols.core import Message, NodeId
from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.scenario.language import Words, verb
from quorate.testkit.engine_simulator.scenario.scene import Mistake, Scene
from quorate.testkit.engine_simulator.trace import describe

SETTLE_ROUNDS_MAX = 200
"""The maximum number of delivery rounds. A scenario that needs more will never settle."""
SIDES = "/"
"""The separator between two groups of nodes."""

Waiting = tuple[NodeId, NodeId, Message]


# --- messages ---


def matching(scene: Scene, words: Words) -> list[Waiting]:
    """Returns the in-flight messages on the links that the arguments name, or on all links if there are no arguments."""
    waiting = scene.stage.mailbox.waiting
    if not words.more:
        return list(waiting)
    pairs = words.pairs()
    return [one for one in waiting if one[:2] in pairs]


def hand_over(scene: Scene, messages: list[Waiting]) -> None:
    for one in messages:
        scene.stage.mailbox.waiting.remove(one)
        scene.stage.deliver(*one)
        scene.let_happen()


def deliver_all(scene: Scene) -> None:
    """Delivers messages until none is in flight."""
    for _ in range(SETTLE_ROUNDS_MAX):
        scene.let_happen()
        if not scene.stage.mailbox.waiting:
            return
        hand_over(scene, list(scene.stage.mailbox.waiting))
    scene.say("--", f"still not settled after {SETTLE_ROUNDS_MAX} rounds")


@verb("deliver [LINK...]")
def deliver(scene: Scene, words: Words) -> None:
    """Delivers the messages in flight, but not the messages that the nodes send in response."""
    hand_over(scene, matching(scene, words))


@verb("settle")
def settle(scene: Scene, words: Words) -> None:
    """Delivers messages until none is in flight."""
    deliver_all(scene)


@verb("drop [LINK...]")
def drop(scene: Scene, words: Words) -> None:
    """Drops the messages in flight."""
    for one in matching(scene, words):
        scene.stage.mailbox.waiting.remove(one)
        scene.say("--", f"lost {one[0]}>{one[1]} {describe(one[2])}")


@verb("duplicate [LINK...]")
def duplicate(scene: Scene, words: Words) -> None:
    """Duplicates the messages in flight."""
    scene.stage.mailbox.waiting += matching(scene, words)


@verb("waiting")
def waiting(scene: Scene, words: Words) -> None:
    """Prints the messages in flight."""
    for source, destination, message in scene.stage.mailbox.waiting:
        scene.say(f"{source}>{destination}", describe(message))


# --- connectivity ---


@verb("cut LINK...")
def cut(scene: Scene, words: Words) -> None:
    """Silently drops all messages that are sent on these links from now on. Messages already in flight still arrive."""
    if not words.more:
        raise Mistake("the link is missing")
    scene.stage.network.cut(words.pairs())


@verb("heal [LINK...]")
def heal(scene: Scene, words: Words) -> None:
    """Heals these links, or all links if none is given."""
    scene.stage.network.heal(words.pairs() if words.more else None)


@verb("isolate NODE")
def isolate(scene: Scene, words: Words) -> None:
    """Cuts NODE off from all other nodes, in both directions."""
    scene.stage.network.cut(shapes.isolate(list(scene.nodes), words.node().name))


def sides(words: Words) -> tuple[list[NodeId], list[NodeId]]:
    left: list[NodeId] = []
    while (word := words.word(f"{SIDES} between two groups of nodes")) != SIDES:
        left.append(words.known(word))
    right = [words.known(name) for name in words.rest()]
    if not left or not right or set(left) & set(right):
        raise Mistake(f"expected two non-empty, disjoint groups of nodes separated by {SIDES}")
    return left, right


@verb("partition NODE... / NODE...")
def partition(scene: Scene, words: Words) -> None:
    """Cuts two groups off from each other, in both directions."""
    scene.stage.network.cut(shapes.halves(*sides(words)))


@verb("one-way NODE... / NODE...")
def one_way(scene: Scene, words: Words) -> None:
    """Cuts the links from the first group to the second. The reverse direction stays open."""
    scene.stage.network.cut(shapes.one_way(*sides(words)))


@verb("bridge [NODE...]")
def bridge(scene: Scene, words: Words) -> None:
    """Splits the nodes into two halves that can communicate only through the node in the middle of the list."""
    scene.stage.network.cut(shapes.bridge(words.names()))


@verb("ring [NODE...]")
def ring(scene: Scene, words: Words) -> None:
    """Lets each node reach only its nearest neighbours in the list, so that every node sees a different majority."""
    scene.stage.network.cut(shapes.ring(words.names()))


@verb("unreachable NODE PEER")
def unreachable(scene: Scene, words: Words) -> None:
    """Notifies NODE that its connection to PEER has broken."""
    node, peer = words.running(), words.node().name
    node.tell(lambda core: core.unreachable(peer))
