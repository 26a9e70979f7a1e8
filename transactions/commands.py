"""The commands and queries of the coordinator, and their results."""

from enum import IntEnum
from typing import NamedTuple

from quorate.transactions.records import State


class Command(IntEnum):
    """The first field of a command. A number is never reused."""

    IDENTIFY = 1
    """[id]: name this coordinator, for all time. The first one counts."""
    BEGIN = 2
    """[gid, worker, timeout_ms, phases, branches]: also registers the branches that are known by then."""
    REGISTER = 3
    """[gid, branches]"""
    DECIDE = 4
    """[gid, commit, branches that voted yes, branches that refused, reason]"""
    FINISH = 5
    """[[gid, branch, state, note], ...]: what became of branches, of any number of transactions."""
    EXPIRE = 6
    """[[gid, worker], ...]: roll back what is past its deadline or unknown, or whose caller (if given) is gone."""
    RESOLVE = 7
    """[gid, branch, note]: an operator says what became of a branch; nobody works on it any more."""
    COMMIT = 8
    """[gid, worker, branches]: begin and commit in one entry. Only for branches in the cluster's own groups, all prepared: what is left of
    them asks for its decision by itself."""
    LOCK = 9
    """[gid, worker, timeout_ms, phases, branch, keys]: register a branch with the rows that it has changed, if no other transaction has one
    of them: [OK, its place among the branches]. Begins the transaction if timeout_ms is not 0, also where a row is taken."""


class Answer(IntEnum):
    """The first field of a result."""

    OK = 0
    CLOSED = 1
    """[outcome, reason]: the transaction was decided before; nothing was registered."""
    UNKNOWN = 2
    """[]: no such transaction; where a decision was asked for, it counts as rolled back."""
    FORGOTTEN = 3
    """[]: it is older than what is remembered."""
    REFUSED = 4
    """[message]"""
    TAKEN = 5
    """[gid, state, since_ms, key]: another transaction has this row, and what became of it so far."""


class Query(IntEnum):
    """The first field of a query."""

    OUTCOME = 1
    """[gid]: [OK, state, reason], or as a command is answered about what has ended."""
    SHOW = 2
    """[gid]: [OK, transaction]"""
    LIST = 3
    """[after gid, limit]: [OK, unfinished transactions]"""
    TAKEN = 4
    """[gid, keys]: [OK], or TAKEN as LOCK answers it."""
    LOCKS = 5
    """[after gid, limit]: [OK, [[gid, branch, number of rows, some of their keys], ...]], by gid."""


class Taken(NamedTuple):
    """A row that another transaction has changed, or is undoing."""

    gid: str
    state: State
    since_ms: int
    """When it began, or was decided."""
    key: bytes
