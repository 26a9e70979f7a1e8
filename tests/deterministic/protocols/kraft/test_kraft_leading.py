"""A KRaft leader: commits, fetch responses, read confirmation and resignation. KIP-595, KIP-630."""

from dataclasses import replace

import pytest

from quorate.protocols.core import AddLearner, Kind, Member, RemoveMember, Snapshot, origin
from quorate.protocols.kraft import KRaftOptions, kraft
from quorate.protocols.kraft.messages import BeginQuorumEpoch, Diverging, EndQuorumEpoch, Fenced, Fetched, FetchSnapshot, SnapshotId
from quorate.protocols.shared.log import unpack
from quorate.protocols.shared.voting.ballots import VoteReply
from tests.deterministic.protocols.kraft.kraft_node import OPTIONS, THREE, SingleNode, fetch, history
from tests.deterministic.protocols.rule_ablations import fails_without

TOKEN = origin(1, 1, 1)


def settled() -> SingleNode:
    """A leader whose no-op, at 1 in epoch 1, is committed; both followers' fetches are parked."""
    node = SingleNode().lead()
    for name in ("n2", "n3"):
        node.hear(name, fetch(node, 1, 0, 0))
        node.hear(name, fetch(node, 2, 1, 1, round=1))
        node.hear(name, fetch(node, 3, 1, 1, high_watermark=1, round=1))
    node.outgoing.clear()
    return node


def test_a_leader_announces_its_epoch_until_every_follower_fetches() -> None:
    node = SingleNode().lead()
    reported = [to for to, message in node.outgoing if isinstance(message, BeginQuorumEpoch)]
    node.hear("n2", fetch(node, 1, 0, 0))
    later = node.tick(OPTIONS.heartbeat_ticks)

    assert ["n2", "n3"] == sorted(reported)
    assert ["n3"] == [to for to, message in later if isinstance(message, BeginQuorumEpoch)]


def test_continuous_reads_do_not_delay_the_epoch_announcement() -> None:
    node = settled()
    node.core.unreachable("n3")
    for turn in range(3 * OPTIONS.heartbeat_ticks):
        node.core.read(turn)
        node.tick()
        node.hear("n2", fetch(node, 4 + turn, 1, 1, high_watermark=1, round=node.last(Fetched).round))

    assert 3 == sum(to == "n3" and isinstance(message, BeginQuorumEpoch) for to, message in node.outgoing)


def test_a_fetch_without_new_records_is_parked_until_there_are_records() -> None:
    node = settled()
    quiet = node.tick()
    node.core.propose(b"a", TOKEN)
    outgoing = node.take()

    assert [] == quiet
    assert {"n2", "n3"} == {to for to, _ in outgoing}
    assert [b"a"] == [entry.data for entry in unpack(node.last(Fetched).records)]


def test_a_parked_fetch_is_answered_when_the_high_watermark_moved() -> None:
    node = settled()
    node.core.propose(b"a", TOKEN)
    node.take()
    node.hear("n2", fetch(node, 4, 2, 1, 1, high_watermark=1, round=1))
    outgoing = node.hear("n3", fetch(node, 4, 2, 1, 2, high_watermark=1, round=1))

    assert [2, 2] == [message.high_watermark for _, message in outgoing if isinstance(message, Fetched)]


def test_a_parked_fetch_is_answered_with_the_next_round() -> None:
    node = settled()
    outgoing = node.tick(OPTIONS.heartbeat_ticks)

    assert [("n2", 2), ("n3", 2)] == sorted((to, message.round) for to, message in outgoing if isinstance(message, Fetched))


def test_a_fetch_acknowledges_its_durable_offset_not_its_fetch_offset() -> None:
    node = settled()
    node.core.propose(b"a", TOKEN)
    node.take(sync=False)
    node.hear("n2", fetch(node, 4, 2, 1, 1), sync=False)
    node.hear("n3", fetch(node, 4, 2, 1, 1), sync=False)
    before = list(node.committed)
    node.hear("n2", fetch(node, 4, 2, 1, 2), sync=False)
    one = list(node.committed)
    node.take()

    assert [1] == before == one
    assert [1, 2] == node.committed


def test_a_duplicate_of_an_answered_fetch_is_ignored() -> None:
    node = settled()
    node.core.propose(b"a", TOKEN)
    node.take()

    assert [] == [message for to, message in node.hear("n2", fetch(node, 3, 1, 1, high_watermark=1, round=1)) if to == "n2"]


def test_an_older_fetch_does_not_replace_a_newer_one() -> None:
    node = settled()
    node.hear("n2", fetch(node, 2, 0, 0))
    node.core.propose(b"a", TOKEN)
    node.take()

    assert {1} == {message.offset for _, message in node.outgoing if isinstance(message, Fetched)}


@fails_without("counts_offset")
def test_a_diverging_offset_is_not_counted_and_gets_the_divergence_point() -> None:
    node = SingleNode(epoch=3, entries=history(1, 1, 3)).lead()
    outgoing = node.hear("n2", fetch(node, 1, 4, 2, 4))

    assert [] == node.committed
    assert [(1, 2)] == [(message.diverging_epoch, message.end_offset) for _, message in outgoing if isinstance(message, Diverging)]


def test_a_follower_whose_log_is_longer_gets_the_leaders_end_offset() -> None:
    node = SingleNode(epoch=1, entries=history(1)).lead()
    outgoing = node.hear("n2", fetch(node, 1, 7, 1))

    assert [(1, 1)] == [(message.diverging_epoch, message.end_offset) for _, message in outgoing if isinstance(message, Diverging)]


