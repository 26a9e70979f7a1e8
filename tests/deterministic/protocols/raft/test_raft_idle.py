"""An idle group answers routine heartbeats without a batch of effects, and can send them less often."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace

import pytest

from quorate.protocols.core import Message, Snapshot
from quorate.protocols.raft import Raft, RaftOptions
from quorate.protocols.raft.messages import Heartbeat, HeartbeatReply
from quorate.protocols.shared.leadership import LEASE_KEPT_ELECTIONS
from tests.deterministic.protocols.raft.raft_cluster import Cluster

OPTIONS = RaftOptions(election_ticks=30, heartbeat_ticks=2, lease_ticks=3, idle_heartbeat_ticks=10, margin_entries=0)


def idle_cluster() -> Cluster:
    cluster = Cluster("n1", "n2", "n3", options=OPTIONS)
    cluster.elect("n1")
    cluster.put("n1", b"a")
    cluster.tick(15)
    return cluster


def held_back(cluster: Cluster, kind: type[Message]) -> Message:
    """Advances time until a message of this kind is in flight between n1 and n2, and returns it undelivered."""
    while not cluster.wire:
        for name, core in cluster.cores.items():
            core.tick()
            cluster.take(name)
    if kind is HeartbeatReply:
        cluster.deliver()
        cluster.take("n2")
    return next(message for sender, to, message in cluster.wire if {sender, to} == {"n1", "n2"} and type(message) is kind)


def facts(core: Raft) -> tuple[object, ...]:
    elections, state = core.elections, core.state
    timers = elections.heard, elections.since, elections.timeout, elections.promises.fresh, elections.promises.until
    leader = state.serving
    return core.status, timers, state.role if leader is None else replace(leader, round_counting_due=False)


@pytest.mark.parametrize(("kind", "sender", "to"), [(Heartbeat, "n1", "n2"), (HeartbeatReply, "n2", "n1")])
def test_a_routine_heartbeat_has_the_same_effect_as_a_batch_with_that_message(kind: type[Message], sender: str, to: str) -> None:
    cluster = idle_cluster()
    message, core = held_back(cluster, kind), cluster.cores[to]
    twin, before = deepcopy(core), facts(deepcopy(core))

    replies = core.answer_heartbeat(sender, message)
    twin.receive(sender, message)
    twin.tick(0, 0)
    effects = twin.take()

    assert replies is not None
    assert [send.message for send in (effects.sends if effects else [])] == list(replies)
    assert facts(twin) == facts(core) != before
    assert core.take() is None


def compact(core: Raft) -> None:
    state = core.state
    core.compact(Snapshot("s", state.commit, state.term, state.configuration))


@pytest.mark.parametrize(
    ("sender", "changes", "prepare"),
    [
        ("n3", {}, None),
        ("n1", {"term": 0}, None),
        ("n1", {"term": 9}, None),
        ("n1", {"commit": 9}, None),
        ("n1", {}, lambda core: core.unreachable("n1")),
        ("n1", {}, lambda core: setattr(core.state, "unsaved", True)),
        ("n1", {}, compact),
    ],
    ids=["other sender", "older term", "newer term", "new commit", "lost leader", "term not durable", "memory to free"],
)
def test_a_heartbeat_that_needs_more_than_a_reply_is_not_routine(
    sender: str, changes: dict[str, int], prepare: Callable[[Raft], None] | None
) -> None:
    cluster = idle_cluster()
    message, core = held_back(cluster, Heartbeat), cluster.cores["n2"]
    assert isinstance(message, Heartbeat)
    if prepare is not None:
        prepare(core)
    before = facts(deepcopy(core))

    assert core.answer_heartbeat(sender, replace(message, **changes)) is None
    assert before == facts(core)


@pytest.mark.parametrize(
    ("sender", "changes"), [("n9", {}), ("n2", {"term": 9}), ("n2", {"last": 0})], ids=["stranger", "newer term", "lost log"]
)
def test_a_reply_that_reveals_a_change_is_not_routine(sender: str, changes: dict[str, int]) -> None:
    cluster = idle_cluster()
    message = held_back(cluster, HeartbeatReply)
    assert isinstance(message, HeartbeatReply)

    assert cluster.cores["n1"].answer_heartbeat(sender, replace(message, **changes)) is None


def heartbeats_in(cluster: Cluster, ticks: int) -> int:
    cluster.sent.clear()
    cluster.tick(ticks)
    return sum(to == "n2" and type(message) is Heartbeat for _, to, message in cluster.sent)


def test_an_idle_group_keeps_its_leader_with_fewer_heartbeats() -> None:
    cluster = idle_cluster()
    term = cluster.cores["n1"].status.term

    assert 10 == heartbeats_in(cluster, 100)
    assert ("n1", term) == (cluster.leader(), cluster.cores["n1"].status.term)


def test_a_lease_read_is_served_after_the_lease_expired_and_keeps_the_lease_valid_for_a_while() -> None:
    cluster = idle_cluster()
    held_back(cluster, Heartbeat)
    cluster.tick(5)
    cluster.cores["n1"].read(1, lease=True)
    cluster.take("n1")
    assert [] == cluster.seen["n1"].reads
    cluster.settle()

    assert [1] == [read.token for read in cluster.seen["n1"].reads]
    assert 50 == heartbeats_in(cluster, 100)
    cluster.tick(LEASE_KEPT_ELECTIONS * OPTIONS.election_ticks)
    assert 10 == heartbeats_in(cluster, 100)


def test_a_group_is_not_idle_while_a_responsive_follower_lacks_entries() -> None:
    cluster = idle_cluster()
    cluster.held.add("n3")
    cluster.put("n1", b"b")
    cluster.tick(10)
    assert 10 == heartbeats_in(cluster, 20)

    cluster.isolate("n3")
    cluster.tick(OPTIONS.election_ticks + 2)
    assert 10 == heartbeats_in(cluster, 100)


def test_three_idle_heartbeats_must_fit_in_an_election_timeout() -> None:
    with pytest.raises(ValueError, match="a third of election_ticks"):
        replace(OPTIONS, idle_heartbeat_ticks=11)
