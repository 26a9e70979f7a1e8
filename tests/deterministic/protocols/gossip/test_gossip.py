"""One manually stepped gossip node: memberlist's formulas, the precedence of claims, and refutations."""

from dataclasses import replace
from math import inf
from random import Random

import pytest

from quorate.protocols.gossip import Claim, GossipNode, NameTaken, Packet, PeerChanged, PeerDied, PeerJoined, PeerLeft, Status
from quorate.protocols.gossip.membership import MEMBERS_MAX
from quorate.protocols.gossip.messages import Ack, Look, Ping, PingRequest, Sync
from quorate.protocols.gossip.suspicion import Awareness, PhiAccrual, Suspicion, remaining_ms, suspicion_ms, transmissions_max

A = Claim("a", 11, "a:1", (("zone", "x"),), 3, Status.ALIVE, "a")
SUSPECT, DEAD, LEFT = (replace(A, status=status, by="b") for status in (Status.SUSPECT, Status.DEAD, Status.LEFT))
ALIVE_AGAIN = replace(A, incarnation=4)


def node(*claims: Claim, name: str = "me", seed: int = 1) -> GossipNode:
    made = GossipNode(name, f"{name}:1", rng=Random(seed))
    for claim in claims:
        made.on_claim(claim)
    return made


# --- numbers ---


@pytest.mark.parametrize(
    ("confirmations", "elapsed_s", "expected_s"), [(0, 0, 30), (1, 2, 14), (2, 3, 4.81), (3, 4, -2), (4, 5, -3), (5, 10, -8)]
)
def test_each_confirmation_shortens_a_suspicion(confirmations: int, elapsed_s: int, expected_s: float) -> None:
    assert expected_s * 1000 == remaining_ms(min(confirmations, 3), 3, elapsed_s * 1000, 2_000, 30_000)


@pytest.mark.parametrize(("members", "expected_s"), [(5, 1.0), (10, 1.0), (50, 1.698), (100, 2.0), (500, 2.698), (1000, 3.0)])
def test_a_suspicion_lasts_longer_in_a_larger_cluster(members: int, expected_s: float) -> None:
    assert expected_s == suspicion_ms(3, members, 1_000) / 3_000


@pytest.mark.parametrize(("members", "expected"), [(0, 0), (1, 3), (99, 6)])
def test_updates_are_retransmitted_more_often_in_a_larger_cluster(members: int, expected: int) -> None:
    assert expected == transmissions_max(3, members)


def test_awareness_stays_within_its_bounds() -> None:
    awareness, scores = Awareness(), []
    for change in (0, -1, -10, 1, -1, 10, *[-1] * 8):
        awareness.change(change)
        scores.append(awareness.score)

    assert [0, 0, 0, 1, 0, 7, 6, 5, 4, 3, 2, 1, 0, 0] == scores
    assert 500 == awareness.stretch(500)


def test_repeated_confirmations_from_one_member_count_once() -> None:
    suspicion = Suspicion(0, "b", wanted=2, min_ms=1_000, max_ms=10_000)

    assert [False, True, False, True, False] == [suspicion.confirm(by) for by in "bccde"]
    assert (False, True) == (suspicion.is_over(999), suspicion.is_over(1_000))


def test_only_new_heartbeats_show_that_a_member_is_alive() -> None:
    detector = PhiAccrual(0, 1_000)
    for number in range(1, 20):
        assert detector.record_heartbeat(1_000 * number, number)
    phis = [detector.phi(19_000 + late_ms) for late_ms in (0, 1_000, 2_000, 3_000, 60_000)]

    assert not detector.record_heartbeat(30_000, 19)
    assert phis == sorted(phis)
    assert (True, 0.3, True, inf) == (phis[0] < 0.01, round(phis[1], 1), phis[2] < 8 < phis[3], phis[4])
    assert detector.record_heartbeat(60_000, 21)
    assert detector.phi(60_000) < 1


# --- claims ---


