"""The jobs that surround an etcd cluster, run with etcdctl: provisioning, backups, consistency checks and changes of the members."""

import shlex

import httpx
import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import STEADY, follower, running_cluster
from tests.support.etcd.servers import Etcdctl, running_etcd
from tests.support.shell import QUORATE, shell
from tests.support.waiting import PATIENCE_S, wait_until

ROOT, SHOP = "root:the-first-password", "shop:another-password"
PROVISIONING = f"""
    user add {ROOT}
    user add {SHOP}
    user add {SHOP}
    user add kube --no-password
    role add app
    role add app
    role grant-permission app readwrite --prefix /app/
    role grant-permission app readwrite /config
    role grant-permission app read /config
    role grant-permission app write /m /p
    role grant-permission app read --from-key z
    role grant-permission missing read /config
    role revoke-permission app /m /q
    role get app
    role revoke-permission app /m /p
    role add all
    role grant-permission all read --prefix ''
    role get all
    user grant-role shop app
    user grant-role shop app
    user grant-role shop all
    user grant-role shop missing
    user grant-role missing app
    user revoke-role kube app
    role delete all
    role delete all
    role get all
    user get shop --detail
    user delete kube
    user get kube
    auth enable
    --user={ROOT} user list
    --user={ROOT} role list
    --user={SHOP} put /app/k v
    --user={SHOP} put /config v
    --user={SHOP} get /config
    --user={SHOP} put /n v
    --user={SHOP} user get shop --detail
    --user={SHOP} user grant-role shop root
    --user={ROOT} user passwd root --interactive=false
    --user={ROOT} user list
    --user=root:the-second-password user get root
"""


def secured(cluster: LocalCluster, name: str, *, is_administrator: bool) -> Etcdctl:
    files = cluster.credentials
    own = [f"--cert={files.certificate}", f"--key={str(files.certificate).removesuffix('pem')}key"] if is_administrator else []
    return Etcdctl(f"https://{cluster.etcd_address(name)}", f"--cacert={files.authority}", *own)


def outcome(etcdctl: Etcdctl, line: str) -> tuple[int, str, str]:
    done = etcdctl.run(*shlex.split(line), stdin="the-second-password\n")
    return done.returncode, done.stdout, done.stderr.rpartition("Error: ")[2] if done.returncode else ""


def test_a_provisioning_script_runs_as_on_etcd_and_a_snapshot_restores_its_result(tmp_path):
    snapshot = tmp_path / "snapshot.db"
    with LocalCluster.create(tmp_path / "ours", etcd=True, settings=STEADY) as cluster, running_etcd(tmp_path / "etcd") as theirs:
        cluster.secure()
        cluster.start()
        cluster.wait_ready()
        name = follower(cluster)
        admin, anybody = (secured(cluster, name, is_administrator=each) for each in (True, False))
        for line in PROVISIONING.strip().splitlines():
            assert outcome(Etcdctl(theirs), line) == outcome(anybody if "--user" in line else admin, line), line
        files = cluster.credentials
        allow = f"{QUORATE} --authority {files.authority} --certificate {files.certificate} role allow app compact"
        assert "Role app may compact group default.\n" == shell(cluster, allow).stdout
        assert 2 == shell(cluster, f"{allow} --prefix /app/").returncode
        anybody(f"--user={SHOP}", "compaction", "1")
        cluster.stop(next(each for each in cluster.names if each != name))
        admin("role", "add", "while-a-node-is-down")

        admin("snapshot", "save", str(snapshot))

        assert "2 users and 3 roles" in shell(cluster, f"{QUORATE} backup verify {snapshot}").stdout
        cluster.kill()
        for each in cluster.names:
            cluster.wipe(each)
            assert 0 == shell(cluster, f"{QUORATE} restore {snapshot} --with-users --config {tmp_path}/ours/{each}/node.toml").returncode
        cluster.start()
        cluster.wait_ready()
        assert "/app/k\nv\n" == anybody(f"--user={SHOP}", "get", "/app/k")


