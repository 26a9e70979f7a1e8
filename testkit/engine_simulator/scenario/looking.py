"""Scenario verbs that print or assert the state of the cluster."""

from quorate.testkit.engine_simulator.scenario.language import Unmet, Words, verb
from quorate.testkit.engine_simulator.scenario.scene import Scene
from quorate.testkit.engine_simulator.trace import describe_entries
from quorate.testkit.engine_simulator.world.node import Node

NOBODY = "nobody"


def told(node: Node) -> str:
    """Returns a one-line description of a node's state."""
    if node.core is None:
        return "down"
    status = node.core.status
    members = status.configuration
    learners = [one.name for one in members.members if not one.voter]
    return (
        f"{status.role} term={status.term} leader={status.leader or '-'} commit={status.commit} applied={node.machine.applied} "
        f"log={status.first}..{status.last} durable={status.durable} voters={','.join(sorted(members.voters))}"
        + (f" learners={','.join(learners)}" if learners else "")
    )


@verb("state [NODE...]")
def state(scene: Scene, words: Words) -> None:
    """Prints the state of these nodes, or of all nodes."""
    for name in words.names():
        scene.say(name, told(scene.nodes[name]))


@verb("log [NODE...]")
def log(scene: Scene, words: Words) -> None:
    """Prints the logs of these nodes, or of all nodes."""
    for name in words.names():
        log = scene.nodes[name].written
        base = f"snapshot {log.base}/{log.snapshot.term} " if log.snapshot is not None else ""
        scene.say(name, base + describe_entries(log.entries[index] for index in sorted(log.entries)))


@verb("expect leader|term|committed|voters|down|agreement ...")
def expect(scene: Scene, words: Words) -> None:
    """Fails unless a condition holds, and prints nothing. `leader NODE` and `leader nobody` check the leader. `term NUMBER` and `committed
    INDEX` check the NODEs listed after them, or all running nodes. `voters NODE...` checks the leader's configuration. `down NODE...`
    checks that the nodes are down. `agreement` checks that all running nodes have applied the same entries.
    """
    match words.one_of("the condition", ("leader", "term", "committed", "voters", "down", "agreement")):
        case "leader":
            wanted, leader = words.word("NODE or nobody"), scene.stage.leader()
            demand(wanted if wanted == NOBODY else words.known(wanted), NOBODY if leader is None else leader.name, "the leader")
        case "term":
            each(scene, words, words.number("NUMBER"), "term")
        case "committed":
            each(scene, words, words.number("INDEX"), "commit")
        case "voters":
            leader = scene.stage.leader()
            known = () if leader is None or leader.core is None else leader.core.configuration.voters
            demand(sorted(words.names()), sorted(known), "the voters")
        case "down":
            for name in words.names():
                demand("down", told(scene.nodes[name]), name)
        case _:
            digests = {name: (node.machine.applied, node.machine.digest) for name, node in scene.nodes.items() if node.core is not None}
            if len(set(digests.values())) > 1:
                raise Unmet(
                    "the applied states differ: index " + ", ".join(f"{applied} on {name}" for name, (applied, _) in digests.items())
                )


def each(scene: Scene, words: Words, wanted: int, field: str) -> None:
    for name in words.names() if words.more else [name for name, node in scene.nodes.items() if node.core is not None]:
        node = scene.nodes[name]
        demand(wanted, "down" if node.core is None else getattr(node.core.status, field), f"{field} of {name}")


def demand(wanted: object, found: object, what: str) -> None:
    if wanted != found:
        raise Unmet(f"expected {what} to be {show(wanted)}, got {show(found)}")


def show(value: object) -> str:
    return " ".join(value) if isinstance(value, list) else str(value)
