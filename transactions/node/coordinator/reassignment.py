"""Hands the actions of an owner that is gone to another owner, on an operator's request.

Invariants:

- The leader only suggests new owners. It never chooses one, because a wrong owner would report a compensation that has not happened.
- A new owner has an action of the same name with the same handlers. For a TCC action, it also has the same database.
- The log keeps the original owner. A reassignment is part of the driver's retry state, so the branch waits again after a leader change.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property

from quorate.errors import BadRequest
from quorate.transactions.model.owners import REASSIGNED_MAX, identity_digest, owner_of, with_owner
from quorate.transactions.model.records import ACTIVE, Branch, Mode, capability
from quorate.transactions.node.coordinator.driver import PhaseTwoDriver

SUGGESTED_MAX = 3
"""The maximum number of owners that are suggested for one branch, which keeps a report readable."""
ANY_OWNER = "*"


class Successors:
    """Finds the connected owners to which branches could be reassigned. One instance serves one report."""

    def __init__(self, driver: PhaseTwoDriver | None) -> None:
        self._workers = () if driver is None else driver.workers.values()

    @cached_property
    def _releases(self) -> list[dict[str, list[str]]]:
        """For each distinct set of capabilities, the owners under which it offers each action."""
        releases: list[dict[str, list[str]]] = []
        for capabilities in {worker.capabilities for worker in self._workers if worker.lost_ms is None}:
            releases.append(owners := defaultdict[str, list[str]](list))
            for offered in filter(owner_of, capabilities):
                owners[with_owner(offered, ANY_OWNER)].append(owner_of(offered))
        return releases

    def of(self, branch: Branch) -> list[str]:
        """Returns the possible owners. If a process answers to several names, only the shortest is included."""
        if branch.mode != Mode.ACTION:
            return []
        needed = with_owner(capability(branch), ANY_OWNER)
        names = (sorted(owner for owner in release.get(needed, ()) if _may_own(owner, branch)) for release in self._releases)
        return sorted({min(each, key=len) for each in names if each})[:SUGGESTED_MAX]


def reassign(driver: PhaseTwoDriver, gids: Sequence[object], old: str, new: str) -> list[tuple[str, str]]:
    """Reassigns the branches that wait for the old owner and that the new one can finish. Returns the gid and the id of each."""
    if len(gids) > REASSIGNED_MAX:
        raise BadRequest(f"one request can reassign at most {REASSIGNED_MAX} transactions, got {len(gids)}")
    reassigned = []
    for gid in map(str, gids):
        transaction = driver.machine.unfinished.get(gid)
        for branch in () if transaction is None or transaction.state == ACTIVE else transaction.open_branches:
            is_waiting = owner_of(branch.action) == old and not driver.capable_workers(branch)
            if is_waiting and _may_own(new, branch) and driver.capable_workers(branch.reassigned_to(new)):
                driver.reassign(gid, branch.id, new)
                reassigned.append((gid, branch.id))
    return reassigned


def _may_own(owner: str, branch: Branch) -> bool:
    # The owner of a TCC action ends with its database's identity. Another database would find no try phase, and so cancel nothing.
    is_saga_step = "." not in branch.participant_name  # Django's TCC action has no `resource`, but its name includes the database.
    return bool(owner) and (is_saga_step or identity_digest(owner) == identity_digest(owner_of(branch.action)))
