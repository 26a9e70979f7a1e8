"""ZAB, phase 0: fast leader election (ZooKeeper's FastLeaderElection), with our two rules for links that are half open."""

from quorate.protocols.core import COUNTER_BITS, AddLearner, Configuration, Entry, Kind, Member, RemoveMember
from quorate.protocols.zab.messages import FOLLOWING, LEADING, Ack, LeaderInfo, Notification
from quorate.protocols.zab.roles import Follower, Leader, Looking
from tests.deterministic.protocols.zab.zab_node import FIVE, OPTIONS, THREE, SingleNode, history


def ballot(node: SingleNode) -> str:
    role = node.core.state.role
    assert isinstance(role, Looking), role
    return role.ballot.leader


def test_a_node_first_votes_for_itself_and_notifies_all_voters() -> None:
    node = SingleNode("n2", accepted=3, current=2, entries=history(1, 2))

    reported = [(to, message.leader, message.epoch, message.last_term, message.last_index) for to, message in node.outgoing[:2]]  # type: ignore[attr-defined]
    assert [("n1", "n2", 2, 2, 2), ("n3", "n2", 2, 2, 2)] == reported


def test_a_higher_current_epoch_beats_a_longer_history() -> None:
    node = SingleNode(members=FIVE, accepted=1, current=1, entries=history(1, 1, 1))
    node.votes("n2", epoch=2, last_term=1, last_index=1)

    assert "n2" == ballot(node)


def test_in_one_epoch_the_later_zxid_wins_and_then_the_number() -> None:
    node = SingleNode(members=FIVE, accepted=1, current=1, entries=history(1))
    node.votes("n3", epoch=1, last_term=1, last_index=1)
    by_number = ballot(node)
    node.votes("n2", epoch=1, last_term=1, last_index=2)

    assert ("n3", "n2") == (by_number, ballot(node))


def test_a_better_vote_is_adopted_and_rebroadcast() -> None:
    node = SingleNode(members=FIVE)
    before = len(node.outgoing)
    node.votes("n5")

    reported = [(to, message.leader) for to, message in node.outgoing[before:] if isinstance(message, Notification)]
    assert [("n2", "n5"), ("n3", "n5"), ("n4", "n5"), ("n5", "n5")] == reported


def test_a_worse_vote_changes_nothing() -> None:
    node = SingleNode("n4", members=FIVE)
    before = len(node.outgoing)
    node.votes("n2")

    assert ("n4", before) == (ballot(node), len(node.outgoing))


def test_a_node_enters_a_later_round_with_its_own_vote_and_discards_earlier_votes() -> None:
    node = SingleNode("n4", members=FIVE)
    node.votes("n5")
    node.votes("n2", round=7)
    role = node.core.state.role

    assert isinstance(role, Looking)
    assert (7, "n4", {"n2", "n4"}) == (node.core.state.election_round, role.ballot.leader, set(role.votes))


def test_a_vote_of_an_earlier_round_is_answered_and_not_counted() -> None:
    node = SingleNode(members=FIVE)
    node.votes("n2", round=7)
    before = len(node.outgoing)
    node.votes("n5", round=6)
    role = node.core.state.role

    assert isinstance(role, Looking)
    assert "n5" not in role.votes
    assert [("n5", 7)] == [(to, message.round) for to, message in node.outgoing[before:]]  # type: ignore[attr-defined]


def test_a_quorum_waits_a_while_for_a_better_vote() -> None:
    node = SingleNode("n2")
    node.votes("n1", leader="n2", number=2)
    node.tick(OPTIONS.settle_ticks - 1)
    waiting = type(node.core.state.role)
    node.tick()

    assert (Looking, Leader) == (waiting, type(node.core.state.role))


def test_the_election_ends_at_once_when_all_nodes_have_voted() -> None:
    node = SingleNode("n3")
    node.elect()

    assert isinstance(node.core.state.role, Leader)


