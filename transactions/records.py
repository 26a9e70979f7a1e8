"""What the coordinator's log holds: transactions, their branches, and the keys of the rows that they lock.

A transaction is ACTIVE until one entry decides it, once and for all; it ends when every branch has carried that out. Records are never
changed but replaced, so a frozen view of them stays as it was.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from hashlib import blake2b
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from msgpack import Packer, packb, unpackb

GROUP = "_transactions"
"""The group that holds the coordinator's log."""

GID_LENGTH = 32
"""Hexadecimal digits: 12 of the time at which it began, unix time in milliseconds, and 20 of chance."""
KEY_LENGTH_MAX = 64
"""The longest key of a locked row, in bytes. A longer primary key is replaced by its digest."""
KEYS_MAX = 10_000
"""The most rows that one branch may lock, because one log entry holds all their keys."""
DIGEST = b"\xc1"
"""The first byte of a row key that is a digest. No msgpack value begins with it."""

pack: Callable[[object], bytes] = Packer(autoreset=True).pack
"""Of commands and their results. One Packer for all: `packb` makes a new one, with its buffer, each time."""


class State(IntEnum):
    """Of a transaction."""

    ACTIVE = 0
    COMMITTED = 1
    ROLLED_BACK = 2


STATES_BY_NUMBER = ACTIVE, COMMITTED, ROLLED_BACK = State.ACTIVE, State.COMMITTED, State.ROLLED_BACK
"""For hot paths, because calling State, or looking a member up in it, takes several times as long."""


class BranchState(IntEnum):
    """Of a branch. It only moves forward."""

    OPEN = 0
    """Registered: it may be worked on, prepared, or not even begun."""
    COMMITTED = 1
    ROLLED_BACK = 2
    HEURISTIC = 3
    """The resource decided alone, or nothing proves what it did: kept until an operator resolves it."""
    RESOLVED = 4
    """An operator has said what became of it."""
    REFUSED = 5
    """It said no, and did nothing: whatever is decided, there is nothing to do."""


AS_DECIDED = {State.COMMITTED: BranchState.COMMITTED, State.ROLLED_BACK: BranchState.ROLLED_BACK}


_OPEN = BranchState.OPEN
"""Looked up once: it is compared for every transaction, on every node."""
_ENDED = {state: {done, BranchState.RESOLVED, BranchState.REFUSED} for state, done in AS_DECIDED.items()}
_state_of = attrgetter("state")


class Mode(IntEnum):
    """How a branch takes part."""

    XA = 1
    """A database that prepares and then waits for the decision."""
    ACTION = 2
    """A function whose effect is immediate, with what confirms it or takes it back: TCC and saga."""
    SERVICE = 3
    """Another service, called back over HTTP by the node that leads."""
    AT = 4
    """A database whose local transaction commits at once, and is undone from images of its rows."""


Registration = tuple[str, int, str, str, bytes, bytes, str, str]
"""A branch in a command: its fields up to `trace`, without what became of it."""


class Branch(NamedTuple):
    """One participant's part."""

    id: str
    mode: int
    resource: str
    """The database, or the service."""
    action: str = ""
    """Name of the function, for ACTION and SERVICE."""
    arguments: bytes = b""
    """Of the function, packed by the client."""
    details: bytes = b""
    """What another process needs to finish the branch, packed by the client."""
    worker: str = ""
    """The process that works on it."""
    trace: str = ""
    """The caller's `traceparent`: phase two joins its trace."""
    state: BranchState = BranchState.OPEN
    note: str = ""
    """Why it is heuristic, or who resolved it and why."""

    @property
    def undone_in_turn(self) -> str | None:
        """Of the open branches for which this is the same, only the latest is taken back: the others may be what it was built on."""
        if self.mode == Mode.AT:
            return self.resource
        return "" if self.mode == Mode.ACTION and not self.resource else None


registration: Callable[[Branch], Registration] = itemgetter(slice(8))
"""Returns the fields of a branch that a command has."""


