"""A KRaft follower: fetching, appending and truncating. KIP-595, KIP-630."""

from dataclasses import replace

import pytest

from quorate.protocols.core import InvalidMessage, Snapshot
from quorate.protocols.kraft.messages import (
    BeginQuorumEpoch,
    Diverging,
    EndQuorumEpoch,
    Fenced,
    Fetch,
    Fetched,
    FetchSnapshot,
    SnapshotId,
)
from quorate.protocols.shared.log import pack
from quorate.protocols.shared.voting.ballots import Vote
from quorate.protocols.shared.voting.state import Candidate
from tests.deterministic.protocols.kraft.kraft_node import AMPLE, OPTIONS, THREE, SingleNode, history
from tests.deterministic.protocols.rule_ablations import fails_without


def answer(asked: Fetch, *epochs: int, high_watermark: int = 0, round: int = 1) -> Fetched:
    """Builds a response with records of these epochs, starting at the requested offset."""
    entries = [replace(entry, index=asked.offset + entry.index) for entry in history(*epochs)]
    return Fetched(asked.epoch, asked.id, asked.offset, asked.last_epoch, high_watermark, round, pack(entries))


@fails_without("acknowledged")
def test_a_fetch_asks_from_the_logs_end_and_acknowledges_what_is_durable() -> None:
    node = SingleNode(epoch=1, entries=history(1, 1))
    asked = node.follow()
    node.hear("n2", answer(asked, 1, 1), sync=False)
    first = node.last(Fetch)
    node.take()

    assert (4, 2) == (first.offset, first.durable)
    assert replace(first, durable=4, room=AMPLE) == node.last(Fetch)


def test_nothing_is_fetched_under_an_epoch_that_is_not_durable() -> None:
    node = SingleNode()

    assert [] == node.hear("n2", BeginQuorumEpoch(1), sync=False)
    assert [Fetch] == [type(message) for _, message in node.take()]


@fails_without("continues")
def test_a_duplicate_response_is_applied_once() -> None:
    node = SingleNode(epoch=1)
    asked = node.follow()
    node.hear("n2", answer(asked, 1))
    node.hear("n2", answer(asked, 1))

    assert 1 == node.core.state.log.last


def test_a_late_response_to_an_earlier_fetch_triggers_the_next_fetch_at_once() -> None:
    """Steps: 1. A fetch has no answer for long, and is repeated. 2. The first is answered. 3. The second is."""
    node = SingleNode(epoch=1)
    asked = node.follow()
    node.tick(OPTIONS.fetch_retry_ticks)
    repeated = node.last(Fetch)
    node.hear("n2", answer(asked, 1))
    next_ = node.last(Fetch)
    node.hear("n2", answer(repeated, 1))

    assert (0, 1) == (repeated.offset, next_.offset)
    assert asked.id < repeated.id < next_.id
    assert next_ == node.last(Fetch), "an answer that brings nothing new asks for nothing more"


@fails_without("meets")
def test_records_are_rejected_if_the_preceding_entry_differs_from_the_leaders() -> None:
    """1. An earlier incarnation fetched after (2, 1). 2. The current log ends with (2, 2). 3. The response arrives late."""
    node = SingleNode(epoch=3, entries=history(1, 2))
    node.follow(epoch=3)
    node.hear("n2", Fetched(3, 1, 2, 1, 3, 1, pack(history(1, 1, 3)[2:])))

    assert 2 == node.core.state.log.last
    assert [] == node.committed


@pytest.mark.parametrize("records", [b"short", pack(history(1, 1)[1:])], ids=["cut", "with a gap"])
def test_invalid_records_are_refused_and_not_appended(records: bytes) -> None:
    node = SingleNode(epoch=1)
    asked = node.follow()
    with pytest.raises(InvalidMessage):
        node.hear("n2", replace(answer(asked), records=records))

    assert 0 == node.core.state.log.last


def test_the_high_watermark_is_accepted_only_as_far_as_the_log_matches_the_leaders() -> None:
    node = SingleNode(epoch=1)
    asked = node.follow()
    node.hear("n2", answer(asked, 1, 1, high_watermark=9))

    assert [1, 2] == node.committed


def test_divergence_truncates_to_the_last_possible_common_offset() -> None:
    node = SingleNode(epoch=4, entries=history(1, 1, 2, 2, 3, 3))
    asked = node.follow(epoch=4)
    node.hear("n2", Diverging(4, asked.id, 6, 3, 2, 3, 1))
    again = node.last(Fetch)

    assert [3] == node.truncated
    assert (3, 2) == (again.offset, again.last_epoch)