def test_the_greater_of_two_claims_wins_in_any_order() -> None:
    claims = [A, SUSPECT, DEAD, LEFT, ALIVE_AGAIN]
    rng = Random(7)

    assert sorted(claims, key=lambda claim: claim.order) == claims
    for _ in range(50):
        heard = [claims[0], *rng.choices(claims, k=8), claims[-1]]
        made = node(*heard)
        assert ALIVE_AGAIN == made.members["a"], heard


def test_applications_are_notified_only_of_changes() -> None:
    moved = replace(ALIVE_AGAIN, address="a:2", incarnation=5)
    made = node(A, A, SUSPECT, SUSPECT, ALIVE_AGAIN, moved, replace(moved, status=Status.DEAD), replace(moved, incarnation=6))
    made.on_claim(replace(moved, incarnation=6, status=Status.LEFT))

    expected = [PeerJoined(A.peer), PeerChanged(moved.peer), PeerDied(moved.peer), PeerJoined(moved.peer), PeerLeft(moved.peer)]
    assert expected == made.take().events


def test_the_death_of_an_unknown_node_is_not_reported() -> None:
    made = node(DEAD, LEFT)

    assert ({}, []) == (made.members, made.take().events)


def test_a_suspected_node_refutes_with_a_higher_incarnation_and_lowers_its_local_health() -> None:
    made = node(name="a")
    made.on_claim(replace(made.claim, status=Status.SUSPECT, incarnation=7, by="b"))

    assert (8, Status.ALIVE, 1) == (made.claim.incarnation, made.claim.status, made.awareness.score)


def test_a_restarted_node_learns_its_former_incarnation_and_continues_from_it() -> None:
    former, other = node(name="a", seed=1), node(name="b")
    former.on_claim(replace(former.claim, status=Status.SUSPECT, incarnation=7))
    other.on_claim(former.claim)
    restarted = GossipNode("a", "a:1", rng=Random(2), join=["b:1"])
    restarted.tick(0)
    [question] = restarted.take().sends
    other.receive("a:1", question.packet, is_stream=True)
    [answer, *_] = other.take().sends
    restarted.receive("b:1", answer.packet, is_stream=True)

    assert 9 == restarted.claim.incarnation
    assert [PeerJoined(other.claim.peer)] == restarted.take().events


def test_two_nodes_with_one_name_are_both_notified_and_one_yields() -> None:
    first, second = node(name="a", seed=1), node(name="a", seed=2)
    reported = [0, 0]
    for _ in range(10):
        second.on_claim(first.claim)
        first.on_claim(second.claim)
        for place, each in enumerate((first, second)):
            reported[place] += sum(isinstance(event, NameTaken) for event in each.take().events)

    assert [1, 1] == reported
    assert first.claim.incarnation < 10, "they have stopped outbidding each other"
    assert max(first.claim, second.claim, key=lambda claim: claim.order).boot == max(first.claim.boot, second.claim.boot)

    survivor, winner = sorted((first, second), key=lambda each: each.claim.order)
    winner.leave()
    survivor.on_claim(winner.claim)
    assert survivor.claim.order > winner.claim.order, "the name is free again"


def test_a_sync_that_calls_a_member_dead_only_raises_a_suspicion() -> None:
    """The sender may have been cut off from it."""
    made = node(A)
    made.receive("b:1", Packet((Sync(True, (DEAD,), (), b""),)), is_stream=True)

    assert Status.SUSPECT == made.members["a"].status


def test_new_members_evict_members_that_are_down() -> None:
    made = node()
    for number in range(MEMBERS_MAX):
        made.on_claim(replace(A, name=f"a{number}"))
    made.on_claim(A)
    assert "a" not in made.members
    for number in (7, 5):
        made.on_claim(replace(DEAD, name=f"a{number}"))
    made.on_claim(A)

    assert (True, False, True) == ("a" in made.members, "a7" in made.members, "a5" in made.members)
    assert (MEMBERS_MAX, MEMBERS_MAX) == (len(made.members), made.live_count)