class Transaction(NamedTuple):
    """One that has not ended."""

    gid: str
    worker: str
    """The process that began it and will decide; if it dies before that, the transaction is rolled back."""
    began_ms: int
    """By the clock of the node that led then, as all times here."""
    deadline_ms: int
    phases: int
    branches: tuple[Branch, ...]
    state: State = State.ACTIVE
    decided_ms: int = 0
    reason: str = ""
    """Why it was rolled back."""

    @property
    def open_branches(self) -> tuple[Branch, ...]:
        return tuple([branch for branch in self.branches if branch.state == _OPEN])

    @property
    def due_branches(self) -> tuple[Branch, ...]:
        """The open ones that can carry out the decision now."""
        if self.state != State.ROLLED_BACK:
            return self.open_branches
        latest = {branch.undone_in_turn: branch for branch in self.open_branches}
        return tuple(branch for branch in self.open_branches if branch.undone_in_turn is None or latest[branch.undone_in_turn] is branch)

    @property
    def has_ended(self) -> bool:
        """Decided, and every branch did as decided, or an operator has looked at it."""
        return self.state != ACTIVE and _ENDED[self.state].issuperset(map(_state_of, self.branches))

    @property
    def awaits_others(self) -> bool:
        """Whether a branch is open in another process than the one that began it."""
        return bool([branch for branch in self.branches if branch.worker != self.worker and branch.state == _OPEN])

    def is_ended_by(self, finished: Sequence[str]) -> bool:
        """Whether all its branches are open, and among these."""
        return not [branch for branch in self.branches if branch.state != _OPEN or branch.id not in finished]

    def decided(self, state: State, now_ms: int, reason: str) -> "Transaction":
        return Transaction(self.gid, self.worker, self.began_ms, self.deadline_ms, self.phases, self.branches, state, now_ms, reason)

    def with_branches(self, branches: tuple[Branch, ...]) -> "Transaction":
        return Transaction(*self[:5], branches, *self[6:])

    def needs_locks(self, branch: Branch) -> bool:
        """Whether its rows may still change by what this transaction does."""
        return self.state == State.ACTIVE or (self.state == State.ROLLED_BACK and branch.state in (BranchState.OPEN, BranchState.HEURISTIC))

    def with_branch(self, id: str, state: BranchState, note: str = "") -> "Transaction":
        """One branch in another state, if it was open; RESOLVED takes the place of every other."""
        for place, branch in enumerate(self.branches):
            if branch.id == id and (branch.state == _OPEN or state == BranchState.RESOLVED):
                changed = Branch(*registration(branch), state, note)
                return self.with_branches((*self.branches[:place], changed, *self.branches[place + 1 :]))
        return self

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> "Transaction":
        """As msgpack gives it back."""
        gid, worker, began_ms, deadline_ms, phases, branches, state, decided_ms, reason = row
        made = tuple(Branch(*fields)._replace(state=BranchState(branch_state), note=note) for *fields, branch_state, note in branches)
        return cls(gid, worker, began_ms, deadline_ms, phases, made, State(state), decided_ms, reason)


def began_ms(gid: str) -> int:
    """When the transaction began, by what its caller knew of the coordinator's clock."""
    return int(gid[:12], 16)


def is_gid(value: object) -> bool:
    return type(value) is str and len(value) == GID_LENGTH and not value.strip("0123456789abcdef")


def capability(branch: Branch) -> str:
    """What a process must have declared to finish the branch."""
    match branch.mode:
        case Mode.XA | Mode.AT:
            return f"database:{branch.resource}"
        case Mode.ACTION:
            return f"action:{branch.action}"
        case _:
            return f"service:{branch.resource}"


def row_key(database: str, table: str, values: Sequence[object]) -> bytes:
    """Names a row by its primary key: packed, every part with its length in front."""
    key: bytes = packb((database, table, *values), default=str)  # dates and decimals
    return key if len(key) <= KEY_LENGTH_MAX else DIGEST + blake2b(key, digest_size=32).digest()


def row_named(key: bytes) -> str:
    """For people."""
    if key.startswith(DIGEST):
        return f"row {key[1:9].hex()}"
    database, table, *values = unpackb(key)
    return f"{database}: {table} {', '.join(map(str, values))}"
