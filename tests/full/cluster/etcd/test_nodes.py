"""The etcd port of real nodes, through grpcio: failovers, followers, both APIs, upgrades and restored clusters."""

import asyncio
import os
import subprocess
import sys
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import httpx
import pytest
from aetcd import rpc

from quorate import connect, txn
from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import follower, running_cluster
from tests.support.etcd.servers import Etcdctl
from tests.support.older_release import RELEASE_0_2, install_older_release
from tests.support.terminal import Terminal
from tests.support.waiting import PATIENCE_S, until, wait_until

NO_LEADER, TIMED_OUT = "etcdserver: no leader", "etcdserver: request timed out"


@asynccontextmanager
async def channel_to(cluster: LocalCluster, node: str):
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    async with grpc.aio.insecure_channel(cluster.etcd_address(node), options) as channel:
        yield channel


@pytest.fixture
def cluster(tmp_path: Path, engine: str):
    with running_cluster(tmp_path, engine=engine, etcd=True) as made:
        yield made


@pytest.mark.every_engine
async def test_a_follower_reads_its_own_writes_and_both_apis_see_the_same_revisions(cluster: LocalCluster) -> None:
    async with channel_to(cluster, follower(cluster)) as channel, connect(cluster.endpoints, timeout=PATIENCE_S) as native:
        kv = rpc.KVStub(channel)
        for number in range(50):
            written = await kv.Put(rpc.PutRequest(key=b"ours", value=b"%d" % number))
            [stale] = (await kv.Range(rpc.RangeRequest(key=b"ours", serializable=True))).kvs
            assert written.header.revision == stale.mod_revision == (await native.get("ours")).mod_revision

            revision = (await native.put("theirs", "")).revision
            assert [revision] == [each.mod_revision for each in (await kv.Range(rpc.RangeRequest(key=b"theirs"))).kvs]


