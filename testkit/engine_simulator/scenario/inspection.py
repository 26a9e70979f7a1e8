"""Scenario verbs that print or assert the state of the cluster."""

from quorate.testkit.engine_simulator.scenario.context import ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, ExpectationFailed, verb
from quorate.testkit.engine_simulator.trace import describe_entries
from quorate.testkit.engine_simulator.world.node import Node

NOBODY = "nobody"


def describe_node(node: Node) -> str:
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
def state(scene: ScenarioContext, words: Arguments) -> None:
    """Prints the state of these nodes, or of all nodes."""
    for name in words.names():
        scene.say(name, describe_node(scene.nodes[name]))


@verb("log [NODE...]")
def log(scene: ScenarioContext, words: Arguments) -> None:
    """Prints the logs of these nodes, or of all nodes."""
    for name in words.names():
        log = scene.nodes[name].written
        base = f"snapshot {log.base}/{log.snapshot.term} " if log.snapshot is not None else ""
        scene.say(name, base + describe_entries(log.entries[index] for index in sorted(log.entries)))


@verb("expect leader|term|committed|voters|down|agreement ...")
def expect(scene: ScenarioContext, words: Arguments) -> None:
    """Fails unless a condition holds, and prints nothing. `leader NODE` and `leader nobody` check the leader. `term NUMBER` and `committed
    INDEX` check the NODEs listed after them, or all running nodes. `voters NODE...` checks the leader's configuration. `down NODE...`
    checks that the nodes are down. `agreement` checks that all running nodes have applied the same entries.
    """
    match words.one_of("the condition", ("leader", "term", "committed", "voters", "down", "agreement")):
        case "leader":
            wanted, leader = words.word("NODE or nobody"), scene.stage.leader()
            expect_equal(wanted if wanted == NOBODY else words.known(wanted), NOBODY if leader is None else leader.name, "the leader")
        case "term":
            expect_on_each(scene, words, words.number("NUMBER"), "term")
        case "committed":
            expect_on_each(scene, words, words.number("INDEX"), "commit")
        case "voters":
            leader = scene.stage.leader()
            known = () if leader is None or leader.core is None else leader.core.configuration.voters
            expect_equal(sorted(words.names()), sorted(known), "the voters")
        case "down":
            for name in words.names():
                expect_equal("down", describe_node(scene.nodes[name]), name)
        case _:
            digests = {name: (node.machine.applied, node.machine.digest) for name, node in scene.nodes.items() if node.core is not None}
            if len(set(digests.values())) > 1:
                raise ExpectationFailed(
                    "the applied states differ: index " + ", ".join(f"{applied} on {name}" for name, (applied, _) in digests.items())
                )


def expect_on_each(scene: ScenarioContext, words: Arguments, wanted: int, field: str) -> None:
    for name in words.names() if words.more else [name for name, node in scene.nodes.items() if node.core is not None]:
        node = scene.nodes[name]
        expect_equal(wanted, "down" if node.core is None else getattr(node.core.status, field), f"{field} of {name}")


def expect_equal(wanted: object, found: object, what: str) -> None:
    if wanted != found:
        raise ExpectationFailed(f"expected {what} to be {show(wanted)}, got {show(found)}")


def show(value: object) -> str:
    return " ".join(value) if isinstance(value, list) else str(value)
