"""The syntax tree of a generated application program, and the rules that keep a program free of deadlocks of its own making.

Invariant: a node runs at most once, and its id names its effect: a row, a key, a message or a booking.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import NamedTuple

MODES = {"shop": "local", "ledger": "xa", "bank": "xa", "stock": "at"}
"""The mode of each database. A program opens nested sessions in this order."""
IDS_MAX = 1000
"""The number of ids that each run of a program reserves."""


class Api(StrEnum):
    ASYNCIO = auto()
    SYNC = auto()
    DJANGO = auto()


class Kind(StrEnum):
    """source.py shows the code of each kind."""

    # Effects
    INSERT = auto()
    ADD = auto()
    UPDATE = auto()
    OUTBOX = auto()
    INBOX = auto()
    KEY = auto()
    SEND = auto()
    ACK = auto()
    ORDINARY_WRITE = auto()
    ALLOWED_WRITE = auto()
    CLIENT_WRITE = auto()
    UNAWAITED = auto()
    # Scopes
    BEGIN = auto()
    SESSION = auto()
    SAVEPOINT = auto()
    TCC = auto()
    STEP = auto()
    ATTEMPT = auto()
    CALL = auto()
    # Other wrappers
    GATHER = auto()
    TASK_GROUP = auto()
    BRANCH = auto()
    SPAWN = auto()
    THREAD = auto()
    DETACH = auto()
    TIMEOUT = auto()
    CATCH = auto()
    LOCK = auto()
    # Delays
    SLEEP = auto()
    SLOW_QUERY = auto()
    # Failures
    RAISE = auto()
    REFUSE = auto()
    RATE_LIMITED = auto()
    LOCKED_ROW = auto()
    BAD_INSERT = auto()
    BAD_STACK = auto()
    MISTYPED_CALL = auto()
    MISTYPED_VALUE = auto()
    CANCEL = auto()
    OUTAGE = auto()
    LEAVE = auto()
    CRASH = auto()


SCOPES = (Kind.BEGIN, Kind.SESSION, Kind.SAVEPOINT, Kind.TCC, Kind.STEP, Kind.ATTEMPT, Kind.CALL)
STRAY_WRITES = (Kind.ORDINARY_WRITE, Kind.CLIENT_WRITE)
"""The writes that take effect at once."""
UNAWAITED_KINDS = (Kind.STEP, Kind.KEY, Kind.SEND, Kind.INSERT)
"""The statements that can lack their `await`."""
BAD_SQL = (Kind.BAD_INSERT, Kind.BAD_STACK)
IN_SESSION = frozenset({Kind.INSERT, Kind.ADD, Kind.UPDATE, Kind.OUTBOX, Kind.INBOX, Kind.SAVEPOINT, Kind.SLOW_QUERY, *BAD_SQL})
CONCURRENT = frozenset({Kind.BRANCH, Kind.SPAWN, Kind.THREAD, Kind.CALL})
"""The kinds whose children run in another task or thread."""
REFUSALS = (Kind.REFUSE, Kind.RATE_LIMITED, Kind.LOCKED_ROW)
"""The kinds that end an attempt with a `Refused`. Only the first is the application's own, and the others follow the step's effect."""
FAULTS = frozenset({Kind.OUTAGE, Kind.LEAVE, Kind.CRASH})
"""The kinds that affect the whole process."""
PARTS = {Kind.GATHER: Kind.BRANCH, Kind.TASK_GROUP: Kind.BRANCH, Kind.STEP: Kind.ATTEMPT}
"""The kinds that have only one kind of children."""


@dataclass(frozen=True, eq=False, slots=True)
class Node:
    id: int
    kind: Kind
    children: tuple[Node, ...] = ()
    database: str = ""
    seconds: float = 0
    """A delay, a time limit, or the duration of an action's compensation."""
    target: int = 0
    """The row that an UPDATE changes, the step whose effect precedes a refusal by Quorate, or the name of a lock."""
    variant: Kind | None = None
    """The statement that lacks its `await`."""

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"

    def walk(self) -> Iterator[Node]:
        yield self
        for child in self.children:
            yield from child.walk()

    @property
    def fault(self) -> Kind | None:
        return next((node.kind for node in self.walk() if node.kind in FAULTS), None)


class Place(NamedTuple):
    """What surrounds a node, as far as it restricts what the node can be."""

    api: Api
    parent: Kind | None = None
    session: str = ""
    """The database of the variable `session`, if this task may use that variable."""
    held: str = ""
    """The database of the innermost enclosing session block."""
    inside: frozenset[Kind] = frozenset()

    def within(self, node: Node) -> Place:
        place = self._replace(parent=node.kind, inside=self.inside | {node.kind})
        if node.kind is Kind.SESSION:
            return place._replace(session=node.database, held=node.database)
        if node.kind is Kind.TCC:
            return place._replace(session="shop")
        return place._replace(session="") if node.kind in CONCURRENT or node.kind in (Kind.DETACH, Kind.STEP) else place

    def allows(self, node: Node) -> bool:
        if self.parent in PARTS or node.kind in PARTS.values():
            return PARTS.get(self.parent) is node.kind
        if self.parent is Kind.DETACH:
            return node.kind in (Kind.BEGIN, Kind.SEND, *STRAY_WRITES, Kind.SLEEP)
        match node.kind:
            case Kind.SESSION:
                order = ["", *MODES]
                return order.index(node.database) > order.index(self.held) or node.database == self.held == self.session
            case Kind.UPDATE:
                return self.session == "stock"
            case Kind.ADD:
                return bool(self.session) and Kind.TCC not in self.inside
            case Kind.REFUSE | Kind.RATE_LIMITED:
                return self.parent is Kind.ATTEMPT
            case Kind.LOCKED_ROW:  # It would wait for an enclosing session of the simulated AT database, which has one writer.
                return self.parent is Kind.ATTEMPT and self.held != "stock" and self.allows(Node(0, Kind.DETACH))
            case Kind.UNAWAITED:
                return self.api is Api.ASYNCIO and (bool(self.session) or node.variant is not Kind.INSERT)
            case Kind.TIMEOUT:
                return self.api is Api.ASYNCIO
            case Kind.TCC | Kind.DETACH:
                return self.api is not Api.DJANGO or Kind.TCC not in self.inside  # Django refuses both inside atomic().
            case Kind.ACK | Kind.CALL | Kind.CANCEL:
                return Kind.CALL not in self.inside
        return bool(self.session) or node.kind not in IN_SESSION


def is_valid(node: Node, place: Place) -> bool:
    inner = place.within(node)
    return place.allows(node) and bool(node.children or node.kind not in PARTS) and all(is_valid(each, inner) for each in node.children)
