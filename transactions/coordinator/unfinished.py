"""Builds the report on unfinished transactions that transactions/survey.py describes.

The log tells what was decided; how often a branch was tried, and when next, only the leader knows.
"""

from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice

from quorate.cluster.node.services import HostingNode
from quorate.transactions.coordinator.driver import Driver
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.records import GROUP, Branch, BranchState, State, Transaction
from quorate.transactions.survey import Awaited, Survey, Unfinished, participant

SHOWN_MAX = 1_000
"""Transactions of one answer."""
EXAMINED_MAX = 5_000
"""Of more decided ones only the oldest are looked at: that takes some milliseconds."""


def local_machine(node: HostingNode) -> CoordinatorMachine:
    """Returns this node's replica of the coordinator, which may be behind the leader's."""
    machine = node.replica(GROUP).machine
    assert isinstance(machine, CoordinatorMachine), machine
    return machine


def survey(machine: CoordinatorMachine, driver: Driver | None, *, gid: str = "", limit: int, now_ms: int, unix_ms: int) -> Survey:
    """Of one transaction, or of all: the most urgent first. Without a driver (at a node that does not lead) attempts are unknown."""
    clock_ms = unix_ms - now_ms
    if gid:
        found = [machine.unfinished[gid]] if gid in machine.unfinished else []
    else:
        count = min(limit, SHOWN_MAX)
        found = nsmallest(count, decided(machine), key=_urgency)
        undecided = (each for each in machine.unfinished.values() if each.state == State.ACTIVE)  # the oldest first
        found += islice(undecided, count - len(found))
    return Survey(unix_ms, len(machine.unfinished), tuple(_unfinished(each, driver, clock_ms) for each in found))


def decided(machine: CoordinatorMachine) -> Iterator[Transaction]:
    """Those that somebody has to finish: at most EXAMINED_MAX, the oldest first."""
    return islice((each for each in machine.unfinished.values() if each.state != State.ACTIVE), EXAMINED_MAX)


def _urgency(transaction: Transaction) -> tuple[bool, int]:
    """Of a decided one: first what an operator has to resolve; the oldest decision first."""
    return all(branch.state != BranchState.HEURISTIC for branch in transaction.branches), transaction.decided_ms


def _unfinished(transaction: Transaction, driver: Driver | None, clock_ms: int) -> Unfinished:
    awaited = []
    if transaction.state != State.ACTIVE:
        for branch in transaction.branches:
            if branch.state in (BranchState.OPEN, BranchState.HEURISTIC):
                awaited.append(_awaited(transaction.gid, branch, driver, clock_ms))
    bare = tuple(branch._replace(arguments=b"", details=b"") for branch in transaction.branches)
    return Unfinished(transaction._replace(branches=bare), tuple(awaited))


def _awaited(gid: str, branch: Branch, driver: Driver | None, clock_ms: int) -> Awaited:
    if branch.state == BranchState.HEURISTIC:
        return Awaited(branch.id, participant(branch), True, 0, 0, 0, branch.note)
    attempts = driver.attempts(gid, branch.id) if driver is not None else None
    worker_count = len(driver.able(branch)) if driver is not None else None
    if attempts is None:
        return Awaited(branch.id, participant(branch), False, worker_count, 0, 0, "")
    next_ms = attempts.next_ms + clock_ms if worker_count and attempts.next_ms else 0
    return Awaited(branch.id, participant(branch), False, worker_count, attempts.count, next_ms, attempts.error)
