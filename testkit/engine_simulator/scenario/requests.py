"""Scenario verbs for client and administrator requests, and the printing of their responses.

TARGET need not be an existing node. The engine decides how to handle such a request.
"""

from collections.abc import Callable
from dataclasses import replace

from quorate.protocols.core import AddLearner, Configuration, ForcePrimary, Member, MembershipChange, NodeId, PromoteLearner, RemoveMember
from quorate.testkit.engine_simulator.scenario.language import Words, verb
from quorate.testkit.engine_simulator.scenario.scene import Mistake, Scene
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.world import member


def ask(scene: Scene, name: NodeId, operation: Operation) -> None:
    if not scene.stage.request(name, operation):
        scene.say(name, "is down")


def answer_to(scene: Scene, label: str) -> Callable[[Operation, Outcome, NodeId | None], None]:
    def settle(operation: Operation, outcome: Outcome, leader: NodeId | None) -> None:
        where = f" at {operation.index}" if operation.index else ""
        scene.say(operation.node, f"answers {label}: {outcome.value}{where}" + (f", ask {leader}" if leader else ""))

    return settle


@verb("propose NODE VALUE")
def propose(scene: Scene, words: Words) -> None:
    """Asks NODE to replicate VALUE."""
    node, value = words.node(), words.word("VALUE")
    ask(scene, node.name, Operation("write", answer_to(scene, f'"{value}"'), data=value.encode()))


@verb("read NODE")
def read(scene: Scene, words: Words) -> None:
    """Requests a read barrier from NODE."""
    ask(scene, words.node().name, Operation("read", answer_to(scene, "a read")))


@verb("lease NODE")
def lease(scene: Scene, words: Words) -> None:
    """Requests a read barrier from NODE, which may use its lease."""
    ask(scene, words.node().name, Operation("lease", answer_to(scene, "a lease read")))


@verb("transfer NODE TARGET")
def transfer(scene: Scene, words: Words) -> None:
    """Asks NODE to transfer leadership to TARGET."""
    node, target = words.node(), words.word("TARGET")
    ask(scene, node.name, Operation("transfer", answer_to(scene, f"the transfer to {target}"), to=target))


@verb("change NODE add|promote|promote_by_hand|remove TARGET [promote]")
def change(scene: Scene, words: Words) -> None:
    """Asks NODE to add TARGET as a learner (and optionally promote it once it has caught up), to promote a learner, to become primary even
    at the risk of losing data, or to remove a member.
    """
    node = words.node()
    what = words.one_of("the change", ("add", "promote", "promote_by_hand", "remove"))
    wanted: MembershipChange
    if what == "add":
        target = words.word("TARGET")
        if target[0] != "n" or not target[1:].isdecimal():
            raise Mistake(f"a node name must be n followed by a number, got {target!r}")
        promote = words.more and words.one_of("the last argument", ("promote",)) == "promote"
        known = scene.nodes.get(target)
        if known is None:
            joining = replace(member(int(target[1:]), voter=False), promote=promote)
            scene.stage.start(scene.stage.add(joining, Configuration()))
        else:  # the node rejoins with its current number and disk
            joining = Member(target, known.number, storage=known.storage, voter=False, promote=promote)
        wanted = AddLearner(joining)
    else:
        target = words.word("TARGET")
        kinds: dict[str, Callable[[NodeId], MembershipChange]] = {
            "promote": PromoteLearner,
            "promote_by_hand": ForcePrimary,
            "remove": RemoveMember,
        }
        wanted = kinds[what](target)
    ask(scene, node.name, Operation("change", answer_to(scene, f"{what} {target}"), change=wanted))
