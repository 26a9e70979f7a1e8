"""A follower forwards writes through `services.etcd.routes` if it cannot reach the members at their client addresses."""

from pathlib import Path

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from tests.support.etcd.servers import Etcdctl


def test_every_node_takes_writes_although_the_advertised_client_addresses_are_unreachable(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path, etcd=True) as cluster:
        unreachable = {name: f"127.0.0.1:{port}" for name, port in zip(cluster.names, free_ports(3, tmp_path), strict=True)}
        routes = {name: cluster.client_address(name) for name in cluster.names}
        members = {name: {"client": address} for name, address in unreachable.items()}
        cluster.configure_all({"members": members, "services": {"etcd": {"routes": routes}}})
        for name, address in unreachable.items():
            cluster.configure(name, {"client": {"advertise": address}})
        cluster.start()
        cluster.wait_ready()

        for endpoint in cluster.etcd_endpoints:
            assert "OK\n" == Etcdctl(endpoint)("put", "greeting", "hello")
            assert 3 == sum(bool(member.get("clientURLs")) for member in Etcdctl(endpoint).json("member", "list")["members"])
