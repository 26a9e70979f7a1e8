"""Renewals through followers on real nodes: with access control, and beside the latest release."""

import os
import subprocess
import sys

import pytest

from quorate import Credentials, Forbidden, connect
from quorate.cluster.client import probe
from quorate.cluster.local import LocalCluster
from tests.support.cluster.secured_cluster import add_shop, cluster, terminal
from tests.support.older_release import install_older_release
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["cluster", "terminal"]

PROGRAM = """
import asyncio, sys
from quorate import connect

async def main():
    async with connect(sys.argv[1], timeout=30) as client, client.lease(ttl=60) as lease, client.watch("key") as watch:
        print(await lease.keep_alive(), flush=True)
        await asyncio.to_thread(input)
        ttl_ms = await lease.keep_alive()
        await client.put("key", "seen", lease=lease)
        print(ttl_ms, (await anext(watch)).current.text)

asyncio.run(main())
"""


def addresses_by_role(cluster: LocalCluster) -> list[str]:
    """Returns the client addresses of the nodes, that of the leader first."""
    addresses = cluster.endpoints.split(",")
    return sorted(addresses, key=lambda each: probe.status(each, credentials=cluster.credentials).groups["default"].role != "leader")


async def test_a_follower_forwards_only_the_renewals_that_the_leader_would_allow(cluster, terminal):
    authority = cluster.credentials.authority
    owner, other = (Credentials(authority=authority, token=add_shop(terminal, name).read_text().strip()) for name in ("shop", "other"))
    follower = addresses_by_role(cluster)[1]

    def renew(credentials):
        return probe.call(follower, "keep_alive", "default", lease.id, 0, 0, False, credentials=credentials, timeout_s=PATIENCE_S)

    async with connect(cluster.endpoints, credentials=owner, timeout=PATIENCE_S) as client:
        lease = await client.lease(ttl=600)
        wait_until(lambda: probe.status(follower, credentials=cluster.credentials).groups["default"].applied >= lease.id)

        assert [600_000] == renew(owner) == renew(cluster.credentials)
        with pytest.raises(Forbidden):
            renew(other)
        with pytest.raises(Forbidden, match="does not require authentication"):
            probe.call(addresses_by_role(cluster)[0], "keep_all_alive", "default", [], False, False, credentials=cluster.credentials)


@pytest.mark.parametrize("older_client", [False, True])
@pytest.mark.parametrize("older_nodes", [["n1"], ["n2", "n3"]])
def test_a_lease_outlasts_the_leader_of_a_mixed_cluster(tmp_path, older_nodes, older_client):
    older = install_older_release(tmp_path / "older")
    with LocalCluster.create(tmp_path / "nodes") as cluster:
        cluster.start(environment=older)
        cluster.wait_ready()
        for name in sorted({"n1", "n2", "n3"} - {*older_nodes}):
            cluster.stop(name)
            cluster.start(name)
            cluster.wait_ready()
        command, environment = [sys.executable, "-c", PROGRAM, cluster.endpoints], os.environ | (older if older_client else {})
        with subprocess.Popen(command, cwd=tmp_path, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            assert "60000\n" == program.stdout.readline()
            cluster.kill(probe.status(addresses_by_role(cluster)[0]).node)

            assert "60000 seen\n" == program.communicate("\n", timeout=PATIENCE_S)[0]
