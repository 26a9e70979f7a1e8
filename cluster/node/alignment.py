"""Keeps the membership of service groups consistent with the membership of the default group. Each group's leader does this work.

The default group's membership is authoritative, and is read after a read barrier. The leader of a service group compares the two
memberships periodically and makes one change at a time. A change that an interrupted command or a crashed leader left unfinished is
therefore completed later.

`quorate member` changes one group at a time, and changes the default group last. To avoid undoing a command that is still running, the
leader corrects a difference only after it has persisted for longer than the command normally takes. The exception is a member that has just
joined the default group. Because the default group is changed last, the command that added this member must have finished. The member is
therefore added to the service group immediately.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.services import Service
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.storage_ids import supersedes
from quorate.errors import ChangeRefused, QuorateError
from quorate.logs import logger
from quorate.protocols.core import AddLearner, Configuration, MembershipChange, PromoteLearner, RemoveMember

COMPARE_S = 5.0
CHECKS_PER_COMPARISON = 10
"""How many times the default group is checked for new members in each interval between full membership comparisons.

The checks are frequent because a new member is not ready until it has been added to every service group.
"""
BARRIER_S = 2.0
CHANGE_TIMEOUT_S = 5.0
STABLE_COMPARISONS_MIN = 3
"""The number of consecutive comparisons that must show the same difference before it is corrected."""
CHANGES_MAX = 16
"""The maximum number of membership changes to attempt in a row. Any remaining changes are made after later comparisons."""
FAILED_BARRIERS_MAX = 6
"""The number of consecutive failed read barriers after which this node transfers leadership of a service group.

The barriers run in the default group, so repeated failures suggest that the node has been removed from the cluster.
"""


class MemberAlignment(Service):
    """The service that keeps the members of service groups consistent with the default group.

    It is built into every node and is not registered through an entry point.
    """

    name = "member alignment"

    async def lead(self, replica: Replica) -> None:
        default = self.node.replica(DEFAULT_GROUP)
        last: MembershipChange | None = None
        same = failed_barriers = 0
        while True:
            before = default.applier.configuration
            for _ in range(CHECKS_PER_COMPARISON):
                await next_period(COMPARE_S / CHECKS_PER_COMPARISON)
                if _lacks_new_member(replica, default, before):
                    break
                before = default.applier.configuration  # A member that this group has had is not new if it is being removed again.
            try:
                await default.barrier(timeout=BARRIER_S)
            except QuorateError:
                failed_barriers += 1
                if failed_barriers % FAILED_BARRIERS_MAX == 0:
                    with suppress(QuorateError):
                        await replica.transfer(replica.successor(), timeout=CHANGE_TIMEOUT_S)
                continue
            failed_barriers = 0
            change = next_change(replica.applier.configuration, default.applier.configuration)
            same = same + 1 if change == last else 1
            last = change
            if change is not None and (same >= STABLE_COMPARISONS_MIN or _lacks_new_member(replica, default, before)):
                with suppress(QuorateError):  # The next comparison checks the outcome.
                    await _align(replica, default.applier.configuration)


class FormerMemberRemoval(Service):
    """Removes the nodes that have left the cluster from a newly configured group, which starts with the cluster's initial members."""

    name = "removal of former members"

    async def lead(self, replica: Replica) -> None:
        if not replica.core.configuration.index:
            default, initial = self.node.replica(DEFAULT_GROUP), replica.core.configuration
            await default.barrier(timeout=BARRIER_S)
            await _align(replica, Configuration(tuple(each for each in initial.members if default.applier.configuration.get(each.name))))


def _lacks_new_member(replica: Replica, default: Replica, before: Configuration) -> bool:
    """Returns True if the default group has a new member, voter or replacement disk that the replica's group does not have yet.

    A member or disk is new if it is not in the default group's earlier configuration (`before`).
    """
    known = {(each.name, each.storage, each.voter or each.promote) for each in (*before.members, *replica.core.configuration.members)}
    return any((each.name, each.storage, each.voter or each.promote) not in known for each in default.applier.configuration.members)


async def _align(replica: Replica, default: Configuration) -> None:
    """Makes all outstanding membership changes without pausing between them, so that new nodes become ready as soon as possible."""
    for _ in range(CHANGES_MAX):
        if (change := next_change(replica.core.configuration, default)) is None:
            return
        try:
            await replica.reconfigure(change, timeout=CHANGE_TIMEOUT_S)
        except ChangeRefused as refusal:
            if not refusal.retry_after:
                raise
            await asyncio.sleep(refusal.retry_after)  # The promotion of a newly added member is in flight.
        else:
            logger().info("members aligned with the default group", group=replica.group, change=repr(change))


def next_change(members: Configuration, default: Configuration) -> MembershipChange | None:
    """Returns the next change that brings `members` closer to the default group's membership, or None if the memberships match.

    Differences in addresses are handled in addresses.py, and members that have lost writes in repair.py.
    """
    assert default.members, "the default group has no members after a successful barrier"
    for wanted in default.members:
        known = members.get(wanted.name)
        if known is not None and supersedes(wanted.storage, known.storage):
            continue
        if known is None:
            number = wanted.number if wanted.number not in _used_numbers(members) else members.free_number
            if number is None:
                continue
            return AddLearner(replace(wanted, number=number, voter=False, promote=wanted.voter or wanted.promote))
        if known.storage != wanted.storage or (known.voter and not wanted.voter and not wanted.promote):
            return RemoveMember(known.name)  # A later change adds the member again with the correct disk and role.
        if wanted.voter and not known.voter and not known.promote:
            return PromoteLearner(known.name)
    return next((RemoveMember(member.name) for member in members.members if default.get(member.name) is None), None)


def _used_numbers(members: Configuration) -> set[int]:
    return {member.number for member in members.members}.union(members.former)
