"""Generates a program from a seed: effects inside wrappers, and one ending.

Each seed leaves out a random part of the vocabulary, which makes combinations of the remaining kinds frequent (swarm testing).

- Effects: XA, AT and local sessions, keys, TCC actions, saga steps, messages, outbox, inbox, acknowledgements, ordinary writes, calls to a
  joined service.
- Wrappers: `gather`, `TaskGroup`, tasks that nobody awaits, `detached()`, threads, nested `begin`, savepoints, retried steps, timeouts,
  caught errors.
- Refusals: by a step itself, or by Quorate after the step's effect: from a rate limiter, or from a row lock in a detached transaction.
- Mistakes, which a third of the programs get afterwards: a missing `await`, a client's write, a wrong type, and a lock around any
  statements, which is therefore released before the commit. Half of the errors that they can cause are swallowed.
- Endings: commit, error, cancellation, deadline, loss of the cluster, leaving the coordinator, crash.
"""

from dataclasses import replace
from itertools import count
from random import Random

from tests.support.transactions.programs.syntax import (
    BAD_SQL,
    CONCURRENT,
    IN_SESSION,
    PARTS,
    REFUSALS,
    UNAWAITED_KINDS,
    Api,
    Kind,
    Node,
    Place,
    is_valid,
)

DEPTH_MAX = 5
OUTAGE_S = 19.0
"""How long the cluster is unreachable. After 5 s, it presumes that the process is dead and lets a peer compensate."""
OVERTAKEN_STEP_S = (7.5, 12.0)
"""The durations of steps that end after that compensation. A block asks for the decision for 10 s, so only the second one learns it."""
DEADLINE_S_MIN = 0.008
"""Slightly less than the shortest timeout that the coordinator accepts."""
DELAYS_S = (0.001, 0.003, 0.01, 0.02, 0.05)
LEAVES = {
    Kind.INSERT: 10,
    Kind.ADD: 5,
    Kind.OUTBOX: 3,
    Kind.INBOX: 4,
    Kind.SLOW_QUERY: 4,
    Kind.BAD_INSERT: 1,
    Kind.BAD_STACK: 1,
    Kind.KEY: 4,
    Kind.SEND: 6,
    Kind.ACK: 2,
    Kind.ORDINARY_WRITE: 1,
    Kind.ALLOWED_WRITE: 0.5,
    Kind.MISTYPED_CALL: 0.3,
    Kind.SLEEP: 2,
}
WRAPPERS = {
    Kind.SESSION: 9,
    Kind.SAVEPOINT: 50,
    Kind.TCC: 4,
    Kind.STEP: 6,
    Kind.CALL: 3,
    Kind.BEGIN: 3,
    Kind.GATHER: 6,
    Kind.TASK_GROUP: 2,
    Kind.SPAWN: 3,
    Kind.THREAD: 1,
    Kind.DETACH: 1,
    Kind.TIMEOUT: 2,
    Kind.CATCH: 1,
}
NEEDS_LOG = (Kind.KEY, Kind.TCC, Kind.STEP, Kind.CALL, Kind.MISTYPED_CALL)
"""The kinds that cannot be combined with a local session."""
MISTAKES = {Kind.LOCK: 6, Kind.UNAWAITED: 3, Kind.CLIENT_WRITE: 2, Kind.MISTYPED_VALUE: 0.5}
ENDINGS = {"commit": 57, "error": 21, "deadline": 8, Kind.CANCEL: 8, Kind.LEAVE: 2, Kind.CRASH: 2.5, Kind.OUTAGE: 1.5}


def generate(seed: int, api: Api, *, time_scale: int = 1) -> Node:
    """Returns the program of a seed. `time_scale` stretches its delays for a runner whose requests take longer."""
    generator = _Generator(seed, api, time_scale)
    program = generator.program()
    for _ in range(Random(f"{seed}/mistakes").choice((0, 0, 0, 0, 1, 3))):
        program = generator.with_mistake(program)
    return program


