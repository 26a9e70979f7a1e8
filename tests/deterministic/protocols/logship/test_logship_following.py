"""Log shipping: which snapshots a replica accepts, and how the primary treats a replica that has lost its log."""

from random import Random

import pytest

from quorate.protocols.core import NO_ORIGIN, Configuration, Entry, ForcePrimary, Kind, Member, Reason, Snapshot, origin
from quorate.protocols.logship import Logship, LogshipOptions, logship
from quorate.protocols.logship.messages import Heartbeat, HeartbeatReply, Mismatch, Ship, Shipped, Tenure
from quorate.protocols.shared.log import pack
from tests.contracts.bench import Bench

MEMBERS = Configuration(tuple(Member(f"n{number}", number) for number in (1, 2, 3)))


def replica() -> Logship:
    """n2, which n1 has shipped three entries in its first generation, and a fourth in its second."""
    core = Logship("n2", MEMBERS, LogshipOptions(), Random(0), 1, None, None, [])
    first = [Entry(index, 1001, NO_ORIGIN, Kind.NOOP, b"") for index in (1, 2, 3)]
    core.receive("n1", Ship(1001, 0, 0, 3, 1, pack(first)))
    core.receive("n1", Ship(3001, 3, 1001, 4, 1, pack([Entry(4, 3001, NO_ORIGIN, Kind.NOOP, b"")])))
    core.take()
    return core


def test_a_snapshot_from_an_earlier_generation_of_the_same_primary_is_refused() -> None:
    """Seed 20349: 1. n1 streams a snapshot, and is replaced. 2. It is primary again, and ships. 3. It arrives, from the primary."""
    core = replica()
    core.received("n1", Snapshot("late", 9, 1001, MEMBERS))

    assert core.take() is None
    assert (4, 4) == (core.status.last, core.status.commit)


def test_a_snapshot_from_the_current_generation_is_accepted() -> None:
    core = replica()
    snapshot = Snapshot("new", 9, 3001, MEMBERS)
    core.received("n1", snapshot)
    effects = core.take()

    assert effects is not None
    assert snapshot == effects.snapshot
    assert not effects.rollback


@pytest.mark.parametrize("node", ["n1", "n3"], ids=["former primary", "replica"])
def test_a_restarted_node_reports_the_writes_that_it_discards_although_it_has_forgotten_their_commit(node: str) -> None:
    entries = [Entry(index, 1001, NO_ORIGIN, Kind.NOOP, b"") for index in (1, 2, 3)]
    core = Logship(node, MEMBERS, LogshipOptions(), Random(0), 2, Tenure(1001, "n1", ""), None, entries)
    core.receive("n2", Ship(2002, 1, 1001, 2, 1, pack([Entry(2, 2002, NO_ORIGIN, Kind.NOOP, b"")])))
    effects = core.take()

    assert effects is not None
    assert [(1, 3)] == [(note.fields["index"], note.fields["last"]) for note in effects.notes if note.kind == "errant_truncated"]
    assert not effects.rollback


def test_a_replica_that_lost_its_log_receives_acknowledged_entries_again() -> None:
    bench = Bench(logship, LogshipOptions(heartbeat_ticks=2, silence_ticks=20), 3)
    primary = bench.elect()
    for number in range(3):
        bench.propose(primary, b"%d" % number)
    primary.running.receive("n3", Shipped(1001, 3, 1))
    primary.running.receive("n3", Mismatch(1001, 3, 0, 1, 2))
    effects = primary.running.take()

    assert effects is not None
    assert [("n3", 0)] == [(send.to, send.message.previous_index) for send in effects.sends_after_sync if isinstance(send.message, Ship)]


def test_a_stale_report_of_an_empty_log_does_not_reset_a_replicas_progress() -> None:
    """Seed 50000732: the answer to a first probe came after the acknowledgement of what followed it."""
    bench = Bench(logship, LogshipOptions(heartbeat_ticks=2, silence_ticks=20), 3)
    primary = bench.elect()
    for number in range(3):
        bench.propose(primary, b"%d" % number)
    primary.running.receive("n3", Shipped(1001, 3, 1))
    primary.running.receive("n3", Mismatch(1001, 3, 0, 1, 1))

    assert primary.running.take() is None


def test_the_reply_to_a_heartbeat_from_before_the_primarys_restart_is_ignored() -> None:
    """Seed 1798277609472: its old log position and high round made the replica look as if it had lost its log."""
    bench = Bench(logship, LogshipOptions(heartbeat_ticks=2, silence_ticks=20), 3)
    primary = bench.elect()
    for number in range(3):
        bench.propose(primary, b"%d" % number)
    primary.running.tick()
    primary.running.tick()
    primary.running.take()
    primary.running.receive("n3", HeartbeatReply(1001, 223, 1))

    assert primary.running.take() is None


def test_a_replica_that_lost_its_log_is_not_promoted() -> None:
    """As primary, it would make all other nodes discard their data."""
    core = Logship("n2", MEMBERS, LogshipOptions(), Random(0), 1, None, None, [])
    core.receive("n1", Ship(1001, 5, 1001, 0, 1, b""))
    token = origin(2, 1, 1)
    core.reconfigure(ForcePrimary("n2"), token)
    effects = core.take()

    assert effects is not None
    assert [(token, Reason.BAD_CHANGE)] == [(refused.token, refused.reason) for refused in effects.refused]
    assert "has an empty log" in effects.refused[0].detail


def test_the_configuration_of_a_promoted_node_is_newer_than_that_of_every_history_that_it_replaces() -> None:
    """Seed 1798277777334: the disk of n2 is replaced in generation 1001. Across a partition, generation 2003 makes another change and still
    lists the old disk. Unless n2 presents a newer configuration after its promotion, the nodes of generation 2003 refuse its connections.
    """
    core = Logship("n2", MEMBERS, LogshipOptions(), Random(0), 1, None, None, [])
    core.receive("n1", Ship(1001, 0, 0, 1, 1, pack([Entry(1, 1001, NO_ORIGIN, Kind.CONFIGURATION, MEMBERS.encode())])))
    core.receive("n3", Heartbeat(2003, 0, 1))
    core.reconfigure(ForcePrimary("n2"), origin(2, 1, 1))
    core.synced(core.take().serial)

    assert ("leader", MEMBERS.members, (3002, 2)) == (core.status.role, core.configuration.members, core.configuration.place)
