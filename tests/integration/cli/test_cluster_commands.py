"""Leases, members, the leader, snapshots and bench: against a cluster in a thread."""

import json

import pytest

from quorate.cli.cluster import local_cluster
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import ChangeRefused
from quorate.protocols.engines import ENGINES
from tests.support.cli.command import Command, Served
from tests.support.waiting import PATIENCE_S


def test_a_lease_is_granted_listed_renewed_and_revoked(typed: Command) -> None:
    lease = typed("lease", "grant", "30").out.strip()
    typed("put", "k", "v", "--lease", lease)

    assert [lease, "30", "s", "k"] == typed("lease", "list", "--keys").out.splitlines()[1].split()
    assert [{"id": int(lease), "ttl_ms": 30_000, "key_count": 1}] == json.loads(typed("lease", "list", "--json").out)
    assert (0, f"lease {lease} is valid for another 30 s\n", "") == typed("lease", "keep-alive", lease, "--once")
    assert (0, f"lease {lease} revoked, 1 key deleted\n", "") == typed("lease", "revoke", lease)
    assert "no leases\n" == typed("lease", "list").out


def test_a_list_that_omits_leases_does_not_exit_with_0(typed: Command, monkeypatch) -> None:
    monkeypatch.setattr("quorate.cli.keys.leases.LISTED_MAX", 1)
    typed("lease", "grant", "30")
    assert 0 == typed("lease", "list").code
    typed("lease", "grant", "30")

    ran = typed("lease", "list", "--json")

    assert (4, 1) == (ran.code, len(json.loads(ran.out)))


def test_an_expired_lease_exits_with_1(typed: Command) -> None:
    ran = typed("lease", "keep-alive", "77")

    assert 1 == ran.code
    assert "next: `quorate lease list` shows the active leases" in ran.err
    assert 1 == typed("lease", "revoke", "77").code


def test_members_are_listed(typed: Command) -> None:
    lines = typed("member", "list").out.splitlines()

    assert ["n1", "1", "voter", "leads", "0"] == lines[1].split()[:5]
    assert 4 == len(lines)
    assert ["n1", "n2", "n3"] == [member["name"] for member in json.loads(typed("member", "list", "--json").out)]
    assert [True, False, False] == [member["leads"] for member in json.loads(typed("member", "list", "--json").out)]


def test_a_new_node_is_asked_for_its_identity_and_added(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster.member_names.discard("n3"))

    ran = typed("member", "add", "n3", "--client", served.cluster["n3"].address)

    assert (0, "n3 is a member and will vote as soon as it has caught up (see `quorate member list`).\n") == (ran.code, ran.out)
    [(_, change)] = served.cluster["n1"].asked("reconfigure")
    assert isinstance(change, list)
    assert ["add", "n3", served.cluster.free_number, "disk-n3", True] == change[:5]


def test_a_node_with_a_different_name_is_not_added(typed: Command, served: Served) -> None:
    ran = typed("member", "add", "n9", "--client", served.cluster["n3"].address)

    assert 2 == ran.code
    assert "is named 'n3', not 'n9'" in ran.err
    assert [] == served.cluster["n1"].asked("reconfigure")


def test_members_are_promoted_and_removed(typed: Command, served: Served) -> None:
    assert (0, "n2 is now a voter.\n") == typed("member", "promote", "n2")[:2]
    assert 0 == typed("member", "remove", "n2").code

    assert [["promote", "n2"], ["remove", "n2"]] == [change for _, change in served.cluster["n1"].asked("reconfigure")]


def test_a_change_that_is_refused_says_where_to_look(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster["n1"].errors.append(ChangeRefused("n2 has not caught up")))

    ran = typed("member", "promote", "n2")

    assert (5, "error: n2 has not caught up\n  next: `quorate member list` shows the members and their progress\n") == (ran.code, ran.err)


def test_a_wiped_node_is_removed_and_added_with_its_new_disk(typed: Command, served: Served) -> None:
    def identity(connection: ServerConnection, id: int) -> None:
        connection.reply(id, {"node": "n2", "cluster": "c1", "storage": "fresh"})

    served.do(lambda: served.cluster["n2"].handlers.update(identity=identity))

    assert 0 == typed("member", "replace", "n2").code

    changes = [change for _, change in served.cluster["n1"].asked("reconfigure") if isinstance(change, list)]
    assert [["remove", "n2"], ["add", "n2", 4, "fresh", True]] == [change[:5] for change in changes]


def test_a_node_that_still_has_its_disk_is_not_replaced(typed: Command, served: Served) -> None:
    ran = typed("member", "replace", "n2")

    assert (5, True) == (ran.code, "still has its original disk" in ran.err)
    assert [] == served.cluster["n1"].asked("reconfigure")


