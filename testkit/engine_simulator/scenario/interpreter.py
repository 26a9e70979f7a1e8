"""Runs a scenario, which consists of blocks of commands, each followed by its expected output.

Nothing happens without a command: clocks do not advance, messages do not arrive and snapshots are not streamed. The only exception is that
disks sync immediately by default. All invariants are checked continuously, and a violation is printed as a line that starts with VIOLATION.
docs/testing/scenarios.md explains how to write a scenario and lists the verbs.
"""

from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.invariants.committed_log import Violation
from quorate.testkit.engine_simulator.scenario import disks, links, looking, processes, requests
from quorate.testkit.engine_simulator.scenario.language import VERBS, Unmet, Words, verb
from quorate.testkit.engine_simulator.scenario.scene import Mistake, Scene
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.fault_names import resolve

RULE = "----"

TOLD = ("*", "answers", "stops:")
"""`quietly` keeps the lines whose second word is one of these."""

MODULES = (processes, links, disks, requests, looking)
"""The modules that define verbs. Importing them populates VERBS."""


class ScenarioError(ValueError):
    """A scenario is invalid or one of its expectations failed. The message gives the file, the line and the reason."""


class Scenario:
    """Interprets one scenario file. A test can pass `node_class` to remove a safeguard from the driver."""

    def __init__(self, engine: Engine, node_class: type[Node] = Node) -> None:
        self._scene = Scene(engine, node_class)

    def run(self, text: str, file: str = "scenario") -> str:
        """Runs the scenario and returns its text with the actual output in place of the expected output. `file` is used in
        error messages.
        """
        out: list[str] = []
        block: list[tuple[str, str]] = []
        skipping = False
        for number, line in enumerate(text.splitlines(), 1):
            if line == RULE:
                out.append(RULE)
                out += self._block(block)
                block, skipping = [], True
            elif not line:
                skipping = False
                out.append(line)
            elif not skipping:
                out.append(line)
                if not line.startswith("#"):
                    block.append((f"{file}:{number}", line))
        if block:
            where, command = block[-1]
            raise ScenarioError(f"{where}: expected a {RULE} line after: {command}")
        return "\n".join(out) + "\n"

    def _block(self, commands: list[tuple[str, str]]) -> list[str]:
        shown: list[str] = []
        for where, command in commands:
            try:
                carry_out(self._scene, command.split())
            except Mistake as mistake:
                usage = f"; usage: {mistake.usage}" if mistake.usage else ""
                raise ScenarioError(f"{where}: {mistake}, in: {command}{usage}") from None
            except Unmet as unmet:
                raise ScenarioError(f"{where}: {command}: {unmet}") from None
            except Violation as violation:
                self._scene.say("VIOLATION", f"{violation.invariant}: {violation.detail}")
            shown += self._scene.stage.trace.lines
            self._scene.stage.trace.lines.clear()
        return shown or ["ok"]


def carry_out(scene: Scene, command: list[str]) -> None:
    """Executes one command and then lets the disks sync."""
    name, *variant = resolve(command[0]).split()
    rest = [*command[1:2], *variant, *command[2:]]  # The variant follows the node: `drift n1 5` means `clock n1 drift 5`.
    found = VERBS.get(name)
    if found is None:
        raise Mistake(f"unknown command; the commands are {' '.join(sorted(VERBS))}")
    words = Words(scene.nodes, rest)
    try:
        found.act(scene, words)
        words.end()
    except Mistake as mistake:
        mistake.usage = mistake.usage or found.usage
        raise
    scene.let_happen()


@verb("quietly COMMAND")
def quietly(scene: Scene, words: Words) -> None:
    """Runs COMMAND and prints only notes, responses and replicas that stop."""
    lines = scene.stage.trace.lines
    before = len(lines)
    carry_out(scene, [words.word("the command"), *words.rest()])
    lines[before:] = [line for line in lines[before:] if line.split()[1] in TOLD]
