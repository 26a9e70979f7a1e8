"""Followers forward calls without the members' client addresses."""

from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from tests.support.etcd.servers import Etcdctl
from tests.support.older_release import install_older_release
from tests.support.waiting import wait_until


def hide_client_ports(cluster: LocalCluster, path: Path) -> None:
    unreachable = {name: f"127.0.0.1:{port}" for name, port in zip(cluster.names, free_ports(3, path), strict=True)}
    cluster.configure_all({"members": {name: {"client": address} for name, address in unreachable.items()}})
    for name, address in unreachable.items():
        cluster.configure(name, {"client": {"advertise": address}})


def check_every_node(cluster: LocalCluster) -> None:
    for etcdctl in map(Etcdctl, cluster.etcd_endpoints):
        lease = etcdctl("lease", "grant", "600").split()[1]
        assert "OK\n" == etcdctl("put", "greeting", "hello", f"--lease={lease}")
        assert "TTL(600)" in etcdctl("lease", "keep-alive", "--once", lease)
        assert "TTL(600s)" in etcdctl("lease", "timetolive", lease)
        etcdctl("compaction", str(etcdctl.json("lease", "revoke", lease)["header"]["revision"]))
        assert 3 == sum("127.0.0.1" in member["clientURLs"][0] for member in etcdctl.json("member", "list")["members"])


@pytest.mark.every_engine
def test_every_node_takes_writes_although_the_advertised_client_addresses_are_unreachable(tmp_path: Path, engine: str) -> None:
    with LocalCluster.create(tmp_path, etcd=True, engine=engine) as cluster:
        hide_client_ports(cluster, tmp_path)
        cluster.start()
        cluster.wait_ready()
        check_every_node(cluster)


def test_nodes_of_this_release_and_the_previous_one_forward_to_each_other(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", etcd=True) as cluster:
        hide_client_ports(cluster, tmp_path)
        cluster.start(environment=install_older_release(tmp_path / "older"))
        cluster.wait_ready()
        upgraded = min(set(cluster.names) - {cluster.wait_leader()})
        cluster.stop(upgraded)
        cluster.start(upgraded)
        cluster.wait_ready()
        assert cluster.status(cluster.wait_leader()).protocol < cluster.status(upgraded).protocol
        check_every_node(cluster)

        cluster.call(cluster.wait_leader(), "transfer", "default", upgraded)
        wait_until(lambda: cluster.leader() == upgraded, "the upgraded node leads")
        check_every_node(cluster)
