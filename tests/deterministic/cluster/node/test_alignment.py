"""The sequence of changes that aligns the members of a service's group with those of the default group."""

from dataclasses import replace

import pytest

from quorate.cluster.node.alignment import next_change
from quorate.protocols.core import AddLearner, Configuration, Member, PromoteLearner, RemoveMember
from tests.support.cluster.node.world import MEMBERS

N4 = Member("n4", 4, "disk-4", peer_address="n4:1", client_address="n4:2")
LEARNER = replace(N4, voter=False)
JOINING = replace(N4, voter=False, promote=True)
FOUR = MEMBERS.with_member(N4)


@pytest.mark.parametrize(
    ("members", "default", "change"),
    [
        (MEMBERS, MEMBERS, None),
        (MEMBERS, FOUR, AddLearner(JOINING)),
        (MEMBERS, MEMBERS.with_member(LEARNER), AddLearner(LEARNER)),
        (MEMBERS.with_member(JOINING), FOUR, None),
        (MEMBERS.with_member(LEARNER), FOUR, PromoteLearner("n4")),
        (FOUR, MEMBERS.with_member(LEARNER), RemoveMember("n4")),
        (FOUR, MEMBERS, RemoveMember("n4")),
        (FOUR, MEMBERS.with_member(replace(N4, storage="new disk")), RemoveMember("n4")),
        (FOUR.without("n4"), FOUR, AddLearner(replace(JOINING, number=5))),
        (FOUR.without("n1"), FOUR.without("n2"), AddLearner(replace(MEMBERS.members[0], number=5, voter=False, promote=True))),
    ],
)
def test_changes_are_applied_in_sequence_until_the_memberships_match(
    members: Configuration, default: Configuration, change: object
) -> None:
    assert change == next_change(members, default)


def test_any_two_memberships_converge_and_always_keep_a_voter() -> None:
    members, default = MEMBERS, Configuration((N4, replace(N4, name="n5", number=5), replace(MEMBERS.members[2], storage="new disk")))
    changes = 0
    while (change := next_change(members, default)) is not None:
        match change:
            case AddLearner(member):
                members = members.with_member(replace(member, voter=member.promote, promote=False))
            case RemoveMember(name):
                members = members.without(name)
        changes += 1
        assert members.voters and changes < 10

    assert default.names == members.names