@pytest.mark.failover
@pytest.mark.every_engine
async def test_forwarded_writes_are_applied_once_and_a_lease_survives_if_the_leader_is_killed(cluster: LocalCluster) -> None:
    outcomes: dict[bytes, str] = {}

    async def write(writer: int) -> None:
        while not done.is_set():
            key = b"%d/%d" % (writer, len(outcomes))
            try:
                await kv.Put(rpc.PutRequest(key=key))
                outcomes[key] = "written"
            except grpc.RpcError as error:
                outcomes[key] = error.details()

    async with channel_to(cluster, follower(cluster)) as channel:
        kv, leases, done = rpc.KVStub(channel), rpc.LeaseStub(channel), asyncio.Event()
        lease = (await leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=600))).ID
        renewals = leases.LeaseKeepAlive()
        async with asyncio.TaskGroup() as writers:
            for writer in range(16):
                writers.create_task(write(writer))
            await until(lambda: len(outcomes) > 300)
            cluster.kill(cluster.wait_leader())
            await renewals.write(rpc.LeaseKeepAliveRequest(ID=lease))
            count = len(outcomes)
            await until(lambda: len(outcomes) > count + 300)
            done.set()
        assert 600 == (await renewals.read()).TTL
        assert 0 < (await leases.LeaseTimeToLive(rpc.LeaseTimeToLiveRequest(ID=lease))).TTL <= 600
        versions = Counter({each.key: each.version for each in (await kv.Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"))).kvs})

    allowed = {"written": {1}, NO_LEADER: {0}, TIMED_OUT: {0, 1}}
    assert [] == [(key, outcome, versions[key]) for key, outcome in outcomes.items() if versions[key] not in allowed[outcome]]


@pytest.mark.failover
async def test_a_node_without_a_quorum_serves_stale_reads_and_members_but_ends_streams_that_require_a_leader(cluster: LocalCluster) -> None:
    alone = follower(cluster)
    async with channel_to(cluster, alone) as channel:
        kv, members = rpc.KVStub(channel), rpc.ClusterStub(channel)
        await kv.Put(rpc.PutRequest(key=b"a"))
        listed = (await members.MemberList(rpc.MemberListRequest())).members
        watch = rpc.WatchStub(channel).Watch([rpc.WatchRequest(create_request={"key": b"a"})], metadata=[("hasleader", "true")])
        assert (await watch.read()).created
        for name in set(cluster.names) - {alone}:
            cluster.kill(name)

        with pytest.raises(grpc.RpcError, match=NO_LEADER):
            await watch.read()
        refused = await asyncio.gather(kv.Put(rpc.PutRequest(key=b"b")), kv.Range(rpc.RangeRequest(key=b"a")), return_exceptions=True)
        assert [NO_LEADER, NO_LEADER] == [error.details() for error in refused]
        assert 1 == (await kv.Range(rpc.RangeRequest(key=b"a", serializable=True))).count
        assert listed == (await members.MemberList(rpc.MemberListRequest())).members
        assert [NO_LEADER] == (await rpc.MaintenanceStub(channel).Status(rpc.StatusRequest())).errors

    assert [[f"http://{cluster.etcd_address(name)}"] for name in cluster.names] == [member.clientURLs for member in listed]
    health = await asyncio.to_thread(httpx.get, f"http://{cluster.etcd_address(alone)}/health", trust_env=False)
    assert "false" == health.json()["health"]
    cluster.stop(alone)
    assert 0 == cluster.exit_code(alone)


def test_a_group_of_its_own_keeps_etcd_keys_apart(tmp_path: Path) -> None:
    settings = {"groups": ["kubernetes"], "services": {"etcd": {"group": "kubernetes", "advertise": "etcd.example:2379"}}}
    with LocalCluster.create(tmp_path, nodes=1, etcd=True, settings=settings) as cluster:
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)
        etcdctl, quorate = Etcdctl(cluster.etcd_address("n1")), Terminal(tmp_path)
        etcdctl("put", "a", "1")

        assert ["http://etcd.example:2379"] == etcdctl.json("member", "list")["members"][0]["clientURLs"]
        assert 0 == quorate("--group", "kubernetes", "get", "a").code != quorate("get", "a").code
        metrics = httpx.get(f"http://{cluster.http_address('n1')}/metrics", trust_env=False).text
        assert 'quorate_etcd_calls_total{method="Put"} 1' in metrics


@pytest.mark.timeout(300)
def test_the_port_waits_for_the_end_of_an_upgrade_from_release_0_2_and_then_serves_the_old_data(tmp_path: Path) -> None:
    older, quorate = install_older_release(tmp_path / "older", RELEASE_0_2), Terminal(tmp_path / "cluster")
    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.start(environment=older)
        put = [sys.executable, "-P", "-m", "quorate.cli.main", "put", "old", "value", "--endpoints", cluster.endpoints, "--timeout", "90"]
        subprocess.run(put, env=os.environ | older, check=True)
        cluster.enable_etcd()
        cluster.stop(*cluster.names)
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)

        def get() -> httpx.Response:
            return httpx.post(f"http://{cluster.etcd_address('n1')}/v3/kv/range", json={"key": "b2xk"}, trust_env=False, timeout=PATIENCE_S)

        assert "quorate upgrade finish" in get().json()["message"]
        wait_until(lambda: "the etcd port refuses calls" in cluster.log_path("n1").read_text(), "the node logs the reason")
        wait_until(lambda: not quorate("upgrade", "finish").code, "the upgrade is finished")
        wait_until(lambda: get().is_success, "the port serves")
        assert ["dmFsdWU="] == [each["value"] for each in get().json()["kvs"]]


def test_the_port_keeps_serving_during_an_upgrade_from_the_latest_release(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.enable_etcd()
        url = f"http://{cluster.etcd_address('n1')}/v3/kv/put"
        for release in (install_older_release(tmp_path / "older"), None):
            cluster.start(environment=release)
            cluster.wait_ready(timeout_s=PATIENCE_S)
            wait_until(lambda: httpx.post(url, json={"key": "b2xk"}, trust_env=False, timeout=PATIENCE_S).is_success, "the port serves")
            assert (release is not None) == cluster.status("n1").upgrade_finished
            cluster.stop("n1")


def test_a_node_whose_port_is_off_does_not_import_the_extra(tmp_path: Path) -> None:
    program = """
import asyncio, pathlib, sys
from tests.support.cluster.node.single_node import alone, running

async def main():
    async with running(alone(pathlib.Path(sys.argv[1]))) as started:
        list(started.node.samples())
    print(*[name for name in sys.modules if name.startswith(("h2", "google.protobuf", "quorate.cluster.etcd."))], file=sys.stderr)

asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True, timeout=PATIENCE_S, check=True)

    assert "quorate.cluster.etcd.service" == done.stderr.splitlines()[-1]


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize(("count", "prev_kv"), [(30_000, True), (250_000, False)])
async def test_a_large_prefix_is_deleted_in_one_revision_for_readers_and_watchers(cluster: LocalCluster, at_leader, count, prev_kv) -> None:
    keys, node = [b"d/%06d" % number for number in range(count)], cluster.wait_leader() if at_leader else follower(cluster)
    async with channel_to(cluster, node) as channel, connect(cluster.endpoints, timeout=PATIENCE_S) as native:
        for first in range(0, count, 500):
            await native.txn().then(*(txn.put(key, key) for key in keys[first : first + 500])).commit()
        kv, prefix = rpc.KVStub(channel), {"key": b"d/", "range_end": b"d0"}
        async with native.watch(prefix="d/") as watch, native.watch("other") as other:
            counts = {(await kv.Range(rpc.RangeRequest(**prefix, count_only=True))).count}
            deletion = asyncio.ensure_future(kv.DeleteRange(rpc.DeleteRangeRequest(**prefix, prev_kv=prev_kv)))
            while not deletion.done():
                counts.add((await kv.Range(rpc.RangeRequest(**prefix, count_only=True, serializable=True))).count)
            deleted, events = await deletion, [await anext(watch) for _ in keys]

            assert (count, keys * prev_kv) == (deleted.deleted, [each.value for each in deleted.prev_kvs])
            assert {count} == counts - {0}
            assert [(deleted.header.revision, key) for key in keys] == [(event.revision, event.key) for event in events]
            assert (await native.put("other", "")).revision == (await anext(other)).revision