class _Generator:
    def __init__(self, seed: int, api: Api, time_scale: int) -> None:
        self._delays_s = [each * time_scale for each in DELAYS_S]
        rng = self._rng = Random(f"{seed}/program")
        self._api = api
        self._ids = count(1)
        self._left_count = rng.choice((2, 3, 3, 4, 6, 9))
        """The number of statements after which the open wrappers get only the least that makes them useful."""
        self._failure_share = rng.choice((0, 0.2, 0.4))
        is_local = rng.random() < 0.15 and api is not Api.DJANGO
        self._databases = ["shop"] if is_local else rng.choice((["ledger"], ["ledger", "bank"], ["stock"], ["ledger", "bank", "stock"]))
        self._weights = {
            kind: weight
            for kind, weight in (LEAVES | WRAPPERS).items()
            if (rng.random() < 0.65 or kind in (Kind.INSERT, Kind.SLEEP)) and not (is_local and kind in NEEDS_LOG)
        }

    def program(self) -> Node:
        rng, root = self._rng, self._node(Kind.BEGIN)
        [ending] = rng.choices(list(ENDINGS), list(ENDINGS.values()))
        body = self._statements(Place(self._api).within(root), 1, rng.randint(2, 4))
        if ending == "deadline":
            root = replace(root, seconds=round(DEADLINE_S_MIN + self._instant_s(), 4))
            body += [self._node(Kind.SLEEP, seconds=root.seconds)] * rng.randrange(2)
        elif isinstance(ending, Kind):
            index = rng.randint(0, len(body))
            if ending is Kind.OUTAGE and self._databases != ["shop"] and rng.random() < 0.4:
                body.insert(index, self._node(Kind.STEP, self._node(Kind.ATTEMPT, seconds=rng.choice(OVERTAKEN_STEP_S))))
            body.insert(index, self._node(ending, seconds=round(self._instant_s() / 2, 4)))
        if ending == "error" or (ending != "commit" and rng.random() < 0.25):
            body.append(self._node(Kind.RAISE))
        return replace(root, children=tuple(body))

    def with_mistake(self, program: Node) -> Node:
        rng = self._rng
        while True:
            parent = rng.choice([each for each in program.walk() if each.kind in (Kind.ATTEMPT, Kind.BRANCH, *WRAPPERS)])
            start, end = sorted(rng.randint(0, len(parent.children)) for _ in range(2))
            [kind] = rng.choices(list(MISTAKES), list(MISTAKES.values()))
            node = self._node(kind, variant=rng.choice(UNAWAITED_KINDS) if kind is Kind.UNAWAITED else None)
            if kind is Kind.LOCK:
                added = [replace(node, children=parent.children[start : end + 1], target=node.id)]
                added += [self._node(Kind.LOCK, target=node.id)] * (rng.random() < 0.3)  # The rival is ahead of this one.
            else:
                added = [self._node(Kind.CATCH, node) if rng.random() < 0.5 else node, *parent.children[start : end + 1]]
            changed = _with_children(program, parent, (*parent.children[:start], *added, *parent.children[end + 1 :]))
            needs_log = kind is Kind.MISTYPED_VALUE or node.variant in NEEDS_LOG
            if is_valid(changed, Place(self._api)) and not (needs_log and self._databases == ["shop"]):
                return changed

    def _node(self, kind: Kind, *children: Node, **fields) -> Node:
        return Node(next(self._ids), kind, children, **fields)

    def _instant_s(self) -> float:
        """Returns a time that can fall between any two requests of an operation."""
        return round(self._rng.uniform(0.0001, self._rng.choice(self._delays_s[1:])), 4)

    def _delay_s(self) -> float:
        return self._rng.choice(self._delays_s) if self._rng.random() < 0.5 else 0

    def _statements(self, place: Place, depth: int, statement_count: int) -> list[Node]:
        statements: list[Node] = []
        for _ in range(statement_count):
            if self._left_count > 0 or not statements:
                statements += self._statement(place, depth)
        return statements

    def _statement(self, place: Place, depth: int) -> list[Node]:
        rng = self._rng
        self._left_count -= 1
        wrappers = () if depth >= DEPTH_MAX else WRAPPERS if self._left_count >= 0 else () if place.parent in _BRANCHES else _BRANCHES
        weights = {kind: weight for kind, weight in self._weights.items() if kind in LEAVES or kind in wrappers}
        if place.parent is Kind.SAVEPOINT:  # The database itself undoes the session's statements, so the other effects matter more.
            weights = {kind: weight / 4 if kind in IN_SESSION else weight for kind, weight in weights.items()}
        if place.parent is Kind.DETACH:
            weights[Kind.BEGIN] = 12
        while True:
            [kind] = rng.choices(list(weights), list(weights.values()))
            if place.allows(node := Node(0, kind, database=rng.choice(self._databases))):
                break
        node = replace(node, id=next(self._ids))
        if kind in (Kind.SLEEP, Kind.SLOW_QUERY):
            node = replace(node, seconds=rng.choice(self._delays_s))
        elif kind in WRAPPERS:
            node = self._filled(node, place, depth)
        statements = [node, *self._update_after(node)]
        can_fail = any(each.kind in _FAILING for each in node.walk())
        if can_fail and place.parent is not Kind.DETACH and rng.random() < (0.3 if kind is Kind.GATHER else 0.75):
            return [self._node(Kind.CATCH, *statements)]
        return statements

    def _update_after(self, node: Node) -> list[Node]:
        """Sometimes follows an AT session with one that changes the same row, so that they can be undone only in reverse order."""
        rows = [each.id for each in node.children if each.kind is Kind.INSERT]
        if node.kind is Kind.SESSION and node.database == "stock" and rows and self._rng.random() < 0.4:
            return [self._node(Kind.SESSION, self._node(Kind.UPDATE, target=rows[0]), database="stock")]
        return []

    def _filled(self, node: Node, place: Place, depth: int, step_id: int = 0) -> Node:
        rng, inner, kind = self._rng, place.within(node), node.kind
        if kind in (Kind.STEP, Kind.ATTEMPT, Kind.TCC):
            is_slow = kind is Kind.ATTEMPT and place.inside & CONCURRENT
            node = replace(node, seconds=rng.choice(self._delays_s[2:]) if is_slow else self._delay_s())
        elif kind is Kind.TIMEOUT or (kind is Kind.BEGIN and rng.random() < 0.1):
            node = replace(node, seconds=self._instant_s())
        if kind in PARTS:
            parts = [self._filled(self._node(PARTS[kind]), inner, depth, node.id)]
            if kind is not Kind.STEP or any(each.kind in _FAILING for each in parts[0].walk()):
                parts.append(self._filled(self._node(PARTS[kind]), inner, depth, node.id))
            return replace(node, children=tuple(parts))
        body = []
        if kind in (Kind.BRANCH, Kind.SPAWN) and (delay_s := self._delay_s()):
            body.append(self._node(Kind.SLEEP, seconds=delay_s))
        body += self._statements(inner, depth + 1, rng.choice((0, 0, 1, 2) if kind in (Kind.ATTEMPT, Kind.TCC) else (1, 1, 2, 3)))
        if kind is not Kind.DETACH and rng.random() < self._failure_share * _FRAGILITY.get(kind, 1):
            failure = self._node(rng.choices((*REFUSALS, Kind.RAISE), (6, 1, 1, 8))[0], target=step_id)
            body.append(failure if inner.allows(failure) else replace(failure, kind=Kind.RAISE))
        return replace(node, children=tuple(body))


def _with_children(node: Node, parent: Node, children: tuple[Node, ...]) -> Node:
    return replace(node, children=children if node is parent else tuple(_with_children(each, parent, children) for each in node.children))


_BRANCHES = (Kind.SESSION, Kind.TCC, Kind.STEP, Kind.ATTEMPT)
"""The wrappers that are also effects."""
_FAILING = (Kind.RAISE, *REFUSALS, *BAD_SQL, Kind.MISTYPED_CALL, Kind.ORDINARY_WRITE, Kind.TIMEOUT)
_FRAGILITY = {Kind.SAVEPOINT: 2, Kind.SESSION: 0.3, Kind.TCC: 0.4, Kind.CALL: 0.5}
"""Favours the failures that a transaction can survive."""