def test_a_better_vote_within_the_wait_is_followed() -> None:
    node = SingleNode("n2")
    node.votes("n1", leader="n2", number=2)
    node.tick()
    node.votes("n3")
    node.votes("n1", leader="n3", number=3)

    assert "n3" == node.core.state.role.leader  # type: ignore[union-attr]


def test_a_candidate_without_a_two_way_link_gets_no_vote() -> None:
    node = SingleNode()
    node.votes("n3", echo=0)
    deaf = ballot(node)
    node.votes("n3")

    assert ("n1", "n3") == (deaf, ballot(node))


def test_an_echo_of_an_earlier_incarnation_proves_no_link() -> None:
    node = SingleNode()
    node.votes("n3", echo=(7 << COUNTER_BITS) | 1)

    assert "n1" == ballot(node)


def test_a_silent_candidate_loses_the_vote() -> None:
    node = SingleNode("n4", members=FIVE)
    node.votes("n5")
    node.tick(OPTIONS.election_ticks + 1)
    node.votes("n2")
    node.votes("n3")

    assert "n4" == ballot(node)


def test_a_node_that_sees_no_quorum_for_a_timeout_withdraws_until_it_sees_one() -> None:
    """Otherwise the highest node, with only one working link, would keep the fully connected node from becoming a candidate."""
    node = SingleNode("n5", members=FIVE)
    node.votes("n1", leader="n4", number=4)
    node.tick(OPTIONS.election_ticks)
    node.votes("n1", leader="n4", number=4)
    alone = ballot(node)
    node.votes("n1")
    behind = ballot(node)
    node.votes("n2")

    assert ("", "n1", "n5") == (alone, behind, ballot(node))


def test_a_node_that_sees_no_quorum_for_a_timeout_trusts_the_leaders_claim() -> None:
    node = SingleNode("n5", members=FIVE)
    node.votes("n1", state=LEADING, number=0)
    early = type(node.core.state.role)
    node.tick(OPTIONS.election_ticks)
    node.votes("n1", state=LEADING, number=0)

    assert (Looking, Follower) == (early, type(node.core.state.role))


def test_a_node_that_votes_for_another_is_not_a_candidate() -> None:
    node = SingleNode(members=FIVE)
    node.votes("n4")
    node.votes("n4", leader="n5", number=5)

    assert "n1" == ballot(node)


def test_a_candidate_without_a_quorum_is_dropped_until_it_has_one() -> None:
    node = SingleNode(members=FIVE)
    for _ in range(2 * OPTIONS.election_ticks + 1):
        node.votes("n5")
        node.votes("n2", leader="n4", number=4)
        node.tick()
    given_up = ballot(node)
    node.votes("n4", leader="n5", number=5)
    node.votes("n5")

    assert ("n1", "n5") == (given_up, ballot(node))


def test_leaders_and_followers_answer_a_looking_node() -> None:
    node = SingleNode("n3")
    node.lead()
    before = len(node.outgoing)
    node.votes("n1", round=9)

    reported = [(to, message.state, message.leader) for to, message in node.outgoing[before:] if isinstance(message, Notification)]
    assert [("n1", LEADING, "n3")] == reported


def test_a_nonmember_is_not_answered() -> None:
    node = SingleNode("n3")
    node.lead()
    before = len(node.outgoing)
    node.votes("n9", round=9)

    assert before == len(node.outgoing)


def test_an_active_leader_is_joined_if_it_claims_leadership_and_a_quorum_follows_it() -> None:
    node = SingleNode(members=FIVE)
    node.votes("n5", state=LEADING, number=0)
    alone = type(node.core.state.role)
    node.votes("n4", state=FOLLOWING, leader="n5", number=0)

    assert (Looking, Follower) == (alone, type(node.core.state.role))


def test_reports_from_followers_alone_do_not_establish_a_leader() -> None:
    node = SingleNode(members=FIVE)
    for name in ("n2", "n3", "n4"):
        node.votes(name, state=FOLLOWING, leader="n5", number=0)

    assert isinstance(node.core.state.role, Looking)


