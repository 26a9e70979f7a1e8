"""Keeps the members of a service's group those of the default group, where this node leads the service's group.

The rule: the default group decides, as of a read barrier. The two are compared again and again, and one change follows another, so what an
interrupted command or a crashed leader leaves undone is done later. `quorate member` changes one group after the other, the default one
last: a difference is left alone until it has lasted longer than such a command takes. A member that has just joined the default group
cannot be the work of an unfinished command, so it is added at once.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.node.services import Service
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import ChangeRefused, QuorateError
from quorate.logs import logger
from quorate.protocols.core import AddLearner, Configuration, MembershipChange, PromoteLearner, RemoveMember

COMPARE_S = 5.0
LOOKS_PER_COMPARISON = 10
"""How often the default group is examined for a new member between two comparisons. Such a member is not ready until it is added."""
BARRIER_S = 2.0
CHANGE_S = 5.0
SAME_MIN = 3
"""Comparisons in a row that show the same difference before it is removed."""
CHANGES_MAX = 16
"""Attempts in a row; what is left waits for the next comparisons."""
UNHEARD_MAX = 6
"""Failed barriers in a row after which another node should lead the service's group: this one may no longer be a member of the cluster."""


class MemberAlignment(Service):
    """Part of every node; no entry point names it."""

    name = "member alignment"

    async def lead(self, replica: Replica) -> None:
        default = self.node.replica(DEFAULT_GROUP)
        last: MembershipChange | None = None
        same = unheard = 0
        while True:
            before = default.applier.configuration
            for _ in range(LOOKS_PER_COMPARISON):
                await asyncio.sleep(COMPARE_S / LOOKS_PER_COMPARISON)
                if _lacks_newcomer(replica, default, before):
                    break
            try:
                await default.barrier(timeout=BARRIER_S)
            except QuorateError:
                unheard += 1
                if unheard % UNHEARD_MAX == 0:
                    with suppress(QuorateError):
                        await replica.transfer(replica.successor(), timeout=CHANGE_S)
                continue
            unheard = 0
            change = next_change(replica.applier.configuration, default.applier.configuration)
            same = same + 1 if change == last else 1
            last = change
            if change is not None and (same >= SAME_MIN or _lacks_newcomer(replica, default, before)):
                with suppress(QuorateError):  # the next comparison shows what came of it
                    await _align(replica, default.applier.configuration)


def _lacks_newcomer(replica: Replica, default: Replica, before: Configuration) -> bool:
    """Whether the default group has gained a member, or a member's new disk, since `before`, and the replica's group lacks it."""
    known = {(member.name, member.storage) for member in (*before.members, *replica.core.configuration.members)}
    return any((member.name, member.storage) not in known for member in default.applier.configuration.members)


async def _align(replica: Replica, default: Configuration) -> None:
    """Make all outstanding changes in a row: a node that waits for one of them is not ready."""
    for _ in range(CHANGES_MAX):
        if (change := next_change(replica.core.configuration, default)) is None:
            return
        try:
            await replica.reconfigure(change, timeout=CHANGE_S)
        except ChangeRefused as refusal:
            if not refusal.retry_after:
                raise
            await asyncio.sleep(refusal.retry_after)  # the promotion of a member that was just added is in flight
        else:
            logger().info("members aligned with the default group", group=replica.group, change=repr(change))


def next_change(members: Configuration, default: Configuration) -> MembershipChange | None:
    """The first of the changes that make `members` those of the default group; None if they are. For addresses see addresses.py."""
    assert default.members, "a barrier was passed, and nobody is a member"
    for wanted in default.members:
        known = members.get(wanted.name)
        if known is None:
            number = wanted.number if wanted.number not in _given_numbers(members) else members.free_number
            if number is None:
                continue
            return AddLearner(replace(wanted, number=number, voter=False, promote=wanted.voter or wanted.promote))
        if known.storage != wanted.storage or (known.voter and not wanted.voter):
            return RemoveMember(known.name)  # and then it is added as it is wanted
        if wanted.voter and not known.voter and not known.promote:
            return PromoteLearner(known.name)
    return next((RemoveMember(member.name) for member in members.members if default.get(member.name) is None), None)


def _given_numbers(members: Configuration) -> set[int]:
    return {member.number for member in members.members}.union(members.former)