def test_nothing_commits_before_the_start_of_the_leaders_own_epoch() -> None:
    node = SingleNode(epoch=2, entries=history(1, 2)).lead()
    node.hear("n2", fetch(node, 1, 2, 2))
    before = list(node.committed)
    node.hear("n2", fetch(node, 2, 3, 3))

    assert [] == before
    assert [1, 2, 3] == node.committed
    assert Kind.NOOP == node.core.state.log.get(3).kind


def test_a_fetch_below_the_log_start_gets_the_snapshot_id_once_per_round() -> None:
    node = settled()
    node.core.compact(Snapshot("s", 1, 1, THREE))
    node.take()
    outgoing = node.hear("n2", fetch(node, 4, 0, 0, round=1))
    again = node.hear("n2", fetch(node, 5, 0, 0, round=1))
    later = node.tick(OPTIONS.heartbeat_ticks)

    assert [SnapshotId(1, 4, "s", 1, 1)] == [message for _, message in outgoing]
    assert [] == again
    assert [SnapshotId(1, 5, "s", 1, 2)] == [message for to, message in later if to == "n2"]


def test_snapshots_are_transferred_on_request_one_at_a_time_and_retried_after_a_failure() -> None:
    node = settled()
    snapshot = Snapshot("s", 1, 1, THREE)
    node.core.compact(snapshot)
    for _ in range(2):
        node.hear("n2", FetchSnapshot(1, "s"))
    once = len(node.transfers)
    node.core.transferred("n2", snapshot, False)
    node.hear("n2", FetchSnapshot(1, "s"))
    at_once = len(node.transfers)
    node.core.state.timer += OPTIONS.transfer_retry_ticks
    node.hear("n2", FetchSnapshot(1, "s"))

    assert (1, 1, 2) == (once, at_once, len(node.transfers))


def test_a_read_is_confirmed_by_fetches_that_know_of_a_round_begun_after_it() -> None:
    """A fetch that was sent before the read came may arrive after it, and proves nothing."""
    node = settled()
    node.core.read(7)
    node.take()
    node.hear("n2", fetch(node, 4, 1, 1, high_watermark=1, round=1))
    before = list(node.reads)
    node.hear("n2", fetch(node, 5, 1, 1, high_watermark=1, round=2))

    assert [] == before
    assert [7] == node.reads


def test_a_leader_without_a_fetching_majority_resigns_and_names_the_most_current_follower() -> None:
    node = settled()
    node.core.propose(b"a", TOKEN)
    node.take()
    node.hear("n3", fetch(node, 4, 2, 1))
    outgoing = node.tick(OPTIONS.election_ticks)

    assert node.core.leader is None
    assert [EndQuorumEpoch(1, ("n3", "n2"))] * 2 == [message for _, message in outgoing if isinstance(message, EndQuorumEpoch)]


def test_a_leadership_transfer_waits_for_the_target_to_catch_up_and_drops_the_lease() -> None:
    node = settled()
    for name in ("n2", "n3"):
        node.hear(name, fetch(node, 4, 1, 1, high_watermark=1, round=1))
    node.core.propose(b"a", TOKEN)
    node.take()
    node.core.transfer("n2", 8)
    before = node.take()
    node.hear("n2", fetch(node, 5, 2, 1))

    assert [] == [message for _, message in before if isinstance(message, EndQuorumEpoch)]
    assert EndQuorumEpoch(1, ("n2",)) == node.last(EndQuorumEpoch)
    me = node.core.state.serving
    assert me is not None
    assert me.lease_forfeited
    assert not node.core.leading.has_lease(me)


def test_the_fetches_of_an_observer_commit_nothing() -> None:
    node = settled()
    node.core.reconfigure(AddLearner(Member("n4", 4)), 9)
    node.take()
    node.hear("n4", fetch(node, 1, 2, 1))
    before = list(node.committed)
    node.hear("n2", fetch(node, 4, 2, 1))

    assert [1] == before
    assert [1, 2] == node.committed


def test_a_removed_member_learns_only_of_its_removal() -> None:
    node = settled()
    node.core.reconfigure(RemoveMember("n3"), 9)
    node.take()
    node.hear("n2", fetch(node, 4, 2, 1))
    reported = node.hear("n3", fetch(node, 4, 2, 1, high_watermark=1))
    more = node.hear("n3", fetch(node, 5, 2, 1, high_watermark=2))

    assert [("n3", 2, b"")] == [(to, message.high_watermark, message.records) for to, message in reported if isinstance(message, Fetched)]
    assert [] == more


def test_a_fetch_of_an_older_epoch_is_fenced_and_a_newer_one_deposes_the_leader() -> None:
    node = settled()
    older = node.hear("n2", replace(fetch(node, 4, 1, 1), epoch=0))
    node.hear("n2", replace(fetch(node, 4, 1, 1), epoch=9))

    assert [("n2", Fenced(1))] == older
    assert (9, None) == (node.core.state.term, node.core.leader)


def test_a_late_vote_for_a_leader_changes_nothing() -> None:
    node = settled()

    assert [] == node.hear("n3", VoteReply(1, True))


def test_contradictory_options_are_refused() -> None:
    with pytest.raises(ValueError, match=r"fetch_retry_ticks \(10\) must be greater than heartbeat_ticks \(10\)"):
        KRaftOptions(fetch_retry_ticks=10)
    with pytest.raises(ValueError, match="window_bytes must be at least 1, got 0"):
        KRaftOptions(window_bytes=0)
    with pytest.raises(TypeError, match="options must be KRaftOptions, got int"):
        kraft("n1", THREE, 1, SingleNode().core.state.rng, 1, None, None, [])