def test_a_joiner_that_knows_no_members_trusts_the_leaders_claim() -> None:
    node = SingleNode("n4", members=Configuration())
    node.votes("n3", state=LEADING, number=0, configuration=5)

    assert isinstance(node.core.state.role, Follower)


def test_a_node_with_an_uncommitted_change_trusts_a_leader_that_overwrote_it() -> None:
    """Seed 7000403: n3 logged its own removal at index 1, so its quorum needed n2 and n1, whose disk is lost. n2 led with
    another entry 1."""
    removal = Entry(1, 1, 0, Kind.CONFIGURATION, THREE.without("n3").encode())
    node = SingleNode("n3", accepted=1, current=1, entries=[removal])
    node.votes("n2", state=LEADING, number=0, epoch=2, last_term=2, last_index=1, configuration=1, configuration_term=2)

    assert "n2" == node.core.state.role.leader  # type: ignore[union-attr]


def test_a_node_with_the_leaders_configuration_recognizes_a_quorum_before_it_is_committed() -> None:
    """After a restart nothing above the snapshot is known to be committed."""
    change = Entry(1, 1, 0, Kind.CONFIGURATION, FIVE.encode())
    node = SingleNode(accepted=1, current=1, entries=[change])
    same = {"epoch": 1, "last_term": 1, "last_index": 1, "configuration": 1, "configuration_term": 1}
    node.votes("n5", state=LEADING, number=0, **same)
    alone = type(node.core.state.role)
    node.votes("n4", state=FOLLOWING, leader="n5", number=0, **same)

    assert (Looking, Follower) == (alone, type(node.core.state.role))


def test_a_vote_still_counts_when_its_voter_has_decided_first() -> None:
    node = SingleNode(members=FIVE)
    node.votes("n5")
    node.votes("n4", leader="n5", number=5)
    node.votes("n5", state=LEADING, number=0)

    assert "n5" == node.core.state.role.leader  # type: ignore[union-attr]


def test_a_learner_does_not_vote_but_follows_the_elected_leader() -> None:
    members = Configuration((*FIVE.members[:3], Member("n4", 4, voter=False)))
    node = SingleNode("n4", members=members)
    first = ballot(node)
    node.votes("n3")
    node.votes("n2", leader="n3", number=3)
    node.tick(OPTIONS.settle_ticks)

    assert ("", "n3") == (first, node.core.state.role.leader)  # type: ignore[union-attr]


def test_notifications_are_resent_with_backoff() -> None:
    node = SingleNode(members=FIVE)
    reported = []
    for _ in range(16):
        before = node.count(Notification)
        node.tick()
        reported.append(node.count(Notification) - before)

    assert [0, 4, 0, 0, 0, 4, 0, 0, 0, 4, 0, 0, 0, 4, 0, 0] == reported


def test_a_leader_that_never_responded_is_not_elected_again_soon() -> None:
    node = SingleNode()
    node.follow("n3")
    node.tick(OPTIONS.election_ticks)
    node.votes("n3", round=node.core.state.election_round)

    assert "n1" == ballot(node)


def test_votes_are_sent_to_a_looking_node_that_the_local_configuration_lacks() -> None:
    """The candidate may be a voter by a later configuration, and need our vote."""
    node = SingleNode("n2")
    node.votes("n7", epoch=1)
    reported = [(to, message.leader) for to, message in node.outgoing if isinstance(message, Notification)]

    assert ("n7", "n7") in reported


def test_a_noncandidate_does_not_vote_for_a_shorter_history() -> None:
    members = Configuration((*FIVE.members[:3], Member("n4", 4, voter=False)))
    node = SingleNode("n4", members=members, accepted=5, current=5, entries=history(1, 5))
    node.votes("n3", epoch=4, last_term=4, last_index=9)

    assert "" == ballot(node)


