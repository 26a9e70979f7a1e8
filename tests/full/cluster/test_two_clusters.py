"""Clients and commands stay with their cluster, also behind HAProxy, when another one of the same name is within reach."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate import Lock, connect
from quorate.cluster.client import probe
from quorate.cluster.local import LocalCluster
from quorate.cluster.overview.polling import WRONG_CLUSTER, view_endpoints
from quorate.cluster.targets.remote import RemoteCluster
from quorate.errors import BadRequest, Unavailable
from tests.support.cluster.processes import running_cluster
from tests.support.ports import reserved_address
from tests.support.waiting import PATIENCE_S, until, wait_until

HAPROXY = shutil.which("haproxy", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
SETTINGS = """
defaults
  mode tcp
  option redispatch 1
  timeout connect 1s
  timeout client 1m
  timeout server 1m
listen quorate
  bind {address}
  option httpchk GET /ready
  default-server check inter 200ms fall 1 rise 1
"""
"""The settings that docs/operations/networks.md advises."""


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "ours", engine=engine) as made:
        yield made


@pytest.fixture
def other(tmp_path: Path, cluster: LocalCluster) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "other", nodes=1) as made:
        made.configure("n1", {"cluster": cluster.status("n1").cluster})
        made.start()
        made.wait_ready(timeout_s=PATIENCE_S)
        yield made


def responds(address: str) -> bool:
    try:
        return probe.status(address).ready
    except Unavailable:
        return False


@contextmanager
def haproxy(folder: Path, cluster: LocalCluster, fallback: LocalCluster | None = None) -> Iterator[str]:
    """Yields the address of a load balancer, which chooses the nodes of `fallback` only if all others are down."""
    if HAPROXY is None:
        pytest.skip("needs the package haproxy")
    address, path = reserved_address(), folder / "haproxy.cfg"
    nodes = [(node, "") for node in cluster.record.nodes.values()]
    nodes += [(node, "backup") for node in fallback.record.nodes.values()] if fallback else []
    servers = [f"  server s{at} {node.client} port {node.http.rpartition(':')[2]} {role}\n" for at, (node, role) in enumerate(nodes)]
    path.write_text(SETTINGS.format(address=address) + "".join(servers))
    with subprocess.Popen([HAPROXY, "-db", "-f", path]) as process:
        try:
            wait_until(lambda: responds(address), "HAProxy leads to a node")
            yield address
        finally:
            process.kill()


async def test_writes_a_watch_and_a_lock_outlast_the_loss_of_each_node_behind_haproxy(cluster: LocalCluster, tmp_path: Path) -> None:
    with haproxy(tmp_path, cluster) as address:
        async with connect(address, only_given=True, timeout=PATIENCE_S) as client, Lock("report", on=client, ttl=PATIENCE_S):
            revisions = [(await client.put("key", "first")).revision]
            async with client.watch("key", from_revision=revisions[0]) as events:
                for name in cluster.names:
                    await asyncio.to_thread(cluster.kill, name)
                    revisions.append((await client.put("key", name)).revision)
                    await asyncio.to_thread(cluster.start, name)
                    await asyncio.to_thread(cluster.wait_ready, timeout_s=PATIENCE_S)

                assert revisions == [(await anext(events)).revision for _ in revisions]
            assert len(revisions) == (await client.get("key")).version


async def test_a_client_does_not_follow_haproxy_to_another_cluster(cluster: LocalCluster, other: LocalCluster, tmp_path: Path) -> None:
    with haproxy(tmp_path, cluster, other) as address:
        async with connect(address, timeout=PATIENCE_S, exactly_once=False) as client:
            await client.put("price", "7")
            for name in cluster.names:
                await asyncio.to_thread(cluster.kill, name)

            async def is_refused() -> bool:
                with pytest.raises(Unavailable) as refusal:
                    await client.get("price", timeout=1)
                return "belongs to another cluster" in refusal.value.message

            await until(is_refused, "the client has met the other cluster")
            with pytest.raises(Unavailable):
                await client.put("order", "paid", timeout=1)
            await asyncio.to_thread(cluster.start)

            assert "7" == (await client.get("price")).text
    async with connect(other.endpoints) as direct:
        assert () == (await direct.range()).items


def test_the_status_names_an_endpoint_of_another_cluster(cluster: LocalCluster, other: LocalCluster) -> None:
    view = view_endpoints([other.endpoints, *cluster.addresses.values()])
    assert {other.endpoints: WRONG_CLUSTER} | dict.fromkeys(cluster.addresses.values(), "") == {n.client: n.problem for n in view.nodes}


async def test_chaos_does_not_reach_another_cluster_at_an_advertised_address(cluster: LocalCluster, other: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        await asyncio.to_thread(cluster.kill, "n3")
        await client.put("key", "")
        await client.move_member("n3", client_address=other.endpoints)

    with pytest.raises(BadRequest, match="leads to another cluster"):
        await asyncio.to_thread(lambda: RemoteCluster([cluster.addresses["n1"], cluster.addresses["n2"]]).addresses)