@pytest.mark.every_engine
def test_members_are_promoted_compared_and_removed_in_every_group(tmp_path, engine):
    with running_cluster(tmp_path, engine=engine, etcd=True, settings=STEADY | {"groups": {"orders": {}}}) as cluster:
        leader, asked = cluster.wait_leader(), follower(cluster)
        [third] = set(cluster.names) - {leader, asked}
        etcdctl = Etcdctl(cluster.etcd_address(asked))

        def voters(name: str) -> set[frozenset[str]]:
            groups = cluster.status(name, timeout_s=PATIENCE_S).groups.values()
            return {frozenset(member.name for member in group.members if member.voter) for group in groups}

        etcdctl("put", "k", "v")
        cluster.start(new := cluster.add_node())
        wait_until(lambda: cluster.statuses()[new], "the new node responds")
        assert 0 == shell(cluster, f"{QUORATE} member add {new} --learner --client {cluster.client_address(new)}").returncode
        cluster.wait_ready()
        ids = {member["name"]: f"{member['ID']:x}" for member in etcdctl.json("member", "list")["members"]}
        assert "member not found" in etcdctl.error("member", "remove", "1234")
        assert "can only promote a learner" in etcdctl.error("member", "promote", ids[leader])
        wait_until(lambda: 0 == etcdctl.run("member", "promote", ids[new]).returncode, "the learner has caught up")
        wait_until(lambda: {frozenset(ids)} == voters(new), "all groups have four voters")
        etcdctl("put", "k", "w")
        hashes = [each["HashKV"]["hash"] for each in etcdctl.json("endpoint", "hashkv", "--cluster")]
        assert hashes[:1] * 4 == hashes

        assert 3 == len(etcdctl.json("member", "remove", ids[leader])["members"])
        cluster.kill(leader, third)
        wait_until(lambda: "silent" in shell(cluster, f"{QUORATE} member list").stdout, "the leader misses a member")
        metrics = httpx.get(f"http://{cluster.etcd_address(cluster.wait_leader())}/metrics", trust_env=False).text
        assert float(metrics.partition(f'etcd_network_peer_sent_failures_total{{To="{ids[third]}"}}')[2].split()[0]) > 0
        assert "unhealthy cluster" in etcdctl.error("member", "remove", ids[new])
        etcdctl("member", "remove", ids[third])
        etcdctl("member", "remove", ids[asked])

        assert {frozenset([new])} == voters(new)


@pytest.mark.every_engine
def test_clients_leave_a_removed_node_that_keeps_running(tmp_path, engine):
    with running_cluster(tmp_path, engine=engine, etcd=True, settings=STEADY) as cluster:
        removed = cluster.etcd_address(name := follower(cluster))
        etcdctl = Etcdctl(",".join(map(cluster.etcd_address, cluster.names)))
        etcdctl("put", "a", "1")
        [id] = [member["ID"] for member in etcdctl.json("member", "list")["members"] if member["name"] == name]

        with httpx.Client(base_url=f"http://{removed}", timeout=PATIENCE_S, trust_env=False) as http:
            with http.stream("POST", "/v3/watch", json={"create_request": {"key": "YQ=="}}) as watch:
                etcdctl("member", "remove", f"{id:x}")
                assert b"is not a member" in watch.read()
            assert 503 == http.post("/v3/kv/range", json={"key": "YQ==", "serializable": True}).status_code
            assert 200 == http.get("/livez").status_code
        assert ["OK\n"] * 20 == [etcdctl("put", "a", "2") for _ in range(20)]


def test_without_a_quorum_dead_members_keep_a_url_and_a_snapshot_fails_with_advice(tmp_path):
    with running_cluster(tmp_path, etcd=True, settings=STEADY) as cluster:
        etcdctl = Etcdctl(cluster.etcd_address("n1"))
        etcdctl("put", "a", "1")
        cluster.kill("n2", "n3")

        urls = {member["name"]: member.get("clientURLs") for member in etcdctl.json("member", "list")["members"]}
        assert ["http://n3.unreachable.invalid:2379"] == urls["n3"]
        assert "back up the disks" in etcdctl.error("snapshot", "save", str(tmp_path / "snapshot.db"))