@pytest.mark.parametrize("knows", [True, False])
def test_a_replacement_that_failed_between_its_two_changes_says_what_to_run(
    typed: Command, served: Served, knows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removal succeeds, and then n2 is refused as a learner. With `knows=False`, there is no leader to report the progress."""
    cluster = served.cluster

    def reconfigure(connection: ServerConnection, id: int, group: str, change: list[object]) -> None:
        if change[0] == "remove":
            cluster.member_names.discard("n2")
            connection.reply(id, None)
            return
        if not knows:
            cluster.lead(None)
            cluster["n1"].handlers["status"] = lambda connection, id: None
        raise ChangeRefused("another change is under way")

    before = json.loads(typed("member", "list", "--json").out)[1]
    served.do(lambda: cluster["n1"].handlers.update(reconfigure=reconfigure))
    served.do(lambda: cluster["n2"].handlers.update(identity=lambda connection, id: connection.reply(id, {"node": "n2", "storage": "new"})))

    monkeypatch.setattr("quorate.cli.cluster.every_group.PROGRESS_CHECK_TIMEOUT_S", PATIENCE_S if knows else 0.1)
    ran = typed("member", "replace", "n2")

    add = f"`quorate member add n2 --client {before['client_address']}`"
    expected = (
        f"uncertain: n2 was removed, but not added again: another change is under way\n  next: {add}\n"
        if knows
        else f"uncertain: n2 may have been removed: another change is under way\n"
        f"  next: if `quorate member list` does not show n2, run {add}\n"
    )
    assert (4, "", expected) == ran


def test_a_replacement_that_did_not_begin_is_an_ordinary_error(typed: Command, served: Served) -> None:
    served.do(
        lambda: served.cluster["n2"].handlers.update(identity=lambda connection, id: connection.reply(id, {"node": "n2", "storage": "new"}))
    )
    served.do(lambda: served.cluster["n1"].errors.append(ChangeRefused("another change is under way")))

    assert (5, "error: another change is under way") == ((ran := typed("member", "replace", "n2")).code, ran.err.splitlines()[0])


def test_a_node_with_an_unknown_address_is_not_added(typed: Command) -> None:
    ran = typed("member", "add", "n9")

    assert (2, "error: the client address of n9 is required: run `quorate member add n9 --client HOST:PORT`\n") == (ran.code, ran.err)


def test_the_leader_is_shown_and_leadership_is_transferred(typed: Command, served: Served) -> None:
    assert (0, f"n1 at {served.cluster['n1'].address}, term 1\n", "") == typed("leader")
    assert (0, "n2 is now the leader, term 2\n", "") == typed("leader", "transfer", "n2")
    assert {"leader": "n2", "address": served.cluster["n2"].address, "term": 2} == json.loads(typed("leader", "--json").out)


def test_a_missing_leader_exits_with_3(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster.lead(None))

    assert 3 == typed("leader", "--timeout", "0.3").code


def test_a_snapshot_is_taken_on_one_node(typed: Command) -> None:
    assert (0, "snapshot s-n2 up to index 0 (term 1), 10 bytes\n", "") == typed("snapshot", "n2")


def test_bench_counts_its_operations(typed: Command) -> None:
    figures = json.loads(typed("bench", "mixed", "--ops", "50", "--in-flight", "4", "--json").out)

    assert (50, 4, {}) == (figures["operations"], figures["in_flight"], figures["errors"])
    text = typed("bench", "get", "--ops", "10").out
    assert text.startswith("10 get in ") and "p99" in text


def test_a_manual_promotion_requires_confirmation(typed: Command, served: Served) -> None:
    ran = typed("member", "promote-by-hand", "n2")

    assert 2 == ran.code
    assert "loses every acknowledged write that this node has not" in ran.err
    assert "DANGER" in typed("member", "promote-by-hand", "--help").out
    assert [] == served.cluster["n2"].asked("reconfigure")


def test_a_manual_promotion_is_sent_to_its_target(typed: Command, served: Served) -> None:
    def promoted(connection: ServerConnection, id: int, group: str, change: list[object]) -> None:
        connection.reply(id, None)

    served.do(lambda: served.cluster["n2"].handlers.update(reconfigure=promoted))
    ran = typed("member", "promote-by-hand", "n2", "--lose-writes")

    assert (
        0,
        "n2 is now the primary. Writes that it had not received are lost. "
        "If the former primary returns, it discards them and becomes a replica.\n",
    ) == ran[:2]
    assert [["promote_by_hand", "n2"]] == [change for _, change in served.cluster["n2"].asked("reconfigure")]
    assert [] == served.cluster["n1"].asked("reconfigure")


def test_up_warns_of_the_engine_that_loses_writes_and_of_no_other() -> None:
    output: list[str] = []
    for engine in ENGINES:
        local_cluster._warn(engine, output.append)

    assert 1 == len(output)
    assert "warning: logship is log shipping, not consensus: it LOSES ACKNOWLEDGED WRITES" in output[0]
