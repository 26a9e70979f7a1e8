"""Scenario verbs for client and administrator requests, and the printing of their responses.

TARGET need not be an existing node. The engine decides how to handle such a request.
"""

from collections.abc import Callable
from dataclasses import replace

from quorate.protocols.core import AddLearner, Configuration, ForcePrimary, Member, MembershipChange, NodeId, PromoteLearner, RemoveMember
from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, verb
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.world import member


def submit(scene: ScenarioContext, name: NodeId, operation: Operation) -> None:
    if not scene.stage.request(name, operation):
        scene.say(name, "is down")


def response_printer(scene: ScenarioContext, label: str) -> Callable[[Operation, Outcome, NodeId | None], None]:
    def settle(operation: Operation, outcome: Outcome, leader: NodeId | None) -> None:
        where = f" at {operation.index}" if operation.index else ""
        scene.say(operation.node, f"answers {label}: {outcome.value}{where}" + (f", ask {leader}" if leader else ""))

    return settle


@verb("propose NODE VALUE")
def propose(scene: ScenarioContext, words: Arguments) -> None:
    """Asks NODE to replicate VALUE."""
    node, value = words.node(), words.word("VALUE")
    submit(scene, node.name, Operation("write", response_printer(scene, f'"{value}"'), data=value.encode()))


@verb("read NODE")
def read(scene: ScenarioContext, words: Arguments) -> None:
    """Requests a read barrier from NODE."""
    submit(scene, words.node().name, Operation("read", response_printer(scene, "a read")))


@verb("lease NODE")
def lease(scene: ScenarioContext, words: Arguments) -> None:
    """Requests a read barrier from NODE, which may use its lease."""
    submit(scene, words.node().name, Operation("lease", response_printer(scene, "a lease read")))


@verb("transfer NODE TARGET")
def transfer(scene: ScenarioContext, words: Arguments) -> None:
    """Asks NODE to transfer leadership to TARGET."""
    node, target = words.node(), words.word("TARGET")
    submit(scene, node.name, Operation("transfer", response_printer(scene, f"the transfer to {target}"), to=target))


@verb("change NODE add|promote|promote_by_hand|remove TARGET [promote]")
def change(scene: ScenarioContext, words: Arguments) -> None:
    """Asks NODE to add TARGET as a learner (and optionally promote it once it has caught up), to promote a learner, to become primary even
    at the risk of losing data, or to remove a member.
    """
    node = words.node()
    what = words.one_of("the change", ("add", "promote", "promote_by_hand", "remove"))
    wanted: MembershipChange
    if what == "add":
        target = words.word("TARGET")
        if target[0] != "n" or not target[1:].isdecimal():
            raise CommandError(f"a node name must be n followed by a number, got {target!r}")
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
    submit(scene, node.name, Operation("change", response_printer(scene, f"{what} {target}"), change=wanted))
