"""Answers the model's questions about a program and its journal. Time is the position of an event in the journal."""

from collections import defaultdict
from collections.abc import Iterator
from enum import Enum
from math import inf
from typing import NamedTuple

from tests.support.transactions.programs.journal import WORLD, Evidence, What
from tests.support.transactions.programs.syntax import SCOPES, Kind, Node

NEVER = inf


class Rule(Enum):
    """The kinds of violations."""

    SURVIVES_ROLLBACK = "an effect survives the rollback of its transaction"
    SURVIVES_CHILD = "an effect of a failed child scope is committed"
    SURVIVES_REFUSAL = "a call that was refused has an effect"
    LOST = "an effect is missing although its call returned and nothing around it failed"
    REPEATED = "an effect is repeated"
    CONFIRMATION = "a confirm handler does not follow the outcome"
    OUTCOME = "a reported outcome is wrong"
    NESTING = "a block belongs to the wrong transaction"
    OVERTAKEN = "a step is interrupted or compensated while it runs"
    ORDER = "compensations are not in reverse order"
    UNFLUSHED = "a session block has not flushed"
    UNLOCKED = "the next holder of a lock does not see the outcome of the work that was done under it"
    NO_PROGRESS = "a call fails without a reason"
    LEFTOVER = "something is left behind"


class Violation(NamedTuple):
    rule: Enum
    subject: str
    detail: str

    @property
    def group(self) -> str:
        """What the violations of one fault usually have in common, and what shrinking preserves."""
        return f"{self.rule.value}: {self.subject}"


class History:
    def __init__(self, program: Node, evidence: Evidence) -> None:
        self.evidence = evidence
        self._parents = {child: node for node in program.walk() for child in node.children}
        self._times: dict[tuple[int, What], list[int]] = defaultdict(list)
        for time, event in enumerate(evidence.events):
            self._times[event.id, event.what].append(time)
        self.nodes = [node for node in program.walk() if self.time(node, What.STARTED) < NEVER]
        """The nodes that have started."""

    def of_kind(self, *kinds: Kind) -> list[Node]:
        return [node for node in self.nodes if node.kind in kinds]

    def times(self, node: Node, what: What) -> list[int]:
        return self._times.get((node.id, what), [])

    def time(self, node: Node, what: What) -> float:
        return min(self.times(node, what), default=NEVER)

    def detail(self, node: Node, what: What) -> str:
        return next((self.evidence.events[time].detail for time in self.times(node, what)), "")

    def fault_time(self, *kinds: Kind) -> float:
        return next((time for time in self._times[WORLD, What.FAULT] if self.evidence.events[time].detail in kinds), NEVER)

    def error(self, node: Node) -> str:
        return self.detail(node, What.ENDED)

    def has_returned(self, node: Node) -> bool:
        return self.time(node, What.ENDED) < NEVER and not self.error(node)

    def failure_time(self, node: Node) -> float:
        return min((self.time(node, what) for what in (What.BODY_ENDED, What.ENDED) if self.detail(node, what)), default=NEVER)

    def precedes(self, one: Node, other: Node) -> bool:
        return self.time(one, What.ENDED) < self.time(other, What.STARTED)

    def ancestors(self, node: Node, *, until: tuple[Kind, ...] = ()) -> Iterator[Node]:
        """Yields the enclosing nodes from the inside out, and stops before the first one of the kinds in `until`."""
        while (node := self._parents.get(node)) is not None and node.kind not in until:
            yield node

    def nearest(self, node: Node, *kinds: Kind) -> Node | None:
        return next((each for each in self.ancestors(node) if each.kind in kinds), None)

    def scopes(self, node: Node) -> list[Node]:
        """Returns the scopes that the node's work belongs to, from the inside out."""
        return [each for each in self.ancestors(node, until=(Kind.DETACH,)) if each.kind in SCOPES]

    def gid(self, node: Node) -> str:
        return self.detail(node, What.GID)

    def is_outermost(self, node: Node) -> bool:
        """Returns True for a block that has begun a transaction of its own."""
        return bool(self.gid(node)) and all(self.gid(each) != self.gid(node) for each in self.scopes(node))

    def transaction(self, node: Node) -> Node | None:
        return next(filter(self.is_outermost, self.scopes(node)), None)

    def session(self, node: Node) -> Node:
        """Returns the session block or the TCC action whose session a statement uses."""
        return self.nearest(node, Kind.SESSION, Kind.TCC)

    def running_attempt(self, node: Node) -> Node | None:
        """Returns the innermost attempt of a step around the node, in the same service, if it was still running when the node started."""
        attempt = next((each for each in self.ancestors(node, until=(Kind.DETACH, Kind.CALL)) if each.kind is Kind.ATTEMPT), None)
        return None if attempt is None or self.precedes(attempt, node) else attempt

    def has_short_deadline(self, node: Node) -> bool:
        return any(each.kind is Kind.BEGIN and each.seconds for each in (node, *self.ancestors(node)))