def test_a_new_disk_under_an_old_name_can_follow_although_its_incarnations_restart_at_1() -> None:
    """The lost disk followed this node in its seventh incarnation. Neither its stamp nor its link may outrank those of the new disk."""
    node = SingleNode(members=Configuration(tuple(Member(f"n{number}", number, "disk") for number in (1, 2, 3))))
    node.votes("n3", stamp=(7 << COUNTER_BITS) | 9)
    node.core.state.last_links["n3"] = (7 << COUNTER_BITS) | 1
    replaced = Configuration((Member("n1", 1, "disk"), Member("n2", 2, "disk"), Member("n3", 4, "another")))
    node.core.state.adopt_configurations([Entry(1, 1, 0, Kind.CONFIGURATION, replaced.encode())])
    node.votes("n3", stamp=(1 << COUNTER_BITS) | 1, round=9)
    reported = node.last(Notification)

    assert isinstance(reported, Notification)
    assert (1 << COUNTER_BITS) | 1 == reported.echo
    assert "n3" not in node.core.state.last_links


def test_a_node_seen_before_it_joined_is_accepted_with_its_new_disk() -> None:
    """Seed 200237: n3 spoke to n1 in its fourth incarnation, lost its disk, and was then added, on another one."""
    disks = tuple(Member(f"n{number}", number, "disk") for number in (1, 2))
    node = SingleNode(members=Configuration(disks))
    node.votes("n3", stamp=(4 << COUNTER_BITS) | 130)
    joined = Configuration((*disks, Member("n3", 4, "another")))
    node.core.state.adopt_configurations([Entry(1, 1, 0, Kind.CONFIGURATION, joined.encode())])
    node.votes("n3", stamp=(1 << COUNTER_BITS) | 1, round=9)
    reported = node.last(Notification)

    assert isinstance(reported, Notification)
    assert (1 << COUNTER_BITS) | 1 == reported.echo


def test_a_new_disk_can_follow_although_the_lost_disk_never_sent_a_vote() -> None:
    """Seed 30004680: 1. A transfer makes n3, in its second incarnation, follow n1, which never received a vote from it. 2. n3 loses its
    disk, is removed, and is added with a new one. 3. It follows n1 in its first incarnation, which n1 kept mistaking for a late duplicate.
    """
    node = SingleNode(members=Configuration((Member("n1", 1, "disk"), Member("n2", 2, "disk"), Member("n3", 3, "disk", voter=False))))
    node.lead()
    node.joined("n3", link=(2 << COUNTER_BITS) | 1)
    for index, change in enumerate((RemoveMember("n3"), AddLearner(Member("n3", 4, "another", voter=False))), 1):
        node.core.reconfigure(change, index)
        node.take()
        node.hear("n2", node.frame("n2", 1, Ack, index))
    node.outgoing.clear()
    node.joined("n3", link=(1 << COUNTER_BITS) | 1)

    assert [(1 << COUNTER_BITS) | 1] == [outgoing.link for to, outgoing in node.outgoing if to == "n3" and isinstance(outgoing, LeaderInfo)]


def test_a_peer_that_receives_nothing_is_answered_once_per_tick() -> None:
    """The peer replies to each reply. Without a bound, the exchange never ends and grows with every duplicate that the network makes."""
    node = SingleNode("n4", members=FIVE)
    node.tick()
    before = node.count(Notification)
    for _ in range(10):
        node.votes("n2", state=LEADING, number=0, echo=0)
    within = node.count(Notification) - before
    node.tick()
    before = node.count(Notification)
    node.votes("n2", state=LEADING, number=0, echo=0)

    assert (1, 1) == (within, node.count(Notification) - before)


def test_an_unknown_disk_is_accepted_once_the_lost_disk_has_been_silent_for_a_timeout() -> None:
    """Seed 7010918: n1 came back on a new disk and led; n2, which lagged, followed n1's third incarnation forever."""
    node = SingleNode(members=FIVE)
    node.votes("n5", stamp=(3 << COUNTER_BITS) | 130)
    node.votes("n5", stamp=(1 << COUNTER_BITS) | 1)
    late = node.core.elections.incarnation_of("n5")
    node.tick(OPTIONS.election_ticks + 1)
    node.votes("n5", stamp=(1 << COUNTER_BITS) | 2)

    assert (3, 1) == (late, node.core.elections.incarnation_of("n5"))