# --- probes ---


def test_a_member_that_is_forgotten_while_it_is_probed_may_still_answer() -> None:
    made = node(*(replace(A, name=f"a{number}") for number in range(MEMBERS_MAX)))
    for now_ms in range(0, 2_000, 100):
        made.tick(now_ms)
    pings = [message for send in made.take().sends for message in send.packet.messages if isinstance(message, Ping) and not send.is_stream]
    made.on_claim(replace(made.members[pings[-1].name], status=Status.LEFT))
    made.on_claim(replace(A, name="new"))
    assert pings[-1].name not in made.members

    made.receive("a:1", Packet((Ack(pings[-1].number, root=0),)))

    assert "new" in made.members


def test_an_unresponsive_member_is_probed_indirectly_then_suspected_then_declared_dead() -> None:
    helper = Claim("b", 12, "b:1", (), 1, Status.ALIVE, "b")
    made = node(A, helper)
    asked = set()
    for now_ms in range(0, 20_000, 100):
        made.tick(now_ms)
        for send in made.take().sends:
            for message in send.packet.messages:
                match message:
                    case Ping(number, "b", root):
                        made.receive("b:1", Packet((Ack(number, root),)))
                    case Ping(_, "a", _):
                        asked.add("stream" if send.is_stream else "datagram")
                    case PingRequest(_, "a", "a:1"):
                        asked.add(send.to)

    assert {"datagram", "stream", "b:1"} == asked
    assert (Status.DEAD, Status.ALIVE) == (made.members["a"].status, made.members["b"].status)


@pytest.mark.full
def test_indirect_probes_of_an_unreachable_member_do_not_displace_other_probes() -> None:
    """Each second two others ask for a ping to `a`, which it does not answer."""
    made = node(A, *(Claim(name, 12, f"{name}:1", (), 1, Status.ALIVE, name) for name in "bcdef"))
    asked = set()
    for now_ms in range(0, 600_000, 100):
        if now_ms % 500 == 0:
            made.receive("b:1", Packet((PingRequest(now_ms, "a", "a:1"),)))
        made.tick(now_ms)
        for send in made.take().sends:
            for message in send.packet.messages:
                if isinstance(message, Ping) and message.name != "a":
                    made.receive(send.to, Packet((Ack(message.number, message.root),)))
                    asked.add(message.name)
        made.on_claim(replace(made.members["a"], status=Status.ALIVE, incarnation=made.members["a"].incarnation + 1))

    assert set("bcdef") == asked


def test_a_resumed_node_reads_pending_replies_before_suspecting_members() -> None:
    made = node(A)
    now_ms, pings = 0, []
    while not pings:
        now_ms += 100
        made.tick(now_ms)
        pings = [message for send in made.take().sends for message in send.packet.messages if isinstance(message, Ping)]
    made.tick(now_ms + 60_000)

    assert Status.ALIVE == made.members["a"].status


def test_long_replies_are_sent_only_over_streams() -> None:
    """The source of a datagram may be forged: a short request must not cause a large reply to a third party."""
    made = node(A)
    for question in (Look(), Sync(False, (), (), b"")):
        made.receive("a:1", Packet((question,)))
        assert [] == made.take().sends
        made.receive("a:1", Packet((question,)), is_stream=True)
        assert [True] == [send.is_stream for send in made.take().sends]


def test_a_ping_for_another_node_is_not_answered() -> None:
    made = node(A)
    made.receive("a:1", Packet((Ping(1, "former", 0),)))

    assert [] == made.take().sends


def test_a_node_that_has_left_does_not_refute() -> None:
    made = node(A, name="me")
    made.leave()
    gone = made.claim
    made.on_claim(replace(gone, incarnation=gone.incarnation + 1, status=Status.SUSPECT))

    assert (gone, Status.LEFT) == (made.claim, gone.status)
    assert gone in [message for send in made.take().sends for message in send.packet.messages]