@fails_without("truncation_point")
def test_a_diverging_epoch_that_ends_earlier_locally_is_truncated_to_its_local_end() -> None:
    node = SingleNode(epoch=4, entries=history(1, 1, 3, 3))
    asked = node.follow(epoch=4)
    node.hear("n2", Diverging(4, asked.id, 4, 3, 2, 4, 1))

    assert [2] == node.truncated


@fails_without("concerns")
def test_a_late_divergence_truncates_nothing() -> None:
    node = SingleNode(epoch=4, entries=history(1, 1, 3))
    asked = node.follow(epoch=4)
    diverging = Diverging(4, asked.id, 3, 3, 1, 2, 1)
    node.hear("n2", diverging)
    node.hear("n2", answer(node.last(Fetch), 4, 4))
    node.hear("n2", diverging)

    assert [2] == node.truncated
    assert 4 == node.core.state.log.last


def test_committed_records_are_never_truncated() -> None:
    node = SingleNode(epoch=1)
    node.hear("n2", answer(node.follow(), 1, 1, high_watermark=2))
    asked = node.last(Fetch)
    node.hear("n2", Diverging(1, asked.id, 2, 1, 0, 0, 1))

    assert [] == node.truncated
    assert "divergence_refused" in [note.kind for note in node.notes]


def test_a_fetch_that_is_not_answered_is_resent_after_fetch_retry_ticks() -> None:
    node = SingleNode(epoch=1)
    asked = node.follow()
    quiet = node.tick(OPTIONS.fetch_retry_ticks - 1)
    node.tick()

    assert [] == quiet
    assert asked.id < node.last(Fetch).id


def test_a_fetch_of_a_later_incarnation_has_a_higher_id() -> None:
    assert SingleNode(epoch=1).follow().id < SingleNode(epoch=1, incarnation=2).follow().id


def test_a_request_to_fetch_replaces_a_pending_fetch() -> None:
    node = SingleNode(epoch=1)

    assert node.follow().id < node.follow().id


def test_a_follower_whose_disk_stalls_fetches_no_more_than_its_window() -> None:
    node = SingleNode(epoch=1, options=replace(OPTIONS, window_bytes=40))
    asked = node.follow()
    node.hear("n2", answer(asked, 1, 1), sync=False)
    stalled = node.last(Fetch)
    node.take()

    assert 0 == stalled.room
    assert (stalled.id, 40) == (node.last(Fetch).id, node.last(Fetch).room)


def test_an_offered_snapshot_is_requested_unless_it_is_stale() -> None:
    node = SingleNode(epoch=1)
    asked = node.follow()
    outgoing = node.hear("n2", SnapshotId(1, asked.id, "s", 5, 1))
    node.core.received("n2", Snapshot("s", 5, 1, THREE))
    node.take()
    installed = node.last(Fetch)
    late = node.hear("n2", SnapshotId(1, asked.id, "s", 5, 1))

    assert ("n2", FetchSnapshot(1, "s")) in outgoing
    assert (5, 1, 5) == (installed.offset, installed.last_epoch, installed.durable)
    assert not [message for _, message in late if isinstance(message, FetchSnapshot)]


def test_the_preferred_successor_asks_for_votes_at_once_and_the_others_soon() -> None:
    preferred, other = SingleNode(epoch=1), SingleNode(epoch=1)
    for node in (preferred, other):
        node.follow()
    preferred.hear("n2", EndQuorumEpoch(1, ("n1", "n3")))
    other.hear("n2", EndQuorumEpoch(1, ("n3", "n1")))

    assert isinstance(preferred.core.state.role, Candidate)
    assert all(message.hand_over for _, message in preferred.outgoing if isinstance(message, Vote))
    assert other.core.leader is None
    assert other.core.elections.timeout < OPTIONS.election_ticks


def test_only_its_leader_can_dismiss_or_fence_a_follower() -> None:
    node = SingleNode(epoch=1)
    node.follow()
    node.hear("n3", EndQuorumEpoch(1, ("n1",)))
    node.hear("n3", Fenced(1))

    assert "n2" == node.core.leader


def test_a_former_leader_fences_followers_that_still_fetch() -> None:
    follower, restarted = SingleNode(epoch=1), SingleNode(epoch=1)
    asked = follower.follow()
    outgoing = restarted.hear("n3", asked)
    follower.hear("n2", Fenced(1))

    assert [("n3", Fenced(1))] == outgoing
    assert follower.core.leader is None


def test_a_leader_of_an_older_epoch_learns_the_current_epoch() -> None:
    node = SingleNode(epoch=5)

    assert [("n2", Fenced(5))] == node.hear("n2", BeginQuorumEpoch(4))
