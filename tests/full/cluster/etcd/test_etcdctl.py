"""etcdctl, and so Go's client with its locks and elections, on a real etcd and on our port."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import STEADY, follower, running_cluster
from tests.support.etcd.servers import Etcdctl
from tests.support.etcd.third_party import address
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["address"]


@pytest.fixture
def etcdctl(address: str) -> Etcdctl:
    return Etcdctl(address)


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path_factory.mktemp("ours"), etcd=True, settings=STEADY) as cluster:
        yield cluster


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    return [process.stdout.readline().strip() for _ in range(count)]


def wait_for_key_count(etcdctl: Etcdctl, prefix: str, count: int) -> None:
    wait_until(lambda: count == etcdctl.json("get", "--prefix", prefix).get("count"), f"{count} keys under {prefix}")


def test_keys_are_put_listed_and_deleted(etcdctl: Etcdctl) -> None:
    revision = etcdctl.json("put", "color/b", "blue")["header"]["revision"]
    etcdctl("put", "color/a", "amber")

    assert ["OK", "color/b", "blue"] == etcdctl("put", "color/b", "black", "--prev-kv").split()
    assert ["color/a", "amber", "color/b", "black"] == etcdctl("get", "--prefix", "color/").split()
    assert ["color/b"] == etcdctl("get", "--prefix", "color/", "--sort-by=CREATE", "--order=ASCEND", "--limit=1", "--keys-only").split()
    assert ["color/b", "blue"] == etcdctl("get", "--prefix", "color/", f"--rev={revision}").split()
    assert "2\n" == etcdctl("del", "--prefix", "color/")


def test_a_transaction_takes_the_branch_that_its_comparison_chooses(etcdctl: Etcdctl) -> None:
    script = 'create("seat") = "0"\n\nput seat alice\n\nget seat\n\n'

    assert ["SUCCESS", "OK"] == etcdctl("txn", stdin=script).split()
    assert ["FAILURE", "seat", "alice"] == etcdctl("txn", stdin=script).split()


def test_a_watch_replays_the_past_and_then_follows(etcdctl: Etcdctl) -> None:
    revision = etcdctl.json("put", "news/1", "old")["header"]["revision"]

    with etcdctl.started("watch", "--prefix", "news/", f"--rev={revision}", "--prev-kv") as watch:
        assert ["PUT", "news/1", "old"] == lines(watch, 3)
        etcdctl("del", "news/1")
        assert ["DELETE", "news/1", "old", "news/1", ""] == lines(watch, 5)


def test_a_compaction_ends_reads_and_watches_before_its_revision(etcdctl: Etcdctl) -> None:
    old, new = (etcdctl.json("put", "page", text)["header"]["revision"] for text in ("old", "new"))

    assert f"compacted revision {new}\n" == etcdctl("compaction", str(new))

    assert ["page", "new"] == etcdctl("get", "page", f"--rev={new}").split()
    for words in (["get", "page", f"--rev={old}"], ["watch", "page", f"--rev={old}"], ["compaction", str(new)]):
        assert "required revision has been compacted" in etcdctl.error(*words)


def test_a_lease_is_granted_kept_alive_listed_and_revoked(etcdctl: Etcdctl) -> None:
    lease = etcdctl("lease", "grant", "600").split()[1]
    etcdctl("put", "guest", "here", f"--lease={lease}")

    assert f"lease {lease} keepalived with TTL(600)\n" == etcdctl("lease", "keep-alive", "--once", lease)
    assert "attached keys([guest])" in etcdctl("lease", "timetolive", "--keys", lease)
    assert lease in etcdctl("lease", "list").split()
    etcdctl("lease", "revoke", lease)
    assert "" == etcdctl("get", "guest")
    assert f"lease {lease} already expired\n" == etcdctl("lease", "timetolive", lease)


def test_a_lock_runs_a_command_only_after_its_holder_has_left(etcdctl: Etcdctl, tmp_path: Path) -> None:
    marker = tmp_path / "ran"
    with etcdctl.started("lock", "door") as holder:
        assert lines(holder, 1)[0].startswith("door/")
        with etcdctl.started("lock", "door", "touch", str(marker)) as waiter:
            wait_for_key_count(etcdctl, "door/", 2)
            assert not marker.exists()

            holder.terminate()

            assert 0 == waiter.wait(PATIENCE_S)
    assert marker.exists()


def test_an_observer_sees_an_election_pass_to_the_next_candidate(etcdctl: Etcdctl) -> None:
    with etcdctl.started("elect", "mayor", "alice") as first:
        assert "alice" == lines(first, 2)[1]
        with etcdctl.started("elect", "mayor", "bob") as second, etcdctl.started("elect", "--listen", "mayor") as observer:
            assert "alice" == lines(observer, 2)[1]
            wait_for_key_count(etcdctl, "mayor/", 2)

            first.terminate()

            assert ["bob", "bob"] == [lines(process, 2)[1] for process in (second, observer)]


def test_maintenance_commands_succeed(etcdctl: Etcdctl, address: str) -> None:
    assert "" == etcdctl("alarm", "list")
    assert "" == etcdctl("alarm", "disarm")
    assert f"Finished defragmenting etcd member[{address}]\n" == etcdctl("defrag")
    assert [True] == [endpoint["health"] for endpoint in etcdctl.json("endpoint", "health")]


def test_one_endpoint_leads_to_all_members_and_their_status(ours: LocalCluster) -> None:
    etcdctl = Etcdctl(ours.etcd_address(follower(ours)))

    members = {member["name"]: member for member in etcdctl.json("member", "list")["members"]}
    statuses = {found["Endpoint"]: found["Status"] for found in etcdctl.json("endpoint", "status", "--cluster")}

    assert {name: [f"http://{ours.etcd_address(name)}"] for name in ours.names} == {n: one["clientURLs"] for n, one in members.items()}
    assert {one["clientURLs"][0]: one["ID"] for one in members.values()} == {u: one["header"]["member_id"] for u, one in statuses.items()}
    assert {members[ours.wait_leader()]["ID"]} == {status["leader"] for status in statuses.values()}
    assert 1 == len({status["header"]["cluster_id"] for status in statuses.values()})


def test_move_leader_transfers_the_leadership(ours: LocalCluster) -> None:
    etcdctl, old, new = Etcdctl(ours.etcd_endpoints), ours.wait_leader(), follower(ours)
    ids = {member["name"]: member["ID"] for member in etcdctl.json("member", "list")["members"]}
    assert "bad leader transferee" in etcdctl.error("move-leader", "1234")

    etcdctl("move-leader", f"{ids[new]:x}")

    assert new == ours.wait_leader(other_than=old)


@pytest.mark.parametrize(
    ("command", "code", "advice"),
    [
        ("member add n4 --peer-urls=http://127.0.0.1:1", "Unimplemented", "quorate member"),
        ("auth disable", "Unimplemented", "access.mode"),
        ("auth enable", "FailedPrecondition", "access.mode"),
        ("role add reader", "FailedPrecondition", "access.mode"),
    ],
)
def test_an_unsupported_command_names_what_to_use_instead(ours: LocalCluster, command: str, code: str, advice: str) -> None:
    error = Etcdctl(ours.etcd_endpoints[0]).error(*command.split())

    assert code in error and advice in error
