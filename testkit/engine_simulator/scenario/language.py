"""The definition of a scenario verb, and the parsing of its arguments.

An invalid argument raises a `CommandError` that names the argument and the valid values, so the user never sees a traceback.
"""

from collections.abc import Callable
from dataclasses import dataclass

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.world.node import Node


class ExpectationFailed(ValueError):
    """An `expect` command failed. The failure is raised as an exception instead of being printed, so that regenerating the scenario file
    cannot turn it into expected output.
    """


type VerbFunction = Callable[[ScenarioContext, Arguments], None]


@dataclass(frozen=True, slots=True)
class Verb:
    """One command of the scenario language."""

    name: str
    usage: str
    meaning: str
    act: VerbFunction


VERBS: dict[str, Verb] = {}
"""All verbs, by name. The verb modules register them on import."""


def verb(usage: str) -> Callable[[VerbFunction], VerbFunction]:
    """Registers a function as a verb. The first word of `usage` is the verb's name, and the function's docstring is its description."""

    def register(act: VerbFunction) -> VerbFunction:
        name = usage.split()[0]
        assert act.__doc__ and name not in VERBS, name
        VERBS[name] = Verb(name, usage, " ".join(act.__doc__.split()), act)
        return act

    return register


class Arguments:
    """The arguments of one command, which are consumed from left to right."""

    def __init__(self, nodes: dict[NodeId, Node], arguments: list[str]) -> None:
        self._nodes = nodes
        self._left = arguments

    @property
    def more(self) -> bool:
        return bool(self._left)

    def word(self, what: str) -> str:
        """Consumes and returns the next argument. If there is none, raises a `CommandError` that refers to the argument as `what`."""
        if not self._left:
            raise CommandError(f"{what} is missing")
        return self._left.pop(0)

    def rest(self) -> list[str]:
        rest, self._left = self._left, []
        return rest

    def number(self, what: str, *, otherwise: int | None = None, least: int = 0) -> int:
        """Consumes the next argument as an integer. If there is no argument left, returns the default value (`otherwise`), provided that
        one is given.
        """
        if not self._left and otherwise is not None:
            return otherwise
        return number(self.word(what), what, least)

    def one_of(self, what: str, known: tuple[str, ...]) -> str:
        word = self.word(what)
        if word not in known:
            raise CommandError(f"{what} must be {' or '.join(known)}, got {word!r}")
        return word

    def known(self, name: NodeId) -> NodeId:
        """Returns `name` after checking that it is the name of a node."""
        if name not in self._nodes:
            raise CommandError(f"unknown node {name!r}; the nodes are {' '.join(self._nodes)}")
        return name

    def node(self) -> Node:
        return self._nodes[self.known(self.word("the node"))]

    def running(self) -> Node:
        """Consumes the next argument as a node, which must be running."""
        node = self.node()
        if node.core is None:
            raise CommandError(f"{node.name} is down, but this command requires a running node")
        return node

    def names(self) -> list[NodeId]:
        """Consumes the remaining arguments as node names. Returns all nodes if there are no arguments left."""
        return [self.known(name) for name in self.rest()] or list(self._nodes)

    def pairs(self) -> list[Pair]:
        """Consumes the remaining arguments as links.

        `n1>n2` is one directed link, `n1>` is all links from n1, `>n1` is all links to n1, and `n1` is all links from and to n1.
        """
        found: list[Pair] = []
        for word in self.rest():
            source, arrow, destination = word.partition(">")
            for name in (source, destination):
                if name:
                    self.known(name)
            if not source and not destination:
                raise CommandError(f"a link must have the form 'n1>n2', 'n1>', '>n1' or 'n1', got {word!r}")
            every = [(one, other) for one in self._nodes for other in self._nodes if one != other]
            if arrow:
                found += [pair for pair in every if pair[0] == (source or pair[0]) and pair[1] == (destination or pair[1])]
            else:
                found += [pair for pair in every if source in pair]
        return found

    def end(self) -> None:
        """Checks that all arguments have been consumed."""
        if self._left:
            raise CommandError(f"unexpected argument {' '.join(self._left)!r}")


def number(word: str, what: str, least: int = 0) -> int:
    try:
        value = int(word)
    except ValueError:
        raise CommandError(f"{what} must be an integer, got {word!r}") from None
    if value < least:
        raise CommandError(f"{what} must be at least {least}, got {value}")
    return value
